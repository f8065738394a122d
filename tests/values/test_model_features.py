"""Untagged unions, Literals of enum members, pydantic dataclasses and tables work in the features around the codec."""

import contextlib
import enum
import json
import uuid
from decimal import Decimal
from typing import Annotated, Literal

import httpx
import msgspec
import pydantic
import pytest
import sqlmodel
from pydantic import BaseModel, Field, SecretStr
from pydantic.dataclasses import dataclass

import rpcfw
import rpcfw.raft
from rpcfw import transactions as tx
from rpcfw._core.idempotency_keys import KEY
from rpcfw._core.snapshot import ROW, snapshot
from rpcfw._core.stored_types import dropped_fields, layouts_of
from rpcfw.http import Http, Query, get, post
from rpcfw.middleware.idempotency.digest import digest_of
from rpcfw.raft.services import values as state
from rpcfw.raft.services.layout import description_of, union_names
from rpcfw.transactions.redis import _with_secrets
from tests.support.one_tenant import one_tenant_cache

ID = uuid.UUID(int=7)


class Kind(enum.StrEnum):
    CARD = "card"
    CASH = "cash"


class Level(enum.IntEnum):
    LOW = 1
    HIGH = 2


class Cat(BaseModel):
    name: str


class Dog(BaseModel):
    name: str


class Home(BaseModel):
    pet: Cat | Dog
    owner: str | uuid.UUID


@dataclass
class Order:
    item_count: Annotated[int, Field(alias="itemCount", gt=0)]
    tags: list[str] = Field(default_factory=list)


class Invoice(sqlmodel.SQLModel, table=True):
    __tablename__ = "model_features_invoice"
    id: int | None = sqlmodel.Field(default=None, primary_key=True)
    total: Decimal


@contextlib.asynccontextmanager
async def http_client(service, **options):
    async with (
        rpcfw.serve(service, listen="tcp://127.0.0.1:0", protocols=[Http()], **options) as server,
        httpx.AsyncClient(
            base_url=f"http://127.0.0.1:{server.endpoint.port}", trust_env=False, verify=False
        ) as client,
    ):
        yield client


def routes_for(declared):
    """Return a service that takes a type from each place of a request, and responds with the value's `repr`."""

    @rpcfw.service
    class Places:
        @get("/path/{value}")
        async def path(self, value: declared) -> str:
            return repr(value)

        @get("/query")
        async def query(self, value: declared) -> str:
            return repr(value)

        @post("/form", form=True)
        async def form(self, value: declared) -> str:
            return repr(value)

    return Places()


async def responses_to(declared, text):
    async with http_client(routes_for(declared)) as client:
        return [
            await client.get(f"/path/{text}"),
            await client.get("/query", params={"value": text}),
            await client.post("/form", data={"value": text}),
        ]


@pytest.mark.parametrize(
    ("declared", "text", "expected"),
    [
        (str | uuid.UUID, "tea", "tea"),
        (str | uuid.UUID, "12", "12"),
        (int | uuid.UUID, "12", 12),
        (int | uuid.UUID, str(ID), ID),
        (Decimal | uuid.UUID, str(ID), ID),
        (Literal[Kind.CARD], "card", Kind.CARD),
        (Literal[Level.HIGH], "2", Level.HIGH),
    ],
)
async def test_a_parameter_is_read_from_the_path_the_query_and_a_form(declared, text, expected):
    assert [each.json() for each in await responses_to(declared, text)] == [repr(expected)] * 3


@pytest.mark.parametrize(
    ("declared", "text"),
    [
        (int | uuid.UUID, "tea"),
        (Decimal | uuid.UUID, "tea"),
        (Literal[Kind.CARD], "cash"),
        (Literal[Level.HIGH], "1"),
    ],
)
async def test_text_that_matches_no_member_is_rejected(declared, text):
    assert [each.status_code for each in await responses_to(declared, text)] == [400] * 3


@rpcfw.service
class Orders:
    @post("/orders")
    async def place(self, order: Order) -> Order:
        assert type(order) is Order
        return order

    @get("/orders")
    async def search(self, order: Annotated[Order, Query()]) -> Order:
        return order


async def test_a_pydantic_dataclass_is_the_body_of_a_route():
    async with http_client(Orders()) as client:
        valid = await client.post("/orders", json={"itemCount": 2})
        invalid = await client.post("/orders", json={"itemCount": 0})
    assert valid.json() == {"itemCount": 2, "tags": []}
    assert invalid.status_code == 400


async def test_a_pydantic_dataclass_is_a_query_model():
    async with http_client(Orders()) as client:
        response = await client.get("/orders?itemCount=2&tags=a&tags=b")
    assert response.json() == {"itemCount": 2, "tags": ["a", "b"]}


