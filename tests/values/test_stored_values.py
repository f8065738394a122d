"""Serializers run once, on the sender, even if rpcfw stores or copies the value on its way."""

import asyncio
import dataclasses
import datetime
import threading
import uuid
from decimal import Decimal
from typing import Annotated, Any

import httpx
import msgspec
import numpy as np
import pydantic
import pytest
from numpy.typing import NDArray
from pydantic import AfterValidator, BaseModel, BeforeValidator, PlainSerializer, SecretStr, WrapSerializer
from sqlalchemy.ext.asyncio import AsyncSession

import rpcfw
import rpcfw.raft
from rpcfw import transactions as tx
from rpcfw._core.codec import encode_value, json_encoder, plan_of, plan_of_arguments
from rpcfw._core.idempotency_keys import KEY
from rpcfw._core.interface import REQUIRED
from rpcfw._core.method_codec import ErrorCodec
from rpcfw._core.result_copy import encode_copy
from rpcfw.http import Http
from rpcfw.raft.services.state_machine import ServiceMachine
from rpcfw.transactions.sqlalchemy import SqlAlchemyStore
from tests.support.one_tenant import one_tenant_cache
from tests.transactions.shop import SESSION, App

Cents = Annotated[float, PlainSerializer(lambda cents: cents / 100)]
Words = Annotated[list[str], BeforeValidator(lambda text: text.split(",")), PlainSerializer(",".join)]
AT = datetime.datetime.fromisoformat("2026-01-01T00:00:00+02:00")


@dataclasses.dataclass
class Line:
    cents: Cents


class Price(BaseModel):
    cents: float

    @pydantic.field_serializer("cents")
    def write(self, cents):
        return cents / 100


@dataclasses.dataclass
class TooMuch(Exception):
    line: Line
    price: Price


def service_for(kind):
    """Return a service whose method `echo` returns its argument, and the list of the received arguments."""
    received = []

    @rpcfw.service
    class Echo:
        async def echo(self, value: kind) -> kind:
            received.append(value)
            return value

    return Echo, received


in_and_outside_models = pytest.mark.parametrize("kind", [Line, Price])


@in_and_outside_models
async def test_idempotency_cache_replays_the_first_reply(kind):
    service, received = service_for(kind)
    async with (
        rpcfw.serve(service(), listen="tcp://127.0.0.1:0", middleware=[one_tenant_cache()]) as server,
        rpcfw.connect(server.endpoint) as client,
    ):
        stub = rpcfw.with_options(client.stub(service), metadata={KEY: "k"})
        assert [await stub.echo(kind(cents=20000)) for _ in range(2)] == [kind(cents=2)] * 2
    assert received == [kind(cents=200)]


class Order(BaseModel):
    price: pydantic.Json[Price]
    fees: pydantic.Json[list[Cents]]


class LockedOrder(Order):
    _lock: object = pydantic.PrivateAttr(default_factory=threading.Lock)


@rpcfw.service
class Pool:
    @rpcfw.in_process
    def amounts(self, order: Order) -> list[float]:
        return [order.price.cents, *order.fees]

    @rpcfw.in_process
    def count_fees(self, order: LockedOrder) -> int:
        return len(order.fees)

    @rpcfw.in_process
    def echo(self, line: Line, price: Price) -> tuple[Line, Price]:
        return line, price

    @rpcfw.in_process
    def report(self) -> dict[str, Any]:
        return {"password": SecretStr("hunter2")}

    @rpcfw.in_process
    @rpcfw.method(raises=[TooMuch])
    def fail(self, line: Line, price: Price) -> None:
        raise TooMuch(line, price)


@pytest.mark.slow
async def test_in_process_does_not_serialize_arguments_results_or_errors():
    sent, expected = (Line(20000), Price(cents=20000)), (Line(2), Price(cents=2))
    async with (
        rpcfw.serve(Pool(), listen="tcp://127.0.0.1:0") as server,
        rpcfw.connect(server.endpoint) as client,
    ):
        assert await client.stub(Pool).echo(*sent) == expected
        texts = {"price": '{"cents": 20000}', "fees": "[300]"}
        assert await client.stub(Pool).amounts(Order(**texts)) == [200, 3]
        with pytest.raises(rpcfw.RpcError, match="INTERNAL"):
            await client.stub(Pool).count_fees(LockedOrder(**texts))
        assert await client.stub(Pool).report() == {"password": "**********"}
        with pytest.raises(TooMuch) as raised:
            await client.stub(Pool).fail(*sent)
    assert (raised.value.line, raised.value.price) == expected


