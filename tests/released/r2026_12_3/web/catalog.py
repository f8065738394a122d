"""The service that release 0.3.0 served over HTTP and gRPC.

Its lock module was first generated for an earlier `Line`, so those field numbers differ from the declaration order.
"""

import dataclasses
import datetime
import enum
import uuid
from collections.abc import AsyncIterator
from decimal import Decimal
from typing import Literal

import pydantic

import rpcfw
import rpcfw.http


class Color(enum.Enum):
    RED = "red"
    GREEN = "green"


@dataclasses.dataclass
class Line:
    sku: str
    price: Decimal
    amount: int = 1
    color: Color = Color.RED


@dataclasses.dataclass
class Card:
    number: str


@dataclasses.dataclass
class Transfer:
    iban: str


@dataclasses.dataclass
class Order:
    id: uuid.UUID
    lines: list[Line]
    payment: Card | Transfer
    placed_at: datetime.datetime
    due: datetime.date
    opens: datetime.time = datetime.time(9, 30)
    keep: datetime.timedelta = datetime.timedelta(days=1)
    speed: Literal["normal", "express"] = "normal"
    weight_kg: float = 0.0
    is_gift: bool = False
    seal: bytes = b""
    note: str | None = None
    retries: int | None = 3
    reference: int | str = 0
    position: tuple[int, int] = (0, 0)
    labels: dict[str, int] = dataclasses.field(default_factory=dict)


class Maker(pydantic.BaseModel):
    name: str
    country: str = "DE"


class Product(pydantic.BaseModel):
    display_name: str = pydantic.Field(alias="displayName", min_length=1)
    price: Decimal
    color: Color
    since: datetime.date
    stock: int = pydantic.Field(default=10, alias="inStock", ge=0)
    summary: str | None = None
    tags: list[str] = []
    maker: Maker | None = None


class Change(pydantic.BaseModel):
    display_name: str | None = pydantic.Field(default=None, alias="displayName")
    stock: int = 10
    is_listed: bool = True


class Cat(pydantic.BaseModel):
    kind: Literal["cat"]
    lives: int = 9


class Dog(pydantic.BaseModel):
    kind: Literal["dog"]
    tricks: list[str] = []


class OutOfStock(rpcfw.ServiceError, code=rpcfw.Code.FAILED_PRECONDITION, http_status=409):
    sku: str
    left: int = 0


class Discontinued(rpcfw.ServiceError):
    since: datetime.date


@rpcfw.service("shop.Catalog", version="1.0")
class Catalog:
    """`place` and `save` report what they received in the reply metadata `received`."""

    @rpcfw.http.get("/lines/{sku}")
    @rpcfw.idempotent
    async def line(self, sku: str, amount: int = 1, color: Color = Color.RED) -> Line:
        if tenant := rpcfw.current_call().metadata.get("tenant"):
            rpcfw.set_reply_metadata({"served-for": tenant, "trace-bin": b"\x01\xff"})
        return Line(sku, Decimal("3.25"), amount, color)

    @rpcfw.http.post("/orders", status=201)
    async def place(self, order: Order) -> Order:
        kinds = [order.id, order.payment, order.due, order.reference, order.position, *(one.price for one in order.lines)]
        rpcfw.set_reply_metadata({"received": " ".join(type(one).__name__ for one in kinds)})
        return order

    @rpcfw.http.put("/products/{number}")
    async def save(self, number: int, product: Product) -> Product:
        rpcfw.set_reply_metadata({"received": f"{number} {product.display_name} {product.color.name} {product.stock}"})
        return product

    @rpcfw.http.patch("/products/{number}")
    async def set_fields(self, number: int, change: Change) -> list[str]:
        return [f"{name}={value}" for name, value in change.model_dump(exclude_unset=True).items()]

    async def last_change(self) -> Change:
        return Change(stock=0)

    @rpcfw.http.delete("/products/{number}")
    async def remove(self, number: int) -> None:
        pass

    @rpcfw.http.get("/search")
    async def search(self, tags: list[str], since: datetime.date | None = None) -> list[str]:
        return [*tags, repr(since)]

    async def adopt(self, pet: Cat | Dog) -> Cat | Dog:
        return pet

    @rpcfw.method(raises=[OutOfStock, Discontinued])
    async def reserve(self, sku: str) -> int:
        if sku == "moon":
            raise OutOfStock(sku, left=1)
        if sku == "fax":
            raise Discontinued(datetime.date(2020, 2, 29))
        if sku == "sun":
            raise rpcfw.RpcError(rpcfw.Code.NOT_FOUND, "no sun in Köln")
        if sku == "tea":
            raise rpcfw.RpcError(rpcfw.Code.RESOURCE_EXHAUSTED, "too busy", {"retry_after_s": 2.0})
        return 1 // len(sku)

    @rpcfw.http.get("/lines")
    @rpcfw.method(raises=[OutOfStock])
    async def watch(self, count: int, fail: bool = False) -> AsyncIterator[Line]:
        for amount in range(count):
            yield Line("tea", Decimal("3.25"), amount)
        if fail:
            raise OutOfStock("tea")

    async def total(self, lines: AsyncIterator[Line], start: int = 0) -> Decimal:
        return start + sum([line.price * line.amount async for line in lines])

    async def restock(self, products: AsyncIterator[Product]) -> AsyncIterator[Product]:
        async for product in products:
            yield product.model_copy(update={"stock": product.stock + 1})

    async def upload(self, name: str, chunks: AsyncIterator[bytes]) -> str:
        return f"{name}: {b''.join([chunk async for chunk in chunks]).hex()}"

    @rpcfw.http.get("/files/{name:path}")
    async def download(self, name: str) -> AsyncIterator[bytes]:
        yield b"\x00\xff"
        yield name.encode()

    async def shout(self, text: str) -> str:
        return text.upper()
