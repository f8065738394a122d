"""The compiled decoder of pydantic models matches pydantic or falls back to it."""

from __future__ import annotations

import dataclasses
import datetime
import decimal
import enum
import random
import uuid
from typing import Annotated, Any, Generic, Literal, TypeVar

import msgspec
import pydantic
import pytest
from pydantic import AfterValidator, BaseModel, Field, Tag

from rpcfw._core.codec import plan_of, plan_of_arguments
from rpcfw._core.codec.receive.compiled import quick_decoder
from rpcfw._core.codec.receive.models import BUILT_IN
from rpcfw._core.codec.receive.msgpack import decoders_of
from rpcfw._core.speedups import choice
from rpcfw._core.tree import node_of

SEED = 20_261_218
T = TypeVar("T")


class Line(BaseModel):
    sku: str
    count: int = Field(alias="howMany")
    price: float | None = 0.5
    tags: list[int | str] = Field(default_factory=list)


class Place(BaseModel, frozen=True, extra="forbid"):
    street: str
    data: bytes


class Order(BaseModel, strict=True, validate_by_name=True):
    number: int
    lines: list[Line]
    place: Place | None = None
    other: Place | None = None
    is_paid: bool = False

    @pydantic.computed_field  # type: ignore[prop-decorator]  # as pydantic documents it
    @property
    def size(self) -> int:
        return len(self.lines)


class Page(BaseModel, Generic[T]):
    items: list[T]


class Marked(BaseModel):
    place: Annotated[Place, Tag("place")] | Annotated[str, Tag("text")]


@dataclasses.dataclass
class Delivery:
    order: Order
    places: list[Place]


LINE = {"sku": "tea", "count": 2, "price": 1.5, "tags": [1, "two"]}
PLACE = {"street": "Größe", "data": b"\xff"}
ORDER = {
    "number": 7,
    "lines": [LINE, {**LINE, "price": None}],
    "place": PLACE,
    "other": None,
    "is_paid": True,
}


@dataclasses.dataclass
class Left:
    """Notes which messages are left to pydantic."""

    declared: Any
    calls: int = 0

    def __call__(self, data: bytes) -> Any:
        self.calls += 1
        return msgspec.msgpack.Decoder(self.declared, dec_hook=BUILT_IN.hook).decode(data)


def state_of(value: Any) -> Any:
    """All that an object keeps, with the types and the order of its fields."""
    if isinstance(value, BaseModel):
        fields, *others = value.__getstate__().values()
        return type(value), [(name, state_of(part)) for name, part in fields.items()], *others
    if isinstance(value, list):
        return [*map(state_of, value)]
    if dataclasses.is_dataclass(value):
        return {name: state_of(part) for name, part in vars(value).items()}
    return type(value), repr(value)  # so that a NaN equals itself


@pytest.mark.parametrize(
    ("declared", "message"),
    [
        (Line, LINE),
        (Order, ORDER),
        (list[Place], [PLACE, PLACE]),
        (Page[Line], {"items": [LINE]}),
        (Marked, {"place": PLACE}),
        (Delivery, {"order": ORDER, "places": [PLACE]}),
    ],
)
def test_models_that_fit_exactly_are_decoded_in_the_core_as_by_pydantic(declared: Any, message: Any) -> None:
    left = Left(declared)
    decode, data = quick_decoder(node_of(declared), left), msgspec.msgpack.encode(message)
    assert state_of(decode(data)) == state_of(left(data))
    assert left.calls == (1 if choice.records else 2)


def test_each_model_has_its_own_set_of_fields() -> None:
    decode, data = plan_of(Line).decode, msgspec.msgpack.encode(LINE)
    first, second = decode(data), decode(data)
    first.model_fields_set.clear()
    assert second.model_fields_set == {"sku", "count", "price", "tags"}


@pytest.mark.parametrize(
    "line",
    [
        {"sku": "tea", "count": 2},
        {**LINE, "count": "3"},
        {**LINE, "price": 3},
        {**LINE, "unknown": 1},
        dict(reversed(LINE.items())),
    ],
)
def test_messages_that_need_more_are_left_to_pydantic(line: dict[str, Any]) -> None:
    left = Left(Line)
    made = quick_decoder(node_of(Line), left)(msgspec.msgpack.encode(line))
    assert left.calls == 1
    assert [*vars(made)] == ["sku", "count", "price", "tags"]


class Stripped(BaseModel, str_strip_whitespace=True):
    text: str


class Either(BaseModel):
    numbers: list[pydantic.PositiveInt] | str


class Checked(BaseModel):
    number: Annotated[int, AfterValidator(abs)] = -1


class Whole(BaseModel):
    number: int

    @pydantic.model_validator(mode="after")
    def checked(self) -> Whole:
        return self


class Hidden(BaseModel):
    number: int
    _hidden: int = 1


class Keeping(BaseModel, extra="allow"):
    number: int


class Own(BaseModel):
    number: int

    def __init__(self, **given: Any) -> None:
        super().__init__(**given)


class Ending(BaseModel):
    number: int

    def __del__(self) -> None:
        """It would be called for objects that the core has begun and given up."""


class Old(BaseModel):
    number: int = Field(deprecated="use another")


class Tree(BaseModel):
    number: int
    trees: list[Tree] = []


