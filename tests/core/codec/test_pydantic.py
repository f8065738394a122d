"""The effect of pydantic's options on the wire. Models are always sent by field name."""

from __future__ import annotations

import dataclasses
import enum
import functools
import ipaddress
import pathlib
import re
import uuid
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from typing import Annotated, Any, Literal

import msgspec
import pydantic
import pytest
from pydantic import AfterValidator, BaseModel, ConfigDict, Field

from rpcfw._core.codec import encode_value, plan_of
from rpcfw._core.interface import schema_of


class Colour(enum.Enum):
    RED = "red"


def on_the_wire(value: Any) -> Any:
    return msgspec.msgpack.decode(encode_value(value))


def across(value: Any) -> Any:
    """A value as the other side gets it."""
    return plan_of(type(value)).decode(encode_value(value))


def refusal(declared: Any, value: Any) -> str:
    plan, data = plan_of(declared), encode_value(value)
    try:
        arrived = plan.decode(data)
    except Exception as error:
        return str(plan.decoding_error(error, data))
    raise AssertionError(f"it fits: {arrived!r}")


class Aliased(BaseModel):
    order_id: int = Field(alias="orderId")
    note: str = Field("", validation_alias="Note", serialization_alias="NOTE")


def test_aliases_are_for_other_formats_and_the_wire_has_the_names_of_the_fields() -> None:
    value = Aliased.model_validate({"orderId": 7, "Note": "x"})
    assert on_the_wire(value) == {"order_id": 7, "note": "x"}
    assert across(value) == value
    assert refusal(Aliased, {"orderId": 7}).startswith("order_id: Field required")


class Checked(BaseModel):
    amount: Annotated[int, AfterValidator(abs)] = Field(le=10)
    code: str = Field(default="A1", pattern=r"^[A-Z]\d$")

    @pydantic.model_validator(mode="after")
    def unlucky(self) -> Checked:
        if self.amount == 7:
            raise ValueError("seven is unlucky")
        return self


def test_all_validators_run_on_arrival() -> None:
    assert across(Checked.model_construct(amount=-5, code="B2")).amount == 5
    assert refusal(Checked, {"amount": 11}) == "amount: Input should be less than or equal to 10, got 11"
    assert refusal(Checked, {"amount": 1, "code": "b"}).startswith("code: String should match pattern")
    assert refusal(Checked, {"amount": 7}) == "the value: Value error, seven is unlucky, got {'amount': 7}"
    assert refusal(list[Checked], [{"amount": 1}, {"amount": 7}]).startswith(
        "[1]: Value error, seven is unlucky"
    )


def test_models_are_as_lax_as_pydantic_is() -> None:
    assert plan_of(Checked).decode(encode_value({"amount": "3"})) == Checked(amount=3, code="A1")


class Ignoring(BaseModel):
    x: int


class Allowing(BaseModel, extra="allow"):
    x: int


class Forbidding(BaseModel, extra="forbid"):
    x: int


def test_unknown_fields_are_ignored_kept_or_rejected_as_the_model_configures() -> None:
    data = encode_value({"x": 1, "y": [2]})
    assert plan_of(Ignoring).decode(data) == Ignoring(x=1)
    kept = plan_of(Allowing).decode(data)
    assert kept.model_extra == {"y": [2]}
    assert on_the_wire(kept) == {"x": 1, "y": [2]}
    assert refusal(Forbidding, {"x": 1, "y": [2]}) == "y: Extra inputs are not permitted, got [2]"


class Serialized(BaseModel):
    at: datetime
    secret: str = "none"

    @pydantic.field_serializer("at")
    def in_seconds(self, at: datetime) -> float:
        return at.timestamp()


class Wrong(BaseModel):
    x: int

    @pydantic.field_serializer("x")
    def shown(self, x: int) -> str:
        return f"<{x}>"


def test_custom_serializer_output_is_read_by_the_receivers_validators() -> None:
    value = Serialized(at=datetime(2026, 1, 1, tzinfo=UTC))
    assert on_the_wire(value) == {"at": 1767225600.0, "secret": "none"}
    assert across(value) == value
    assert refusal(Wrong, Wrong(x=1)).startswith("x: Input should be a valid integer, unable to parse string")


