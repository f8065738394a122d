"""An exclusion, a validator or a serializer takes effect, or the server does not start."""

import dataclasses
import uuid
from collections.abc import AsyncIterator
from typing import Annotated, NamedTuple, Protocol

import msgspec
import pydantic
import pytest
from pydantic import BaseModel, Field, create_model
from typing_extensions import TypeAliasType, TypedDict

import rpcfw
from rpcfw._core.codec import plan_of
from rpcfw._core.codec.plan import json_encoder
from rpcfw._protocols.protobuf.method import proto_method
from rpcfw.testing.memory import in_memory

pytestmark = pytest.mark.filterwarnings("ignore::pydantic.warnings.UnsupportedFieldAttributeWarning")

Hidden = Annotated[str, Field(exclude=True)]
HiddenAlias = TypeAliasType("HiddenAlias", Hidden)


def returning(declared, value=None):
    @rpcfw.service("tests.Users")
    class Users:
        async def me(self) -> declared:
            return value

    return Users()


def taking(declared):
    @rpcfw.service("tests.Users")
    class Users:
        async def take(self, value: declared) -> str:
            return repr(value)

    return Users()


def replies(declared, value):
    """Return the encodings of a result in all formats."""
    protobuf = proto_method(rpcfw.spec_of(type(returning(declared))).methods["me"])
    return [
        encode(value) for encode in (plan_of(declared).encode, protobuf.encode_result, json_encoder(declared))
    ]


def dataclass_with(declared):
    return dataclasses.make_dataclass("User", [("password", declared)])


class InStruct(msgspec.Struct):
    password: Hidden = ""


class InNamedTuple(NamedTuple):
    password: Hidden = ""


IGNORED_EXCLUSIONS = {
    "struct": lambda: InStruct,
    "named tuple": lambda: InNamedTuple,
    "alias": lambda: dataclass_with(HiddenAlias),
    "union": lambda: dataclass_with(Hidden | None),
    "item": lambda: TypedDict("User", {"password": list[Hidden]}),
    "union in a model": lambda: create_model("User", password=Hidden | None),
    "alias in a model": lambda: create_model("User", password=HiddenAlias),
    "nested": lambda: list[create_model("Page", user=InNamedTuple)],
    "condition": lambda: dataclass_with(Annotated[str, Field(exclude_if=bool)]),
}


@pytest.mark.parametrize("create", IGNORED_EXCLUSIONS.values(), ids=IGNORED_EXCLUSIONS)
def test_a_result_with_an_ignored_exclusion_is_rejected(create):
    with pytest.raises(rpcfw.InterfaceError, match=r"Users.me: .*\.password would be sent"):
        rpcfw.serve(returning(create()))


def test_the_advice_for_an_exclusion_names_only_the_classes_that_support_it():
    with pytest.raises(rpcfw.InterfaceError, match="a pydantic model, a standard dataclass or a TypedDict"):
        rpcfw.serve(returning(InStruct))


def test_streams_and_errors_are_checked_too():
    @dataclasses.dataclass
    class Denied(rpcfw.ServiceError):
        user: InStruct

    @rpcfw.service
    class Raising:
        @rpcfw.method(raises=[Denied])
        async def me(self) -> None: ...

    @rpcfw.service
    class Streaming:
        async def watch(self) -> AsyncIterator[InStruct]:
            yield InStruct()

    for service in (Raising(), Streaming()):
        with pytest.raises(rpcfw.InterfaceError, match=r"InStruct\.password would be sent"):
            rpcfw.serve(service)


@pytest.mark.parametrize(("declared", "value"), [(InStruct, InStruct("a")), (Hidden, "a")])
async def test_an_argument_is_never_excluded_so_it_may_have_the_annotation(declared, value):
    service = taking(declared)
    async with in_memory(service) as client:
        assert await client.stub(type(service)).take(value) == repr(value)


