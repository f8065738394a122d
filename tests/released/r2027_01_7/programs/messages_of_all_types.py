"""Every type that travels arrives as it was sent, and what does not fit is refused by its path."""

import asyncio
import dataclasses
import datetime
import decimal
import enum
import uuid
from collections.abc import Mapping, Sequence
from typing import Annotated, Any, Generic, Literal, NamedTuple, NewType, NotRequired, TypedDict, TypeVar

import msgspec
import pydantic

import rpcfw

T = TypeVar("T")
Sku = NewType("Sku", str)


class Colour(enum.Enum):
    RED = "red"
    BLUE = "blue"


class Right(enum.Flag):
    READ = 1
    WRITE = 2


class Point(NamedTuple):
    x: float
    y: float


class Options(TypedDict):
    limit: NotRequired[int]


@dataclasses.dataclass
class Line:
    sku: Sku
    amount: int = 1


@dataclasses.dataclass
class Page(Generic[T]):
    items: list[T]


class Customer(pydantic.BaseModel):
    name: str = pydantic.Field(min_length=1)


class Card(msgspec.Struct, tag=True):
    number: str


class Transfer(msgspec.Struct, tag=True):
    iban: str


class Row(msgspec.Struct, array_like=True):
    name: str
    count: int = 5


@dataclasses.dataclass
class Everything:
    nothing: None
    yes: bool
    number: int
    half: float
    text: str
    data: bytes
    at: datetime.datetime
    day: datetime.date
    hour: datetime.time
    span: datetime.timedelta
    price: decimal.Decimal
    key: uuid.UUID
    lines: list[Line]
    pair: tuple[int, str]
    many: tuple[int, ...]
    numbers: set[int]
    frozen: frozenset[str]
    amounts: dict[str, int]
    colours: Mapping[Colour, Sequence[int]]
    right: Right
    word: Literal["a", "b"]
    where: Point | None
    options: Options
    customer: Customer
    how: Card | Transfer | None
    row: Row
    page: Page[Line]
    positive: Annotated[int, msgspec.Meta(ge=1)]
    anything: Any


@rpcfw.service
class Echo:
    async def everything(self, value: Everything) -> Everything:
        return value

    async def data(self, value: bytes) -> bytes:
        return value


SENT = Everything(
    nothing=None,
    yes=True,
    number=-(2**63),
    half=0.5,
    text="é",
    data=b"\x00\xff",
    at=datetime.datetime(2026, 5, 1, 12, 0, 0, 5, tzinfo=datetime.UTC),
    day=datetime.date(2026, 5, 1),
    hour=datetime.time(4, 5, 6, 7),
    span=datetime.timedelta(days=-1, seconds=60),
    price=decimal.Decimal("1.50"),
    key=uuid.UUID(int=7),
    lines=[Line(Sku("tea")), Line(Sku("milk"), 2)],
    pair=(1, "a"),
    many=(1, 2, 3),
    numbers={5, 6},
    frozen=frozenset({"a"}),
    amounts={"a": 1},
    colours={Colour.RED: [1, 2]},
    right=Right.READ | Right.WRITE,
    word="b",
    where=Point(1.0, 2.0),
    options={"limit": 3},
    customer=Customer(name="Ada"),
    how=Transfer("DE02"),
    row=Row("a"),
    page=Page([Line(Sku("tea"))]),
    positive=1,
    anything={"a": [None, 1.5]},
)


async def refusal(echo: Echo, **wrong: Any) -> str:
    try:
        await echo.everything(dataclasses.replace(SENT, **wrong))
    except rpcfw.RpcError as error:
        assert error.code is rpcfw.Code.INVALID_ARGUMENT
        return error.message
    raise AssertionError(f"{wrong} was taken")


async def main() -> None:
    async with rpcfw.serve(Echo()) as server, rpcfw.connect(server.endpoint) as client:
        echo = client.stub(Echo)
        assert await echo.everything(SENT) == SENT
        assert await echo.data(bytes(1_000_000)) == bytes(1_000_000)
        assert "value.lines[0].amount" in await refusal(echo, lines=[Line(Sku("tea"), "two")])
        assert "value.customer.name" in await refusal(echo, customer=Customer.model_construct(name=""))
        assert "value.positive" in await refusal(echo, positive=0)
        assert "value.number" in await refusal(echo, number=2**64)


if __name__ == "__main__":
    asyncio.run(main())