class Computed(BaseModel):
    x: int
    _hidden: int = 5

    @pydantic.computed_field  # type: ignore[prop-decorator]  # as pydantic documents it
    @property
    def double(self) -> int:
        return 2 * self.x


def test_computed_and_private_fields_are_not_sent() -> None:
    assert on_the_wire(Computed(x=1)) == {"x": 1}
    assert across(Computed(x=1)) == Computed(x=1)


class Strict(BaseModel, strict=True):
    number: int = 1
    real: float = 0.5
    text: str = ""
    data: bytes = b""
    at: datetime = datetime(2026, 1, 1, tzinfo=UTC)
    names: list[str] = []


class Created(BaseModel, strict=True):
    kind: Literal["created"] = "created"
    at: datetime


class Deleted(BaseModel, strict=True):
    kind: Literal["deleted"] = "deleted"
    by: uuid.UUID


class Booking(BaseModel, strict=True):
    """Every type that msgpack has no form of its own for."""

    number: uuid.UUID = uuid.UUID(int=7)
    colour: Colour = Colour.RED
    day: date = date(2026, 1, 1)
    at: datetime = datetime(2026, 1, 1, 12)
    opens: time = time(9, 30)
    takes: timedelta = timedelta(minutes=90)
    price: Decimal = Decimal("1.50")
    tags: set[str] = {"a"}
    seats: frozenset[int] = frozenset({1})
    place: tuple[int, str] = (1, "x")
    inner: Created = Created(at=datetime(2026, 1, 1))
    event: Created | Deleted = Deleted(by=uuid.UUID(int=1))
    page: pydantic.HttpUrl = pydantic.HttpUrl("http://localhost/")
    address: ipaddress.IPv4Address = ipaddress.IPv4Address("127.0.0.1")
    picture: bytes = b"\xff"
    amount: int = 1


def test_a_strict_model_accepts_native_msgpack_types() -> None:
    value = Strict(number=2, real=1.5, text="a", data=b"\xff", names=["b"])
    assert across(value) == value
    assert refusal(Strict, {"number": "2"}).startswith("number: Input should be a valid integer, got '2'")


def test_a_strict_model_accepts_pydantics_json_forms() -> None:
    assert across(Booking()) == Booking()
    assert plan_of(Created | Deleted).decode(encode_value(Created(at=datetime(2026, 1, 1)))).at.year == 2026


def test_a_strict_model_stays_strict_where_msgpack_has_a_type() -> None:
    assert refusal(Booking, {"amount": "1"}) == "amount: Input should be a valid integer, got '1'"
    assert refusal(Booking, {"inner": {"at": "soon"}}).startswith(
        "inner.at: Input should be a valid datetime"
    )


class Cat(BaseModel):
    kind: Literal["cat"] = "cat"
    lives: int = 9


class Dog(BaseModel):
    kind: Literal["dog"] = "dog"
    name: str = "Rex"


class Owner(BaseModel):
    pet: Annotated[Cat | Dog, Field(discriminator="kind")]
    past: list[Cat | Dog] = []


def test_a_discriminator_picks_the_model_and_is_named_when_it_is_wrong() -> None:
    value = Owner(pet=Dog(), past=[Cat(lives=1), Dog(name="A")])
    assert across(value) == value
    reason = refusal(Owner, {"pet": {"kind": "cow"}})
    assert reason.startswith(
        "pet: Input tag 'cow' found using 'kind' does not match any of the expected tags"
    )


class Tags(pydantic.RootModel[dict[str, list[int]]]):
    pass


@dataclasses.dataclass
class Holder:
    tags: Tags
    by_name: dict[str, Ignoring]
    maybe: Forbidding | None = None


class Outer(BaseModel):
    holder: Holder
    inner: Outer | None = None
    anything: Any = None