class Tags(pydantic.RootModel[list[str]]):
    pass


class Status(enum.Enum):
    OPEN = "open"
    PAID = 2


class TextDefault(BaseModel):
    status: Status = "open"


class TupleDefault(BaseModel):
    tags: list[str] = ()


class StrictDate(BaseModel, strict=True):
    day: datetime.date


class Lowered(BaseModel):
    text: Annotated[str, pydantic.StringConstraints(to_lower=True, max_length=9)] = "ABC"


@pytest.mark.parametrize(
    "declared",
    [
        Stripped,
        Either,
        Checked,
        Whole,
        Hidden,
        Keeping,
        Own,
        Ending,
        Old,
        Tree,
        Tags,
        list[Tree],
        TextDefault,
        TupleDefault,
        StrictDate,
        Lowered,
    ],
)
def test_models_whose_validators_do_more_are_left_to_pydantic(declared: Any) -> None:
    left = Left(declared)
    assert quick_decoder(node_of(declared), left) is left


def test_models_are_left_to_pydantic_where_a_plugin_sees_their_validations(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    left = Left(Place)
    monkeypatch.setattr(Place, "__pydantic_validator__", object())
    assert quick_decoder(node_of(Place), left) is left


def test_a_model_that_is_not_complete_yet_is_left_to_pydantic() -> None:
    class Early(BaseModel):
        later: Later  # type: ignore[name-defined]  # noqa: F821  # that is the case here

    left = Left(Early)
    assert quick_decoder(node_of(Early), left) is left


def test_broken_messages_end_as_with_pydantic() -> None:
    rng, whole = random.Random(SEED), msgspec.msgpack.encode(ORDER)
    left = Left(Order)
    decode = quick_decoder(node_of(Order), left)
    for turn in range(2_000):
        data = bytearray(whole)
        for _ in range(rng.randint(1, 3)):
            data[rng.randrange(len(data))] = rng.randrange(256)
        outcomes = [_outcome(each, bytes(data)) for each in (decode, left)]
        assert outcomes[0] == outcomes[1], f"seed {SEED}, turn {turn}: {bytes(data)!r}"


class Entry(BaseModel):
    sku: str = Field(min_length=1, pattern="^t")
    count: int | None = Field(default=None, gt=0)
    status: Status = Status.OPEN


class Invoice(BaseModel):
    kind: Literal["invoice", 3] = "invoice"
    number: uuid.UUID = Field(default_factory=uuid.uuid4)
    entries: list[Entry] = Field(min_length=1, max_length=2)
    total: decimal.Decimal = Field(ge=0)
    times: list[datetime.datetime] = []
    due: datetime.date | None = None


NOON = datetime.datetime(2026, 1, 2, 12, tzinfo=datetime.UTC)
INVOICE = Invoice(
    number=uuid.UUID(int=7),
    entries=[Entry(sku="tea"), Entry(sku="tin", count=2, status=Status.PAID)],
    total="1.50",
    times=[NOON, NOON.replace(microsecond=5), NOON.replace(tzinfo=None)],
    due=NOON.date(),
)
ARGUMENTS = plan_of_arguments("pay", [("invoice", Invoice, ...), ("tip", int, 0)], ...)


def test_arguments_with_constraints_and_unset_fields_are_decoded_in_the_core(monkeypatch) -> None:
    if choice.records:
        monkeypatch.setattr(
            "rpcfw._core.codec.receive.msgpack.find_mark", None
        )  # the fallback decoder needs it
    assert state_of([*ARGUMENTS.decode(ARGUMENTS.encode((INVOICE, 3)))]) == state_of([INVOICE, 3])


@pytest.mark.parametrize(
    "change", [{"entries": []}, {"total": "-1"}, {"kind": "bill"}, {"entries": [{"sku": "tea", "count": 0}]}]
)
def test_arguments_that_violate_a_constraint_are_rejected(change) -> None:
    invoice = {**INVOICE.model_dump(), **change}
    with pytest.raises(msgspec.ValidationError, match=next(iter(change))):
        ARGUMENTS.decode(msgspec.msgpack.encode({"invoice": invoice, "tip": 3}))


def test_corrupt_arguments_have_the_same_outcome_as_with_pydantic() -> None:
    rng, whole = random.Random(SEED), ARGUMENTS.encode((INVOICE, 3))
    decode = decoders_of(ARGUMENTS.node, is_arguments=True).small
    fallback = decode.otherwise if choice.records else decode
    for turn in range(1_000):
        data = bytearray(whole)
        data[rng.randrange(len(data))] = rng.randrange(256)
        if b"number" not in data:  # the default is random
            continue
        outcomes = []
        for each in (decode, fallback):
            try:
                outcomes.append(state_of([*msgspec.structs.astuple(each(bytes(data)))]))
            except (msgspec.MsgspecError, ValueError) as error:
                outcomes.append(type(error))
        assert outcomes[0] == outcomes[1], f"seed {SEED}, turn {turn}: {bytes(data)!r}"


def _outcome(decode: Any, data: bytes) -> Any:
    try:
        return state_of(decode(data))
    except (msgspec.MsgspecError, UnicodeDecodeError) as error:  # the latter in msgspec 0.22
        return type(error)
