"""Secrets, unset fields, aliases and ORM rows in calls."""

import dataclasses
import logging
import traceback
import types
import uuid
from collections.abc import AsyncIterator, Sequence
from typing import Annotated, Any, Literal, NamedTuple

import msgspec
import pydantic
import pytest
from pydantic import AliasChoices, AliasPath, BaseModel, Field, SecretStr

import rpcfw
from rpcfw._core.codec import MessageError, encode_value, plan_of
from rpcfw.middleware.idempotency.digest import digest_of
from tests.core.codec.test_pydantic_types import as_argument

PASSWORD = "hunter2"
MASK = "**********"


class Login(BaseModel):
    user: str
    password: SecretStr


@dataclasses.dataclass
class Keyring:
    keys: dict[str, list[SecretStr]]
    login: Login


@dataclasses.dataclass
class Denied(Exception):
    login: Login


@rpcfw.service
class Vault:
    async def read(self, ring: Keyring, pin: SecretStr) -> list[str]:
        return [secret.get_secret_value() for secret in (*ring.keys["a"], ring.login.password, pin)]

    async def read_all(self, logins: AsyncIterator[Login]) -> list[str]:
        return [login.password.get_secret_value() async for login in logins]

    async def echo(self, ring: Keyring) -> Keyring:
        return ring

    async def repeat(self, login: Login) -> AsyncIterator[Login]:
        yield login

    @rpcfw.method(raises=[Denied])
    async def deny(self, login: Login) -> None:
        raise Denied(login)


LOGIN = Login(user="ada", password=SecretStr(PASSWORD))
RING = Keyring({"a": [SecretStr("key")]}, LOGIN)


async def stream_of(login: Any) -> AsyncIterator[Login]:
    yield login


async def test_arguments_and_their_stream_items_carry_the_values_of_secrets() -> None:
    async with rpcfw.serve(Vault()) as server, rpcfw.connect(server.endpoint) as client:
        vault = client.stub(Vault)
        assert await vault.read(RING, SecretStr("1234")) == ["key", PASSWORD, "1234"]
        assert await vault.read_all(stream_of(LOGIN)) == [PASSWORD]


async def test_results_and_declared_errors_have_masked_secrets() -> None:
    masked = Login(user="ada", password=SecretStr(MASK))
    async with rpcfw.serve(Vault()) as server, rpcfw.connect(server.endpoint) as client:
        vault = client.stub(Vault)
        assert await vault.echo(RING) == Keyring({"a": [SecretStr(MASK)]}, masked)
        assert [login async for login in vault.repeat(LOGIN)] == [masked]
        with pytest.raises(Denied) as caught:
            await vault.deny(LOGIN)
        assert caught.value.login == masked


async def test_errors_and_logs_do_not_show_secrets(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.DEBUG)
    incomplete = Login.model_construct(password=SecretStr(PASSWORD))
    async with rpcfw.serve(Vault()) as server, rpcfw.connect(server.endpoint) as client:
        vault = client.stub(Vault)
        for call in (lambda: vault.deny(incomplete), lambda: vault.read_all(stream_of(incomplete))):
            with pytest.raises(rpcfw.RpcError, match="user: Field required") as caught:
                await call()
            assert PASSWORD not in "".join(traceback.format_exception(caught.value))
    assert PASSWORD not in caplog.text


def test_idempotency_keys_distinguish_secrets_and_unset_fields() -> None:
    assert digest_of((LOGIN,)) == digest_of((LOGIN.model_copy(),))
    assert digest_of((LOGIN,)) != digest_of((Login(user="ada", password=SecretStr("wrong")),))
    assert digest_of((Change(),)) != digest_of((Change(name=None),))
    first, second = {"a": 1, "b": 2}, {"b": 2, "a": 1}
    assert digest_of((Change(), first)) == digest_of((Change(), second))


# --------------------------------------------------------------------------------------------------- unset fields


class Change(BaseModel):
    name: str | None = None
    tags: list[str] = []


class Stamped(BaseModel, frozen=True):
    id: uuid.UUID = Field(default_factory=uuid.uuid4)
    note: str = Field(default="", max_length=5)


class Cat(BaseModel, extra="forbid"):
    kind: Literal["cat"] = "cat"
    lives: int = 9