def test_models_and_dataclasses_hold_each_other() -> None:
    holder = Holder(Tags({"a": [1]}), {"b": Ignoring(x=1)}, Forbidding(x=2))
    value = Outer(holder=holder, inner=Outer(holder=holder), anything={"deep": [1, None]})
    assert across(value) == value
    assert on_the_wire(value)["inner"]["holder"] == {
        "tags": {"a": [1]},
        "by_name": {"b": {"x": 1}},
        "maybe": {"x": 2},
    }
    assert across(holder) == holder
    wrong = {"tags": {"a": ["x"]}, "by_name": {}}
    assert refusal(Holder, wrong).startswith("tags.a[0]: Input should be a valid integer")


class Shade(enum.Enum):
    DARK = "dark"


class Frozen(BaseModel, frozen=True):
    model_config = ConfigDict(use_enum_values=False)
    shade: Shade
    pairs: tuple[int, str] = (1, "a")
    many: frozenset[int] = frozenset({1})


def test_frozen_models_with_enums_tuples_and_sets_arrive_hashable() -> None:
    value = Frozen(shade=Shade.DARK)
    assert on_the_wire(value) == {"shade": "dark", "pairs": [1, "a"], "many": [1]}
    assert hash(across(value)) == hash(value)


@pydantic.dataclasses.dataclass
class Ruled:
    x: Annotated[int, Field(gt=0)]


def test_the_constraints_of_a_pydantic_dataclass_are_checked_on_arrival() -> None:
    plan = plan_of(Ruled)
    assert plan.decode(encode_value({"x": 1})) == Ruled(1)
    with pytest.raises(ValueError, match="greater than 0"):
        plan.decode(encode_value({"x": 0}))


@pydantic.dataclasses.dataclass(config=ConfigDict(strict=True))
class Stamped:
    at: datetime
    tags: tuple[str, ...]


def test_by_itself_a_dataclass_of_pydantic_is_read_as_within_others() -> None:
    value = Stamped(datetime(2026, 1, 2, tzinfo=UTC), ("a",))
    plan = plan_of(Stamped)
    assert plan.decode(encode_value(value)) == value
    assert plan_of(list[Stamped]).decode(encode_value([value])) == [value]


class Profile(BaseModel):
    """Types that pydantic alone reads and writes."""

    site: pydantic.HttpUrl
    database: pydantic.PostgresDsn = pydantic.PostgresDsn("postgresql://ada@localhost/shop")
    address: ipaddress.IPv6Address = ipaddress.IPv6Address("::1")
    folder: pathlib.PurePosixPath = pathlib.PurePosixPath("/srv")
    quota: pydantic.ByteSize = pydantic.ByteSize(1024)
    seats: pydantic.PositiveInt = 1
    seen: pydantic.AwareDatetime = datetime(2026, 1, 1, tzinfo=UTC)


def test_fields_of_types_that_pydantic_alone_knows_arrive() -> None:
    (definition,) = schema_of(Profile)["definitions"].values()
    kinds = {field["name"]: field["type"]["kind"] for field in definition["fields"]}
    assert kinds == {
        "site": "str",
        "database": "str",
        "address": "str",
        "folder": "str",
        "quota": "int",
        "seats": "int",
        "seen": "datetime",
    }
    value = Profile(site=pydantic.HttpUrl("http://localhost/a"), quota=pydantic.ByteSize(7))
    assert across(value) == value


class Cached(BaseModel, extra="forbid"):
    pattern: str

    @functools.cached_property
    def compiled(self) -> re.Pattern[str]:
        return re.compile(self.pattern)


class Mapped(BaseModel):
    """As mappers of databases make them: with state of their own, and a field that is loaded when it is asked for."""

    name: str
    city: str = ""

    def __getattr__(self, name: str) -> Any:
        if name == "city":
            return "Paris"
        raise AttributeError(name)


def test_model_attributes_that_are_not_fields_are_not_sent() -> None:
    value = Cached(pattern="a+")
    assert value.compiled.match("aa")
    assert on_the_wire(value) == {"pattern": "a+"}
    row = Mapped(name="ada")
    row.__dict__["_state"] = object()
    del row.__dict__["city"]
    assert on_the_wire(row) == {"name": "ada", "city": "Paris"}