def bank_for(kind):
    @rpcfw.raft.replicated
    @rpcfw.service
    class Bank:
        values: list[kind]

        async def add(self, value: kind) -> list[kind]:
            self.values.append(value)
            return self.values

    return Bank


@pytest.mark.long_cases
@pytest.mark.slow
@in_and_outside_models
async def test_replicated_log_and_outcomes_are_not_serialized(kind, tmp_path):
    bank = bank_for(kind)
    for count in (1, 2):
        async with (
            rpcfw.raft.serve(bank, "tcp://127.0.0.1:0", data=tmp_path) as server,
            rpcfw.connect(server.endpoint) as client,
        ):
            assert await client.stub(bank).add(kind(cents=20000)) == [kind(cents=2)] * count


@in_and_outside_models
def test_snapshot_is_not_serialized(kind):
    saved, loaded = ServiceMachine(bank_for(kind)), ServiceMachine(bank_for(kind))
    saved.instance.values.append(kind(cents=20000))
    loaded.load(saved.save())
    assert loaded.instance.values == [kind(cents=20000)]


@pytest.fixture
def transactions(tmp_path):
    return tx.Transactions("shop", SqlAlchemyStore(f"sqlite:///{tmp_path}/shop.db"))


@in_and_outside_models
async def test_inbox_does_not_serialize_arguments(kind, transactions):
    received = []

    @rpcfw.service
    class Inbox:
        @tx.inbox()
        async def put(self, value: kind, db: AsyncSession = SESSION) -> None:
            received.append(value)

    async with (
        transactions.serve(Inbox(), listen="tcp://127.0.0.1:0") as server,
        rpcfw.connect(server.endpoint) as client,
    ):
        stub = rpcfw.with_options(client.stub(Inbox), metadata={"message-id": "1"})
        await stub.put(kind(cents=20000))
    assert received == [kind(cents=200)]


@in_and_outside_models
async def test_outbox_passes_the_original_message_to_its_sink(kind, transactions):
    topic, received = tx.Topic("values", kind), asyncio.Queue()
    transactions.route(topic, received.put)
    async with transactions.serve(service_for(kind)[0](), listen="tcp://127.0.0.1:0"):
        async with transactions.begin() as db:
            await transactions.send(db, topic, kind(cents=20000))
        assert await asyncio.wait_for(received.get(), 30) == kind(cents=20000)


@in_and_outside_models
async def test_compensation_receives_the_values_of_its_step(kind, tmp_path):
    undone = asyncio.Queue()

    @rpcfw.service
    class Shop:
        @tx.step()
        async def pay(self, value: kind, db: AsyncSession = SESSION) -> kind:
            return value

        @tx.compensate(pay)
        async def refund(self, value: kind, result: kind, db: AsyncSession = SESSION) -> None:
            undone.put_nowait((value, result))

    async with App(f"sqlite:///{tmp_path}/shop.db", tmp_path, Shop()) as app:
        async with app.aborted():
            await app.stub.pay(kind(cents=20000))
        assert await asyncio.wait_for(undone.get(), 30) == (kind(cents=200),) * 2


class Annotations(BaseModel):
    cents: Cents
    lines: list[Line]
    unset: Cents = 300.0
    name: Annotated[str, AfterValidator(str.strip)] = ""


class Whole(BaseModel):
    cents: float

    @pydantic.model_serializer
    def write(self):
        return {"cents": self.cents / 100}


class Pairs(Price):
    words: Words
    scaled: Annotated[Cents, AfterValidator(lambda euros: euros * 100)]
    secret: Annotated[SecretStr, PlainSerializer(SecretStr.get_secret_value)]
    anything: Annotated[Any, PlainSerializer(str)] = ""