class Dog(BaseModel, extra="allow"):
    kind: Literal["dog"] = "dog"
    stamp: Stamped = Stamped()


class Pair(NamedTuple):
    left: Change
    right: int


class Tree(BaseModel):
    change: Change = Change()
    pets: list[Annotated[Cat | Dog, Field(discriminator="kind")]] = []
    stamps: frozenset[Stamped] = frozenset()
    by_url: dict[pydantic.HttpUrl, Stamped] = {}
    ordered: Sequence[Stamped] = []
    pair: Pair | None = None
    child: "Tree | None" = None
    anything: Any = None


@dataclasses.dataclass
class Envelope:
    change: Change
    anything: Any = None


def fields_set_in(value: Any) -> Any:
    """Return the `model_fields_set` of all models in a value."""
    if isinstance(value, BaseModel):
        return sorted(value.model_fields_set), [fields_set_in(part) for _, part in value]
    if dataclasses.is_dataclass(value):
        return fields_set_in(vars(value))
    if isinstance(value, dict):
        return fields_set_in(list(value.values()))
    if isinstance(value, set | frozenset):
        return fields_set_in(sorted(value, key=repr))
    return [fields_set_in(part) for part in value] if isinstance(value, list | tuple) else None


TREE = Tree(
    pets=[Cat(), Dog.model_validate({"stamp": {"note": "a"}, "toy": {"b": 1}})],
    stamps=frozenset({Stamped(), Stamped(note="a"), Stamped(id=uuid.UUID(int=1))}),
    by_url={pydantic.HttpUrl("http://localhost/"): Stamped()},
    ordered=[Stamped()],
    pair=Pair(Change(name=None), 1),
    child=Tree(change=Change(tags=[])),
)


@pytest.mark.slow_cases
@pytest.mark.parametrize(
    ("declared", "value"),
    [
        (Change, Change()),
        (Change, Change(name=None)),
        (list[Change], [Change(name="a"), Change(tags=[]), Change(name="b", tags=["c"])]),
        (Stamped, Stamped()),
        (Cat | Dog, Dog()),
        (dict[str, Cat | Dog], {"a": Cat(lives=9)}),
        (Envelope, Envelope(Change(name="a"), b"\xdb\0\0\0\x01a")),
        (Pair, Pair(Change(), 1)),
        (pydantic.RootModel[list[Stamped]], pydantic.RootModel[list[Stamped]]([Stamped()])),
        (Tree, TREE),
    ],
)
def test_model_fields_set_arrives_as_the_sender_had_it(declared: Any, value: Any) -> None:
    plan = plan_of(declared)
    data: Any = plan.encode(value)
    for arrived in (as_argument(declared, value), plan.decode(data), plan.decode(memoryview(data))):
        assert arrived == value
        assert fields_set_in(arrived) == fields_set_in(value)


def test_an_unset_field_keeps_the_senders_value() -> None:
    class Newer(BaseModel):
        lives: Annotated[int, Field(gt=0)] = 7

    arrived = plan_of(Newer).decode(encode_value(Cat()))
    assert (arrived.lives, arrived.model_fields_set) == (9, set())
    change = Change()
    change.tags.append("a")
    assert as_argument(Change, change).tags == ["a"]


def test_a_message_does_not_change_the_receivers_shared_default() -> None:
    class Note(BaseModel, frozen=True):
        text: str = ""

    class Page(BaseModel):
        note: Note = Note(text="")

    sent = Page.model_construct(_fields_set=set(), note=Note())
    assert as_argument(Page, sent).note.model_fields_set == set()
    assert Page().note.model_fields_set == {"text"}


def test_a_model_that_an_orm_created_without_init_has_all_fields_set() -> None:
    row = Change.__new__(Change)
    row.__dict__.update(name=None, tags=[])
    assert as_argument(Change, row).model_fields_set == {"name", "tags"}


def test_receivers_without_models_read_ordinary_maps() -> None:
    plain: dict[str, Any] = {"name": None, "tags": []}
    assert msgspec.msgpack.decode(encode_value(Change())) == plain
    assert as_argument(Envelope, Envelope(Change(), [Change()])).anything == [plain]
    assert as_argument(Tree, Tree(anything={"a": Change()})).anything == {"a": plain}