@pytest.mark.parametrize(
    "declared",
    [
        Annotated[str | None, Field(exclude=True)],
        Annotated[Hidden | None, Field(exclude=True)],
        Annotated[InNamedTuple | None, Field(exclude=True)],
    ],
)
def test_an_exclusion_around_the_whole_field_hides_it(declared):
    cls = dataclass_with(declared)
    rpcfw.serve(returning(cls))
    assert not any(b"hunter2" in reply for reply in replies(cls, cls("hunter2")))


def test_an_exclusion_can_be_cancelled():
    rpcfw.serve(returning(dataclass_with(Annotated[HiddenAlias, Field(exclude=False)])))


class User(BaseModel):
    password: str = ""


class ExcludingUser(User):
    password: Hidden = ""


class MaskingUser(User):
    @pydantic.field_serializer("password")
    def mask(self, value: str) -> str:
        return "***"


class StoredUser(User):
    salt: Hidden = ""


Masked = Annotated[str, pydantic.PlainSerializer(lambda _: "***")]


def implementation(declared, own):
    @rpcfw.service("tests.Users")
    class Users(Protocol):
        async def me(self) -> declared: ...

    class Directory(Users):
        async def me(self) -> own: ...

    return Directory()


@pytest.mark.parametrize(
    ("declared", "own"),
    [(str, Masked), (list[str], list[Masked]), (User, ExcludingUser), (list[User], list[MaskingUser])],
)
def test_only_the_interface_can_mask_a_result(declared, own):
    with pytest.raises(rpcfw.InterfaceError, match=r"Directory\.me: .* on the interface"):
        rpcfw.serve(implementation(declared, own))
    rpcfw.serve(implementation(own, own))


@pytest.mark.parametrize(
    ("declared", "own"), [(Masked, str), (int, pydantic.PositiveInt), (User, StoredUser), (MaskingUser, User)]
)
def test_an_implementation_may_differ_if_it_masks_nothing(declared, own):
    rpcfw.serve(implementation(declared, own))


class Positive:
    @pydantic.field_validator("cents")
    @classmethod
    def positive(cls, cents: int) -> int:
        if cents <= 0:
            raise ValueError("must be positive")
        return cents


@dataclasses.dataclass
class Payment(Positive):
    cents: int


@pydantic.dataclasses.dataclass
class CheckedPayment(Positive):
    cents: int


@dataclasses.dataclass
class Refund(CheckedPayment):
    pass


class PaymentStruct(Positive, msgspec.Struct):
    cents: int


class PaymentDict(TypedDict):
    cents: int

    @pydantic.model_validator(mode="after")
    def positive(self):
        return self


@pydantic.with_config(extra="forbid")
@dataclasses.dataclass
class Closed:
    cents: int


@dataclasses.dataclass
class Card:
    number: str

    @pydantic.field_serializer("number")
    def mask(self, value: str) -> str:
        return "***"


@pydantic.dataclasses.dataclass
class Wallet:
    card: Card


@pytest.mark.parametrize("service_with", [taking, returning])
@pytest.mark.parametrize(
    ("declared", "named"),
    [
        (Payment, "Payment.positive"),
        (list[Payment | None], "Payment.positive"),
        (Refund, "Refund.positive"),
        (PaymentStruct, "PaymentStruct.positive"),
        (PaymentDict, "PaymentDict.positive"),
        (Card, "Card.mask"),
        (Wallet, "Card.mask"),
    ],
)
def test_a_declaration_that_pydantic_would_not_see_is_rejected(declared, named, service_with):
    with pytest.raises(rpcfw.InterfaceError, match=named):
        rpcfw.serve(service_with(declared))


def test_forbidding_extra_keys_is_only_rejected_in_an_argument():
    rpcfw.serve(returning(Closed))
    with pytest.raises(rpcfw.InterfaceError, match="extra='forbid'"):
        rpcfw.serve(taking(Closed))


def test_a_class_inside_a_model_is_still_rejected_outside_of_it():
    with pytest.raises(rpcfw.InterfaceError, match=r"Payment\.positive"):
        rpcfw.serve(taking(tuple[create_model("Order", payment=Payment), Payment]))