class Point(BaseModel):
    x: int

    @pydantic.model_serializer
    def write(self):
        return str(self.x)


class Shape(BaseModel):
    point: Point

    @pydantic.field_validator("point", mode="before")
    @classmethod
    def read(cls, text):
        return {"x": int(text)}


class Links(Price):
    visits: dict[pydantic.HttpUrl, pydantic.RootModel[int]]


class CheckedPrice(Price):
    scaled: Annotated[Cents, AfterValidator(lambda euros: euros * 100)]
    site: Annotated[pydantic.HttpUrl, PlainSerializer(lambda url: "https://hidden.example/")]

    @pydantic.model_validator(mode="after")
    def check(self):
        assert self.cents > 0
        return self


class Wei(BaseModel):
    amount: Annotated[int, PlainSerializer(str)]


class CheckedWhole(Whole):
    def model_post_init(self, context):
        assert self.cents > 0


class Event(BaseModel):
    at: datetime.datetime
    others: dict[str, datetime.datetime | None]


class StrictEvent(BaseModel, strict=True):
    at: datetime.datetime


@dataclasses.dataclass
class Visit:
    at: datetime.datetime


def copies(declared, value):
    plan = plan_of(declared, stored=True)
    arguments = plan_of_arguments("arguments", [("value", declared, REQUIRED)], REQUIRED, stored=True)
    return plan.decode_stored(plan.encode(value)), *arguments.decode_stored(arguments.encode((value,)))


@pytest.mark.parametrize(
    ("declared", "value"),
    [
        (Cents, 200.0),
        (dict[str, Cents | None], {"a": 200.0, "b": None}),
        (Annotated[int, WrapSerializer(lambda value, write: write(value) + 1)], 1),
        (Annotated[str, BeforeValidator(str.strip), PlainSerializer(lambda card: "****")], "4111"),
        (tuple[Words, Cents], (["a", "b"], 200.0)),
        (Annotated[SecretStr, PlainSerializer(SecretStr.get_secret_value)], SecretStr("key")),
        (Annotations, Annotations(cents=200, lines=[Line(200.0)])),
        (list[Whole], [Whole(cents=200)]),
        (Price | Event, Price(cents=200)),
        (pydantic.RootModel[Cents], pydantic.RootModel[Cents](200)),
        (Pairs, Pairs(cents=200, words="a,b", scaled=2, secret="key")),
        (Links, Links(cents=200, visits={"https://example.org/": 1})),
        (Shape, Shape(point="1")),
        (Wei, Wei(amount=2**70)),
        (list[CheckedPrice], [CheckedPrice(cents=200, scaled=2, site="https://example.org/")]),
        (CheckedWhole, CheckedWhole(cents=200)),
    ],
)
def test_stored_value_is_restored(declared, value):
    for copy in copies(declared, value):
        assert copy == value
        assert getattr(copy, "model_fields_set", None) == getattr(value, "model_fields_set", None)


@pytest.mark.parametrize(
    ("declared", "value"),
    [
        (datetime.datetime, AT),
        (list[datetime.datetime | None], [AT, None]),
        (Visit, Visit(AT)),
        (dict[datetime.datetime, str], {AT: "a"}),
        (Event, Event(at=AT, others={"a": AT})),
        (StrictEvent, StrictEvent(at=AT)),
    ],
)
def test_stored_datetime_keeps_its_utc_offset(declared, value):
    dump = pydantic.TypeAdapter(declared).dump_json
    assert [*map(dump, copies(declared, value))] == [dump(value)] * 2


def test_datetime_that_could_be_read_as_text_is_stored_as_a_timestamp():
    class Note(BaseModel):
        at: str | datetime.datetime

    assert copies(Note, Note(at=AT)) == (Note(at=AT),) * 2


def test_value_outside_a_model_is_stored_as_in_release_0_3():
    plan, released = plan_of(Line, stored=True), msgspec.msgpack.encode({"cents": 20000.0})
    assert plan.encode(Line(20000.0)) == released
    assert plan.decode_stored(released) == Line(20000)