def test_the_snapshot_of_a_pydantic_dataclass_is_independent_and_not_validated():
    order = Order(itemCount=1, tags=["a"])
    order.item_count = 0
    [copy] = snapshot([order], list[Order])
    order.tags.append("b")
    assert (type(copy), copy.item_count, copy.tags) == (Order, 0, ["a"])


def test_the_snapshot_of_a_table_shares_the_row():
    invoice, found = Invoice(total=Decimal("1.50")), []
    assert snapshot([invoice], list[Invoice], found)[0] is invoice
    assert found == [(invoice, ROW)]


@pytest.mark.parametrize(
    "value",
    [Home(pet=Dog(name="Rex"), owner=ID), Order(itemCount=2), Invoice(total=Decimal("1.50"))],
    ids=lambda value: type(value).__name__,
)
async def test_a_replayed_result_equals_the_first(value):
    received = []

    @rpcfw.service
    class Echo:
        async def echo(self, argument: type(value)) -> type(value):
            received.append(argument)
            return argument

    async with (
        rpcfw.serve(Echo(), listen="tcp://127.0.0.1:0", middleware=[one_tenant_cache()]) as server,
        rpcfw.connect(server.endpoint) as client,
    ):
        stub = rpcfw.with_options(client.stub(Echo), metadata={KEY: "one"})
        results = [await stub.echo(value), await stub.echo(value)]
    adapter = pydantic.TypeAdapter(type(value))
    assert len(received) == 1
    assert [adapter.dump_python(each) for each in results] == [adapter.dump_python(value)] * 2
    assert [type(getattr(each, "pet", None)) for each in results] == [type(getattr(value, "pet", None))] * 2


def test_a_digest_covers_the_fields_of_a_pydantic_dataclass():
    assert digest_of((Order(itemCount=1),)) == digest_of((Order(itemCount=1),))
    assert digest_of((Order(itemCount=1),)) != digest_of((Order(itemCount=2),))


def test_a_digest_ignores_a_new_field_of_a_pydantic_dataclass_that_has_its_default():
    @dataclass
    class Before:
        name: str

    @dataclass
    class After:
        name: str
        amount: int = Field(default=1, gt=0)
        tags: list[str] = Field(default_factory=list)

    assert digest_of((Before("tea"),)) == digest_of((After("tea"),))
    assert digest_of((Before("tea"),)) != digest_of((After("tea", amount=2),))


def test_the_digest_of_a_command_ignores_a_generated_field_of_a_pydantic_dataclass():
    @dataclass
    class Event:
        id: uuid.UUID = Field(default_factory=uuid.uuid4)

    assert digest_of((Event(),)) != digest_of((Event(),))
    assert digest_of((Event(),), generated=False) == digest_of((Event(),), generated=False)


def test_replicated_state_has_no_member_names_so_that_earlier_releases_can_read_it():
    encoded = state.encode("home", Home, Home(pet=Dog(name="Rex"), owner=ID))
    assert msgspec.msgpack.decode(encoded) == {"pet": {"name": "Rex"}, "owner": str(ID)}


def test_replicated_state_without_member_names_is_still_read():
    stored = msgspec.msgpack.encode({"pet": {"name": "Tom"}, "owner": "Ada"})
    assert state.decode("home", Home, stored) == Home(pet=Cat(name="Tom"), owner="Ada")


def test_replicas_do_not_compare_outcomes_whose_union_members_have_other_names():
    class Puppy(BaseModel):
        name: str

    assert description_of(Cat | Dog) == description_of(Cat | Puppy)
    assert union_names(Cat | Dog) != union_names(Cat | Puppy)
    assert union_names(Cat | None) == ""


def test_the_outbox_notices_a_new_field_in_the_member_of_an_untagged_union():
    body = msgspec.msgpack.encode({"pet": {"name": "Rex", "age": 3}, "owner": "Ada"})
    assert [key for _, key in dropped_fields(Home, body, [])] == ["age"]


def test_the_stored_layout_of_a_pydantic_dataclass_has_no_aliases():
    [layout] = layouts_of(Order)
    assert [*layout.defaults] == ["item_count", "tags"]


def test_a_redis_stream_receives_the_secret_in_an_aliased_field_of_a_pydantic_dataclass():
    @dataclass
    class Login:
        api_key: Annotated[SecretStr, Field(alias="apiKey")]

    body = _with_secrets(b'{"apiKey":"**********"}', tx.Topic("logins", Login), Login(apiKey="k"))
    assert json.loads(body) == {"apiKey": "k"}