def test_a_serializer_method_of_an_error_is_rejected():
    @pydantic.dataclasses.dataclass
    class Declined(rpcfw.ServiceError, Card):
        pass

    @rpcfw.service
    class Cards:
        @rpcfw.method(raises=[Declined])
        async def pay(self) -> None: ...

    with pytest.raises(rpcfw.InterfaceError, match=r"Declined\.mask.*Annotated"):
        rpcfw.serve(Cards())


@pytest.mark.parametrize(
    ("declared", "value"),
    [(CheckedPayment, {"cents": -1}), (create_model("Order", payment=Payment), {"payment": {"cents": -1}})],
)
async def test_the_validator_runs_in_a_pydantic_class(declared, value):
    service = taking(declared)
    async with in_memory(service) as client:
        with pytest.raises(rpcfw.RpcError, match="must be positive"):
            await client.stub(type(service)).take(value)


def test_the_serializer_runs_inside_a_model_but_not_for_a_stored_copy():
    holder = dataclasses.make_dataclass("Holder", [("cards", list[Card])])
    model = create_model("Customer", holder=holder)
    value = model(holder=holder([Card("4242")]))
    rpcfw.serve(returning(model))
    for reply in replies(model, value):
        assert b"4242" not in reply
        assert b"***" in reply
    plan = plan_of(model, stored=True)
    assert plan.decode_stored(plan.encode(value)) == value


def test_the_error_offers_a_way_that_keeps_invalid_stored_values_readable():
    with pytest.raises(rpcfw.InterfaceError, match=r"pydantic\.dataclasses\.dataclass.*remove it first"):
        rpcfw.serve(taking(Payment))
    stored = plan_of(Payment, stored=True).encode(Payment(-500))
    without_validator = dataclasses.make_dataclass("Payment", [("cents", int)])
    rpcfw.serve(taking(without_validator))
    assert plan_of(without_validator).decode_stored(stored).cents == -500
    assert plan_of(Payment).decode_stored(stored) == Payment(-500)  # a class that only the state has


def test_settings_that_validate_nothing_are_accepted():
    cls = pydantic.with_config(arbitrary_types_allowed=True, extra="ignore")(dataclass_with(str))
    rpcfw.serve(taking(cls))


Cents = Annotated[int, msgspec.Meta(gt=0)]


@pytest.mark.parametrize(
    "declared",
    [
        create_model("Order", cents=Cents),
        create_model("Order", cents=list[Cents | None]),
        create_model("Order", user=dataclass_with(Cents)),
        Annotated[str, msgspec.Meta(max_length=1)] | uuid.UUID,
    ],
)
def test_a_constraint_of_msgspec_is_rejected_where_pydantic_validates(declared):
    with pytest.raises(rpcfw.InterfaceError, match=r"Meta\(.*use pydantic\.Field"):
        rpcfw.serve(taking(declared))


@pytest.mark.parametrize(
    ("field", "value"),
    [
        (Annotated[int, Field(gt=0), msgspec.Meta(description="in cents")], -1),
        (list[Annotated[Cents, Field(gt=0)]], [-1]),
        (msgspec.defstruct("Price", [("cents", Cents)]), {"cents": -1}),
    ],
)
async def test_a_constraint_that_applies_inside_a_model_is_accepted(field, value):
    service = taking(create_model("Order", cents=field, __config__={"arbitrary_types_allowed": True}))
    async with in_memory(service) as client:
        with pytest.raises(rpcfw.RpcError, match="INVALID_ARGUMENT"):
            await client.stub(type(service)).take({"cents": value})


class StructJob(msgspec.Struct):
    model_config: str


class TupleJob(NamedTuple):
    model_config: str


@dataclasses.dataclass
class DataclassJob:
    model_config: str = "small.yaml"


@pytest.mark.parametrize("cls", [StructJob, TupleJob, DataclassJob])
async def test_a_field_named_model_config_is_not_the_configuration_of_pydantic(cls):
    @rpcfw.service
    class Jobs:
        async def echo(self, job: cls) -> cls:
            return job

    async with rpcfw.serve(Jobs()) as server, rpcfw.connect(server.endpoint) as client:
        assert await client.stub(Jobs).echo(cls("large.yaml")) == cls("large.yaml")