def test_a_value_that_was_encoded_without_its_serializer_is_still_decoded():
    def parse(value):
        return datetime.datetime.strptime(value, "%d/%m/%Y").date() if isinstance(value, str) else value

    declared = Annotated[
        datetime.date, pydantic.BeforeValidator(parse), pydantic.PlainSerializer("{:%d/%m/%Y}".format)
    ]
    days = [plan_of(declared).decode(encode_value(text)) for text in ("2026-01-02", "02/01/2026")]
    assert days == [datetime.date(2026, 1, 2)] * 2


class Cached(pydantic.BaseModel):
    cents: Annotated[float, pydantic.PlainSerializer(lambda cents: cents / 100)]
    _seen: dict = pydantic.PrivateAttr(default_factory=dict)


@pytest.mark.parametrize(
    ("declared", "value"),
    [
        (Cached, Cached(cents=20_000)),
        (list[pydantic.AwareDatetime], [datetime.datetime.fromisoformat("2020-01-01T00:30:00+02:00")]),
        (
            Annotated[
                pydantic.SecretStr,
                pydantic.PlainSerializer(pydantic.SecretStr.get_secret_value, when_used="json"),
            ],
            pydantic.SecretStr("token"),
        ),
    ],
)
def test_a_copy_is_written_as_the_same_json(declared, value):
    plan, write = plan_of(declared, stored=True), json_encoder(declared)
    assert write(plan.decode(plan.encode(value))) == write(value)


def test_a_validator_may_reverse_a_serializer_with_a_rounding_error():
    assert copies(Annotated[Cents, BeforeValidator(lambda euros: euros * 100)], 7.0) == pytest.approx((7, 7))


async def test_a_secret_whose_mask_is_invalid_can_be_replayed():
    class Key(BaseModel):
        secret: SecretStr = pydantic.Field(min_length=12)

    service, received = service_for(Key)
    http = Http()
    async with (
        rpcfw.serve(service(), protocols=[http], middleware=[one_tenant_cache()]),
        httpx.AsyncClient(base_url=http.endpoints[0], headers={"Idempotency-Key": "k"}, verify=False) as web,
    ):
        for _ in range(2):
            reply = await web.post("/Echo/echo", json={"value": {"secret": "x" * 12}})
            assert reply.json() == {"secret": "**********"}
    assert len(received) == 1


class Profile(Price):
    email: str
    _is_hidden: bool = False

    @pydantic.field_serializer("email")
    def hide(self, email):
        return "***" if self._is_hidden else email


def test_a_copy_keeps_the_output_of_a_serializer_that_reads_private_state():
    profile = Profile(cents=20000, email="ada@example.org")
    profile._is_hidden = True
    assert [copy.model_dump() for copy in copies(Profile, profile)] == [{"cents": 200, "email": "***"}] * 2


def test_a_secret_that_is_stored_with_its_value_skips_a_masking_serializer():
    class Card(BaseModel):
        number: Annotated[SecretStr, PlainSerializer(lambda number: "****")]

    plan = plan_of(Card, reveal=True, stored=True)
    assert plan.decode_stored(plan.encode(Card(number="4111"))) == Card(number="4111")


@pytest.mark.slow
async def test_a_replayed_result_may_exceed_the_limits_for_received_messages():
    class Table(BaseModel):
        cells: list[int] = pydantic.Field(default_factory=lambda: [0] * 600_000)

    service, _ = service_for(Table)
    http = Http()
    async with (
        rpcfw.serve(service(), protocols=[http], middleware=[one_tenant_cache()]),
        httpx.AsyncClient(
            base_url=http.endpoints[0], headers={"Idempotency-Key": "k"}, timeout=60, verify=False
        ) as web,
    ):
        replies = [await web.post("/Echo/echo", json={"value": {}}) for _ in range(2)]
    assert [reply.status_code for reply in replies] == [200, 200]


class ApiKey(BaseModel):
    key: SecretStr
    settings: dict[str, Any] = {}

    @pydantic.computed_field
    def end(self) -> str:
        return self.key.get_secret_value()[-2:]


