"""The service that release 0.12.0 served over HTTP and gRPC.

Its lock module was first generated for an earlier `Line`, so those field numbers differ from the declaration order.
It has format 2, because two classes are named `Status`.
"""

import dataclasses
import datetime
import enum
import uuid
from collections.abc import AsyncIterator, Iterable
from decimal import Decimal
from typing import Annotated, Generic, Literal, TypeVar

import msgspec
import pydantic

import rpcfw
import rpcfw.grpc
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


class ByCard(pydantic.BaseModel):
    kind: Literal["card"] = "card"
    number: str
    expires: datetime.date | None = None


class ByVoucher(pydantic.BaseModel):
    kind: Literal["voucher"] = "voucher"
    worth: Decimal = Decimal("5.00")


class Invoice(pydantic.BaseModel):
    """Each serializer adds a character, so the value shows how often it has run."""

    total: Decimal = pydantic.Field(alias="grandTotal")
    issued_at: datetime.datetime
    due_at: pydantic.AwareDatetime | None = None
    payments: list[Annotated[ByCard | ByVoucher, pydantic.Field(discriminator="kind")]] = []
    rates: dict[str, Decimal] = {}
    memo: str = "none"
    reminders: int = 3

    @pydantic.field_serializer("memo")
    def mark(self, memo: str) -> str:
        return memo + "!"


class Credentials(pydantic.BaseModel):
    password: pydantic.SecretStr
    token: pydantic.SecretStr

    @pydantic.field_serializer("token")
    def reveal(self, token: pydantic.SecretStr) -> str:
        return token.get_secret_value()


class Labels(pydantic.BaseModel, extra="allow"):
    name: str
    rank: int


class Paid(msgspec.Struct, tag=True):
    amount: Decimal
    at: datetime.datetime


class Refunded(msgspec.Struct, tag="refund"):
    reason: str = "damaged"


@dataclasses.dataclass
class Receipt:
    code: Annotated[str, pydantic.PlainSerializer(lambda code: code + "!", return_type=str)]
    shop: Annotated[str, pydantic.PlainSerializer(str.upper, return_type=str, when_used="json")]
    note: Annotated[str, pydantic.WrapSerializer(lambda note, inner: inner(note) + "?")]
    events: list[Paid | Refunded]


class Declined(rpcfw.ServiceError, code=rpcfw.Code.FAILED_PRECONDITION):
    limit: Decimal
    payment: ByCard
    pin: pydantic.SecretStr


class Text(pydantic.BaseModel):
    body: str


class Link(pydantic.BaseModel):
    body: str
    clicks: int = 0


class Post(pydantic.BaseModel):
    parts: list[Text | Link]
    author: str | uuid.UUID
    marks: list[int] | list[str] | None = None


class Priority(enum.IntEnum):
    LOW = 1
    HIGH = 2


@dataclasses.dataclass
class Count:
    left: int
    share: float
    note: str
    is_final: bool


class Carrier(enum.StrEnum):
    POST = "post"
    COURIER = "courier"


@pydantic.dataclasses.dataclass
class Parcel:
    carrier: Literal[Carrier.POST]
    weight_kg: Decimal
    pieces: int = 1


class Employee(pydantic.BaseModel):
    name: str
    id: int = None
    salary: int = pydantic.Field(default=0, exclude=True)


@dataclasses.dataclass
class Badge:
    holder: Employee
    pin: Annotated[str, pydantic.Field(exclude=True)] = ""


class Survey(pydantic.BaseModel):
    scores: Iterable[int]
    answers: dict[int | str, str]


T = TypeVar("T")


class Page(pydantic.BaseModel, Generic[T]):
    items: list[T]


@dataclasses.dataclass
class Book(Generic[T]):
    pages: list[Page[T]]


PaymentStatus = dataclasses.make_dataclass("Status", [("code", int), ("note", str)])
PaymentStatus.__module__ = "payments"
ShipmentStatus = dataclasses.make_dataclass("Status", [("note", str), ("code", int)])
ShipmentStatus.__module__ = "shipments"

