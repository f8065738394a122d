"""A service that uses every kind of type and route, for the tests of the OpenAPI document."""

import dataclasses
import datetime
import decimal
import enum
import uuid
from collections.abc import AsyncIterator
from typing import Annotated, Any, Generic, Literal, NamedTuple, NewType, NotRequired, TypedDict, TypeVar

import msgspec
import pydantic
from typing_extensions import TypeAliasType

import rpcfw
from rpcfw.auth import public
from rpcfw.http import delete, get, patch, post, put

T = TypeVar("T")
Sku = NewType("Sku", str)
Tree = TypeAliasType("Tree", "dict[str, Tree] | list[Tree] | str | None")


class Color(enum.Enum):
    RED = "red"
    BLUE = "blue"


class Size(enum.IntEnum):
    SMALL = 1
    LARGE = 2


@dataclasses.dataclass
class Line:
    """A line of an order."""

    sku: Sku
    amount: Annotated[int, msgspec.Meta(ge=1, le=99, description="The number of units.")] = 1
    tags: set[str] = dataclasses.field(default_factory=set)


@dataclasses.dataclass
class Page(Generic[T]):
    items: list[T]
    following: "Page[T] | None" = None


@dataclasses.dataclass
class Scalars:
    flag: bool
    count: int
    ratio: float
    data: bytes
    price: decimal.Decimal
    key: uuid.UUID
    color: Color
    size: Size
    state: Literal["new", "done", 3]


@dataclasses.dataclass
class Times:
    at: datetime.datetime
    day: datetime.date
    clock: datetime.time
    span: datetime.timedelta


class Point(NamedTuple):
    x: int
    y: int = 0


class Options(TypedDict):
    name: Annotated[str, pydantic.Field(min_length=1, max_length=5)]
    note: NotRequired[str | None]


class Card(msgspec.Struct, tag=True, rename="camel", forbid_unknown_fields=True):
    card_number: Annotated[str, msgspec.Meta(pattern="^[0-9]{4}")]


class Transfer(msgspec.Struct, tag=True, omit_defaults=True):
    iban: str = ""


class Pair(msgspec.Struct, array_like=True):
    left: str
    right: bool = False


class Profile(pydantic.BaseModel):
    """A customer."""

    full_name: str = pydantic.Field(alias="fullName")
    city: str = pydantic.Field(default="Paris", min_length=1)  # no number: pydantic converts false to 0
    color: Color = Color.RED
    roles: frozenset[str] = frozenset()

    @pydantic.computed_field
    @property
    def initial(self) -> str:
        return self.full_name[:1]


class Cat(pydantic.BaseModel):
    kind: Literal["cat"]


class Dog(pydantic.BaseModel):
    kind: Literal["dog"]
    owner: Profile | None = None


class OutOfStock(rpcfw.ServiceError, code=rpcfw.Code.FAILED_PRECONDITION, http_status=409):
    """The warehouse has too few units."""

    line: Line
    left: int = 0


@rpcfw.service("shop.Catalog", version="1.2")
class Catalog:
    """Returns its arguments."""

    @public
    @get("/ping")
    async def ping(self) -> str:
        return "pong"

    @get("/lines/{sku}")
    async def find(
        self, sku: Sku, color: Color | None = None, sizes: tuple[Size, ...] = (), ratio: float = 0.5
    ) -> Page[Line]:
        """Find the lines of a product.

        The <b>color</b> is optional.
        """
        return Page([Line(sku)], Page([]))

    @delete("/lines/{name}", status=204)
    async def remove(self, name: str, force: bool = False) -> None:
        pass

    @post("/lines", status=201)
    @rpcfw.method(raises=[OutOfStock, KeyError])
    async def add(self, line: Line) -> Line:
        if line.amount > 50:
            raise OutOfStock(line)
        if line.sku == "discontinued":
            raise KeyError(line.sku)
        return line

    @put("/scalars/{number}")
    async def scalars(self, number: int, value: Scalars) -> Scalars:
        return value

    @patch("/times", body="*")
    async def times(self, value: Times) -> Times:
        return value

    @get("/search/{folder:path}")
    async def search(
        self, folder: str, day: datetime.date, near: Line | None = None, cursor: bytes = b""
    ) -> str:
        return folder

    async def shapes(self, point: Point, pair: Pair, options: Options) -> Options:
        return options

    async def maps(self, by_id: dict[int, str], by_color: dict[Color, float]) -> dict[int, str]:
        return by_id

    async def nested(self, tree: Tree, anything: Any = None) -> Tree:
        return tree

    async def pay(self, how: Card | Transfer | None = None) -> Card | Transfer | None:
        return how

    @post("/profiles")
    async def profile(self, profile: Profile, pet: Cat | Dog) -> Dog:
        return Dog(kind="dog", owner=profile)

    async def secret(self, password: pydantic.SecretStr) -> pydantic.SecretStr:
        return password

    @get("/events")
    async def watch(self, limit: Annotated[int, msgspec.Meta(ge=0, le=3)] = 2) -> AsyncIterator[Line]:
        for amount in range(limit):
            yield Line(Sku("tea"), amount + 1)

    async def total(self, lines: AsyncIterator[Line], start: float = 0) -> int:
        return sum([line.amount async for line in lines])

    async def copy(self, chunks: AsyncIterator[bytes]) -> AsyncIterator[bytes]:
        yield b"".join([chunk async for chunk in chunks])