class Shares(BaseModel, extra="allow"):
    __pydantic_extra__: dict[str, Cents]


class Series(BaseModel, arbitrary_types_allowed=True):
    values: list[Cents]
    curve: NDArray[np.float64]

    @pydantic.model_validator(mode="after")
    def check(self):
        return self


def hooked():
    return ApiKey(key="abcd"), Shares(tea=200), Series(values=[200, float("nan")], curve=np.ones(2))


@pytest.mark.parametrize("value", hooked(), ids=lambda value: type(value).__name__)
def test_a_stored_result_is_written_like_the_original(value):
    copy = plan_of(type(value), stored=True).decode_stored(encode_copy(type(value), value))
    assert json_encoder(type(value))(copy) == json_encoder(type(value))(value)


class Pin(pydantic.Secret[str]):
    def _display(self):
        return "hidden"


@pytest.mark.parametrize("cls", [SecretStr, Pin])
def test_a_stored_result_never_reveals_a_secret_in_any(cls):
    with pytest.raises(ValueError, match="declare that field as a secret"):
        encode_copy(ApiKey, ApiKey(key="abcd", settings={"token": cls("hunter2")}))


def test_an_unrelated_serializer_does_not_unmask_a_stored_result():
    class Account(Price, extra="allow"):
        password: SecretStr

    assert b"hunter2" not in encode_copy(
        Account, Account(cents=1, password="hunter2", key=SecretStr("hunter2"))
    )


def test_a_serializer_that_keeps_a_type_in_any_is_applied_to_a_stored_copy():
    untag = BeforeValidator(lambda data: Decimal(data[0]) if type(data) is list else data)

    class State(BaseModel):
        value: Annotated[Any, untag, PlainSerializer(lambda value: [str(value)])]

    plan = plan_of(State, stored=True)
    assert plan.decode(plan.encode(State(value=Decimal("1.50")))).value == Decimal("1.50")


def test_a_stored_result_never_applies_a_serializer_in_json_text_twice():
    with pytest.raises(ValueError, match="remove Json or the serializer"):
        encode_copy(pydantic.Json[Price], Price(cents=200))


def test_a_computed_field_that_varies_does_not_unmask_a_stored_result():
    class Session(BaseModel):
        password: SecretStr

        @pydantic.computed_field
        def nonce(self) -> uuid.UUID:
            return uuid.uuid4()

    assert b"hunter2" not in encode_copy(Session, Session(password="hunter2"))


@rpcfw.service
class Both:
    def local(self) -> tuple[ApiKey, Shares, Series]:
        return hooked()

    @rpcfw.in_process
    def pooled(self) -> tuple[ApiKey, Shares, Series]:
        return hooked()


@pytest.mark.slow
async def test_in_process_returns_the_same_json_as_a_thread():
    async with (
        rpcfw.serve(Both(), protocols=[http := Http()]),
        httpx.AsyncClient(base_url=http.endpoints[0], timeout=120, verify=False) as web,
    ):
        local, pooled = [await web.post(f"/Both/{name}") for name in ("local", "pooled")]
    assert pooled.text == local.raise_for_status().text


def test_storing_a_recursive_model_runs_each_serializer_once():
    written = []

    class Comment(BaseModel):
        tags: Annotated[Words, PlainSerializer(lambda tags: written.append(1) or ",".join(tags))]
        replies: list["Comment"] = []

    root = Comment(tags="a,b")
    for _ in range(9):
        root = Comment(tags="a,b", replies=[root])
    plan = plan_of(Comment, stored=True)
    assert plan.decode(plan.encode(root)) == root
    assert len(written) == 10


class Payment(BaseModel):
    number: SecretStr
    end: str = ""

    def model_post_init(self, context):
        self.end = self.number.get_secret_value()[-2:]


class RatedKey(ApiKey):
    rate: float = 1


class Upgraded(BaseModel):
    price: Price

    @pydantic.model_validator(mode="before")
    @classmethod
    def upgrade(cls, data):
        return data


class Prefixed(BaseModel):
    labels: Annotated[dict[str, Any], PlainSerializer(lambda labels: {f"x-{k}": labels[k] for k in labels})]