MORNING = datetime.datetime.fromisoformat("2026-05-01T09:30:00.000250+05:30")
SMALL_INVOICE = Invoice(grandTotal=Decimal("1.10"), issued_at=MORNING)
INVOICE = Invoice(
    grandTotal=Decimal("12345678901234567890.120"),
    issued_at=MORNING,
    due_at=datetime.datetime.fromisoformat("2026-06-01T00:00:00-08:00"),
    payments=[ByCard(number="4111", expires=None), ByVoucher(worth=Decimal("1E+2"))],
    rates={"vat": Decimal("0.190")},
    memo="rush",
    reminders=0,
)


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

    async def inspect(self, invoice: Invoice) -> list[str]:
        """Describe the invoice as it arrived."""
        times = [one.isoformat() for one in (invoice.issued_at, invoice.due_at) if one]
        fields = [",".join(sorted(one.model_fields_set)) for one in (invoice, *invoice.payments)]
        return [str(invoice.total), invoice.memo, *times, *fields]

    async def invoices(self) -> list[Invoice]:
        return [SMALL_INVOICE, INVOICE]

    async def draft(self, total: Decimal) -> Invoice:
        return {"grandTotal": total, "issued_at": MORNING, "payments": [{"kind": "voucher"}]}

    async def rotate(self, credentials: Credentials) -> Credentials:
        password, token = credentials.password.get_secret_value(), credentials.token.get_secret_value()
        return Credentials(password=token, token=password)

    async def relabel(self, labels: Labels) -> Labels:
        return Labels(name=labels.name, rank=labels.rank, seen=sorted(labels.model_extra))

    async def stamp(self, receipt: Receipt) -> Receipt:
        return receipt

    @rpcfw.method(raises=[Declined])
    async def charge(self, amount: Decimal) -> None:
        raise Declined(amount, ByCard(number="4111"), pydantic.SecretStr("1234"))

    async def repost(self, post: Post) -> Post:
        return post

    async def ship(self, parcels: list[Parcel]) -> list[Parcel]:
        return parcels

    async def hire(self, badge: Badge) -> Badge:
        assert (badge.holder.salary, badge.pin) == (50, "1234")
        return badge

    async def tally(self, survey: Survey) -> Survey:
        return Survey(scores=[sum(survey.scores)], answers=survey.answers)

    async def reprint(self, book: Book[Link]) -> Book[Link]:
        return book

    async def track(self, payment: PaymentStatus) -> ShipmentStatus:
        return ShipmentStatus(payment.note, payment.code)

    @rpcfw.http.get("/changes/set", exclude_unset=True)
    async def set_changes(self) -> Change:
        return Change(displayName=None, stock=0)

    @rpcfw.http.get("/changes/present", exclude_none=True)
    async def present_changes(self) -> Change:
        return Change(displayName=None, stock=0)

    async def ask_supplier(self) -> None:
        """Fail like a handler whose client has an open breaker, but with a constant delay."""
        details = {"retry_after_s": 20.0}
        raise rpcfw.RpcError(rpcfw.Code.UNAVAILABLE, "the breaker is open", details, origin=rpcfw.Origin.CONNECTION)

    async def find_maker(self, name: str) -> None:
        raise rpcfw.grpc.error_with_reason("MAKER_NOT_FOUND", 404, "no such maker", {"name": name})

    async def recount(self, count: Count, shelf: int) -> Count:
        return count

    async def escalate(self, priority: Priority, notify: bool = False) -> Priority:
        return Priority.HIGH

    async def tags(self) -> list[str]:
        rpcfw.set_reply_metadata([("shelf", "a"), ("shelf", "b")])
        return rpcfw.metadata_values("tag")

    @rpcfw.http.post("/photos", form=True)
    async def add_photo(self, title: str, file: rpcfw.http.File) -> str:
        return f"{title}: {file.filename} {file.content_type} {file.data.hex()}"

    @rpcfw.http.post("/reviews", form=True)
    async def review(self, stars: int, price: Decimal, text: str = "none") -> str:
        return f"{stars} {price} {text}"

    @rpcfw.http.get("/report", media_type="text/csv", other_statuses=[202])
    async def report(self, numbers: Annotated[list[int], rpcfw.http.Query()]) -> str:
        rpcfw.http.set_response(202, {"Cache-Control": "no-store"})
        return ",".join(map(str, numbers))

    @rpcfw.http.get("/home")
    async def home(self) -> None:
        rpcfw.http.set_response(303, {"Location": "/" + rpcfw.http.current_request().cookies["language"]})

    @rpcfw.http.get("/feed", event_id="amount", event_name="sku")
    async def feed(self) -> AsyncIterator[Line]:
        for amount in range(int(rpcfw.current_call().metadata.get("last-event-id", 0)) + 1, 4):
            yield Line("tea", Decimal("3.25"), amount)

    @rpcfw.http.post("/visits", form=True, operation_id="bookVisit", tags=["visits"], deprecated=True)
    async def book(self, at: datetime.time) -> str:
        rpcfw.http.set_cookie("visit", "tea room", httponly=True)
        return at.isoformat()
