"""A row or model has the same JSON in an untyped part of a result as in a declared one."""

import contextlib
import dataclasses
import datetime
import json
from typing import Any
from unittest import mock

import httpx
import msgspec
import pydantic
import pytest
import sqlalchemy
import sqlmodel
from pydantic.alias_generators import to_camel

import rpcfw
from rpcfw._core.codec import json_encoder
from rpcfw._core.interface import spec_of
from rpcfw.http import Http
from rpcfw.middleware import IdempotencyCache, IdempotencyKeys, Outcome
from rpcfw.middleware.idempotency.store import MemoryIdempotencyStore
from tests.support.one_tenant import one_tenant_cache


class Tables(sqlmodel.SQLModel, registry=sqlalchemy.orm.registry()):
    model_config = pydantic.ConfigDict(alias_generator=to_camel, populate_by_name=True)


class Crew(Tables, table=True):
    id: int | None = sqlmodel.Field(default=None, primary_key=True)
    full_name: str


class Payment(pydantic.BaseModel, alias_generator=to_camel, populate_by_name=True):
    paid_at: datetime.datetime
    card: pydantic.SecretStr

    @pydantic.computed_field
    def year(self) -> int:
        return self.paid_at.year


class Envelope(pydantic.BaseModel):
    data: Any


class OpenEnvelope(pydantic.BaseModel, extra="allow"):
    pass


@dataclasses.dataclass(frozen=True)
class Box:
    data: Any


PAYMENT = Payment(paid_at="2025-01-01T12:00:00+02:00", card="4242")
PLACES = {
    "dict": (dict[str, Any], dict),
    "bare dict": (dict, dict),
    "model": (Envelope, Envelope),
    "dict for a model": (Envelope, dict),
    "extra field": (OpenEnvelope, OpenEnvelope),
    "dataclass": (Box | None, Box),
    "undeclared model": (Any, Envelope),
}
everywhere = pytest.mark.parametrize(("declared", "wrap"), PLACES.values(), ids=PLACES)


@pytest.fixture
def session():
    engine = sqlmodel.create_engine("sqlite://")
    Tables.metadata.create_all(engine)
    with sqlmodel.Session(engine) as session:
        yield session
    engine.dispose()


def hold_result(handler):
    async def handle(call):
        results = [await handler(call)]
        return results[0]

    return handle


@contextlib.asynccontextmanager
async def poster(service, *middleware):
    http = Http()
    key = {"idempotency-key": "k"} if isinstance(middleware[-1], IdempotencyCache) else {}
    async with (
        rpcfw.serve(service, protocols=[http], middleware=middleware),
        httpx.AsyncClient(base_url=http.endpoints[0], trust_env=False, verify=False) as web,
    ):
        yield lambda **headers: web.post("/Shop/run", json={}, headers=key | headers)


@everywhere
@pytest.mark.parametrize("count", [1, 20])
def test_expired_rows_keep_their_columns(session, declared, wrap, count):
    rows = [Crew(full_name="red") for _ in range(count)]
    session.add_all(rows)
    session.commit()
    expected = [{"id": number + 1, "fullName": "red"} for number in range(count)]
    assert json.loads(json_encoder(declared)(wrap(data=rows))) == {"data": expected}


def test_a_row_that_cannot_be_loaded_is_an_error(session):
    session.add(row := Crew(full_name="red"))
    session.commit()
    session.close()
    with pytest.raises(sqlalchemy.orm.exc.DetachedInstanceError):
        json_encoder(dict[str, Any])({"data": row})


def test_a_column_that_the_query_left_out_is_not_loaded(session):
    session.exec(sqlalchemy.insert(Crew).values(full_name="red"))
    row = session.exec(sqlmodel.select(Crew).options(sqlalchemy.orm.load_only(Crew.id))).one()
    assert json_encoder(dict[str, Any])({"data": row}) == b'{"data":{"id":1}}'


def test_each_item_of_a_long_list_is_written_as_its_own_class():
    items = [Envelope(data=1)] * 20 + [OpenEnvelope(more=2), None]
    assert json.loads(json_encoder(Any)(items)) == [{"data": 1}] * 20 + [{"more": 2}, None]


@pytest.mark.sampled
@everywhere
@pytest.mark.parametrize("middleware", [[], [hold_result]], ids=["direct", "middleware"])
async def test_a_replay_has_the_json_of_the_first_response(declared, wrap, middleware):
    @rpcfw.service
    class Shop:
        async def run(self) -> declared:
            return wrap(data=[PAYMENT])

    async with poster(Shop(), *middleware, one_tenant_cache()) as post:
        first, replay = await post(), await post()
        binary = await post(accept="application/msgpack")
    assert first.json() == replay.json() == {"data": [json.loads(json_encoder(Payment)(PAYMENT))]}
    assert "paid_at" in msgspec.msgpack.decode(binary.content)["data"][0]


@everywhere
@pytest.mark.parametrize("is_cached", [False, True])
async def test_a_row_keeps_its_json_behind_middleware_after_a_commit(session, declared, wrap, is_cached):
    async def transaction():
        yield
        session.commit()
        session.close()

    @rpcfw.service
    class Shop:
        async def run(self, _: None = rpcfw.Depends(transaction)) -> declared:
            session.add(row := Crew(full_name="red"))
            session.flush()
            return wrap(data=row)

    caches = [IdempotencyCache(store=MemoryIdempotencyStore(), scope=lambda call: "")] if is_cached else []
    async with poster(Shop(), hold_result, *caches) as post:
        for _ in range(1 + is_cached):
            assert (await post()).json() == {"data": {"id": 1, "fullName": "red"}}


def test_a_redis_record_keeps_both_copies():
    @rpcfw.service
    class Shop:
        async def run(self) -> Any: ...

    (method,) = spec_of(Shop).methods.values()
    outcome = Outcome(b"\x01", result_for_json=b"\x02")
    assert Outcome.decode(method, outcome.encode(method)) == outcome


def test_a_serializer_can_break_a_cycle():
    class Loop(Envelope):
        @pydantic.field_serializer("data")
        def hide(self, data) -> str:
            return "itself"

    loop = Loop(data=None)
    loop.data = loop
    assert json_encoder(Any)(loop) == b'{"data":"itself"}'


@everywhere
async def test_a_replay_of_a_binary_response_has_the_same_json_as_a_new_one(declared, wrap):
    runs = []

    @rpcfw.service
    class Shop:
        async def run(self) -> declared:
            runs.append(1)
            return wrap(data=[PAYMENT])

    async with poster(Shop(), one_tenant_cache()) as post:
        await post(accept="application/msgpack")
        replay = await post()
    assert (replay.json(), runs) == ({"data": [json.loads(json_encoder(Payment)(PAYMENT))]}, [1])


@pytest.mark.parametrize("key", [None, "k"])
async def test_a_native_server_only_copies_a_result_for_json_if_its_key_is_chosen(key):
    @rpcfw.service
    class Shop:
        async def run(self) -> Any:
            return PAYMENT

    with mock.patch("rpcfw.middleware.idempotency.cache.encode_copy_for_json", return_value=b"") as encode:
        async with (
            rpcfw.serve(Shop(), middleware=[one_tenant_cache()]) as server,
            rpcfw.connect(server.endpoint, middleware=[IdempotencyKeys()]) as client,
        ):
            await client.stub(Shop).with_options(metadata={":key": key}).run()
    assert encode.called == (key is not None)