def test_a_marked_field_is_validated_unless_it_has_the_default() -> None:
    forged = Stamped.model_construct(_fields_set=set(), note="too long")
    with pytest.raises(msgspec.ValidationError, match="at most 5"):
        as_argument(Stamped, forged)


class Search(BaseModel):
    text: str = Field("", min_length=3)
    limit: int = Field(0, gt=0)
    tags: list[str] = Field(default_factory=list, min_length=1)
    labels: dict[str, str] = Field(default_factory=lambda: {}, min_length=1)  # noqa: PIE807  # an unknown factory
    site: pydantic.HttpUrl = Field("")  # type: ignore[assignment]  # pydantic does not validate defaults
    data: pydantic.Base64Bytes | None = None
    page: Annotated[int, pydantic.AfterValidator(lambda page: page + 1)] = 0


def test_an_unset_default_is_not_validated() -> None:
    assert as_argument(list[Search], [Search()]) == [Search()]  # type: ignore[call-arg]  # all have defaults


def test_validators_see_which_fields_are_set() -> None:
    class Exclusive(BaseModel):
        a: int = 0
        b: int = 0

        @pydantic.model_validator(mode="after")
        def only_one(self) -> "Exclusive":
            assert len(self.model_fields_set) == 1
            return self

    assert as_argument(Exclusive, Exclusive(b=1)).b == 1


# -------------------------------------------------------------------------------------------------------- aliases


class Inner(BaseModel):
    max_rows: int = Field(1, alias="maxRows")


class Aliased(BaseModel):
    dry_run: bool = Field(False, alias="dryRun")
    first: int = Field(0, validation_alias=AliasPath("numbers", 1))
    other: int = Field(0, validation_alias=AliasChoices("dry_run", "x"))
    inner: list[Inner] = []


class OwnInit(Aliased):
    def __init__(self, **fields: Any) -> None:
        super().__init__(**fields)


class StrictOwnInit(OwnInit, strict=True):
    pass


class Wrapped(Aliased):
    @pydantic.model_validator(mode="wrap")
    @classmethod
    def unchanged(cls, value: Any, handler: Any) -> Any:
        return handler(value)


@pytest.mark.parametrize("model", [OwnInit, StrictOwnInit, Wrapped])
def test_aliased_fields_arrive_with_an_own_init_or_a_wrap_validator(model: Any) -> None:
    value = model.model_validate({"dryRun": True, "numbers": [0, 5], "x": 6, "inner": [Inner(maxRows=7)]})
    assert as_argument(model, value) == value
    outer: Any = pydantic.create_model("Outer", the_query=(model | None, Field(None, alias="theQuery")))
    assert as_argument(outer, outer(theQuery=value)).the_query == value


def test_a_dict_for_a_model_may_use_aliases() -> None:
    arrived = as_argument(Aliased, {"dryRun": True, "x": 2, "inner": [{"maxRows": 3}, {"max_rows": 4}]})
    assert (arrived.dry_run, arrived.other) == (True, 2)
    assert [inner.max_rows for inner in arrived.inner] == [3, 4]


def test_an_init_that_names_a_field_receives_it_under_that_name() -> None:
    class Named(Inner):
        def __init__(self, max_rows: int) -> None:
            super().__init__(maxRows=max_rows)

    assert as_argument(Named, Named(5)).max_rows == 5


# ------------------------------------------------------------------------------------------------------- ORM rows


class Address(BaseModel, from_attributes=True):
    city: str


class User(BaseModel, from_attributes=True):
    name: str = Field(validation_alias="full_name")
    addresses: list[Address]


def test_a_row_is_read_by_its_attributes() -> None:
    address = types.SimpleNamespace(city="Paris", owner_id=1)
    row = types.SimpleNamespace(full_name="Ada", addresses=[address], password_hash="x")
    sent = {"name": "Ada", "addresses": [{"city": "Paris"}]}
    cases: list[Any] = [(User, row, sent), (User | None, row, sent), (list[User], [row], [sent])]
    for declared, value, expected in cases:
        data: Any = plan_of(declared).encode(value)
        assert msgspec.msgpack.decode(data) == expected


def test_a_row_that_lacks_a_field_is_rejected() -> None:
    with pytest.raises(MessageError, match="city: Field required"):
        plan_of(Address).encode(types.SimpleNamespace(town="Paris"))