class Article(BaseModel):
    euros: Annotated[int, PlainSerializer(lambda cents: cents // 100)]
    tags: Annotated[list[str], BeforeValidator(lambda text: text.split(","))]

    @pydantic.field_serializer("tags")
    def join(self, tags):
        return ",".join(tags)


class Upper(BaseModel):
    text: Annotated[str, PlainSerializer(str.upper)]


class Quota(BaseModel):
    limit: int | None = pydantic.Field(100, exclude_if=lambda limit: limit is None)


class Strength(BaseModel):
    password: SecretStr

    @pydantic.computed_field
    def problems(self) -> list[str]:
        return [] if self.password.get_secret_value().isalnum() else ["punctuation"]


COPIES = {
    "a mask adds a value": (Strength, Strength(password="abc")),
    "excluded": (Quota, Quota(limit=None)),
    "serializer reads a secret": (
        Annotated[SecretStr, PlainSerializer(lambda key: key.get_secret_value()[-2:])],
        SecretStr("abcd"),
    ),
    "validator reads a secret": (Payment, Payment(number="1234")),
    "int for a float beside a secret": (RatedKey, RatedKey(key="abcd").model_copy(update={"rate": 2})),
    "int for a float beside JSON text": (tuple[pydantic.Json[Upper], float], (Upper(text="a"), 1)),
    "under a before validator": (Upgraded, Upgraded(price=Price(cents=200))),
    "in a list in a union": (list[Price] | str, [Price(cents=200)]),
    "serializer of Any": (Prefixed, Prefixed(labels={"id": uuid.UUID(int=1)})),
    "beside a necessary serializer": (Article, Article(euros=20_000, tags="a,b")),
}


@pytest.mark.parametrize("name", COPIES)
def test_a_copy_has_the_json_of_the_original(name):
    declared, value = COPIES[name]
    copy, write = plan_of(declared).decode_stored(encode_copy(declared, value)), json_encoder(declared)
    assert msgspec.json.decode(write(copy)) == msgspec.json.decode(write(value))


def test_a_field_that_varies_does_not_hide_one_that_reads_a_secret():
    class Session(ApiKey):
        @pydantic.computed_field
        def nonce(self) -> uuid.UUID:
            return uuid.uuid4()

    assert plan_of(Session).decode(encode_copy(Session, Session(key="abcd"))).end == "cd"


def test_a_serializer_sees_the_methods_of_a_subclass_but_sends_none_of_its_fields():
    class User(BaseModel):
        email: str

        def is_private(self):
            return False

        @pydantic.field_serializer("email")
        def hide(self, email):
            return "hidden" if self.is_private() else email

    class Minor(User):
        age: int

        def is_private(self):
            return self.age < 18

    class Team(BaseModel):
        users: Annotated[list[User | int], AfterValidator(lambda users: users)]

    team = Team(users=[Minor(email="a@example.org", age=9)])
    for value in (team, plan_of(Team).decode(encode_copy(Team, team))):
        assert json_encoder(Team)(value) == b'{"users":[{"email":"hidden"}]}'
    for users in (
        list[pydantic.SerializeAsAny[User]],
        Annotated[list[User], PlainSerializer(lambda each: each[:])],
    ):
        group = pydantic.create_model("Group", users=users)
        assert b"age" not in json_encoder(group)(group(users=team.users)) + json_encoder(users)(team.users)


def test_a_copied_error_is_not_computed_from_a_mask():
    class Expired(rpcfw.ServiceError):
        key: ApiKey

    codec = ErrorCodec(Expired, stored=True)
    assert codec.decode(codec.encode(Expired(ApiKey(key="abcd")))).key.end == "cd"


def test_a_model_serializer_does_not_see_the_fields_of_a_subclass():
    class User(BaseModel):
        name: str

        @pydantic.model_serializer
        def write(self):
            return dict(self)

        def save(self): ...

    class UserRow(User):
        password_hash: str

        def save(self): ...

    assert json_encoder(User)(UserRow(name="a", password_hash="b")) == b'{"name":"a"}'
