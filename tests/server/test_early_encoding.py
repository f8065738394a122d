"""A result is encoded once, in the method's thread, and is only copied for code that can read it."""

import asyncio
import dataclasses
import decimal
import threading
from collections.abc import AsyncIterator, Iterator
from typing import Annotated, Literal

import httpx
import pydantic
import pytest
import sqlalchemy
import sqlmodel
from sqlalchemy import orm

import rpcfw
from rpcfw._core import results
from rpcfw.grpc import Grpc
from rpcfw.http import Http
from rpcfw.middleware import IdempotencyCache, MemoryIdempotencyStore, around, only_for
from rpcfw.testing.memory import in_memory
from tests.server.test_results import Base, Order, Row, View, call, service_of
from tests.support.one_tenant import one_tenant_cache

SCHEMES = ["tcp", "http", "grpc"]


def holding(handler):
    async def handle(call):
        result = await handler(call)
        await asyncio.sleep(0)
        return result

    return handle


def delaying(handler):
    async def handle(call):
        try:
            return await handler(call)
        finally:
            await asyncio.sleep(0)

    return handle


async def nothing(call: rpcfw.Call):
    yield


async def items_of(service, scheme, middleware=()):
    """Return the items of `Shop.run` as dicts, followed by the code of the error if there is one."""
    async with rpcfw.serve(service, protocols=[Http(), Grpc()], middleware=middleware) as server:
        url = f"{scheme}://127.0.0.1:{server.endpoint.port}"
        if scheme == "http":
            async with httpx.AsyncClient(trust_env=False, verify=False) as web:
                lines = (await web.post(f"{url}/Shop/run", json={})).text.splitlines()
            records = [pydantic.TypeAdapter(dict).validate_json(line) for line in lines]
            return [each["result"] if "result" in each else each["error"]["code"] for each in records]
        items = []
        async with rpcfw.connect(url) as client:
            try:
                async for item in client.stub(type(service)).run():
                    items.append(vars(item))  # noqa: PERF401  # an error may follow
            except rpcfw.RpcError as error:
                items.append(error.code.name)
        return items


@pytest.fixture
def copies(monkeypatch):
    """The values of type `Order` that the server has copied."""
    copied, snapshot = [], results.snapshot

    def record(value, *arguments):
        if isinstance(value, Order):
            copied.append(value)
        return snapshot(value, *arguments)

    monkeypatch.setattr(results, "snapshot", record)
    return copied


@rpcfw.service
class Other:
    async def ping(self) -> None: ...


@pytest.mark.parametrize("scheme", SCHEMES)
@pytest.mark.parametrize(
    ("middleware", "count"),
    [([], 0), ([around(nothing)], 0), ([delaying], 0), ([only_for(Other, holding)], 0), ([holding], 1)],
    ids=["dependency", "around", "delaying", "other service", "holding"],
)
async def test_a_result_is_only_copied_for_code_that_can_read_it(scheme, middleware, count, copies):
    assert (await call(service_of(Order, lambda _: Order(1), nothing), scheme, middleware))["id"] == 1
    assert len(copies) == count


@pytest.mark.parametrize("is_sync", [False, True])
async def test_a_stream_that_middleware_returns_as_it_is_needs_no_copies(is_sync, copies):
    async def run(self) -> AsyncIterator[Order]:
        yield Order(1)

    @rpcfw.in_thread
    def run_sync(self) -> Iterator[Order]:
        yield Order(1)

    service = rpcfw.service("Shop")(type("Shop", (), {"run": run_sync if is_sync else run}))()
    assert await items_of(service, "tcp", [holding]) == [{"id": 1, "note": ""}]
    assert len(copies) == is_sync  # a thread copies an item, because other threads may resize it


def recording(threads):
    class Price(pydantic.BaseModel):
        cents: int

        @pydantic.field_serializer("cents")
        def write(self, value) -> int:
            threads.append(threading.current_thread())
            return value

    return Price


@pytest.mark.parametrize("scheme", SCHEMES)
@pytest.mark.parametrize("provider", [lambda: None, nothing], ids=["plain", "exit code"])
@pytest.mark.parametrize("middleware", [[], [around(nothing), delaying]], ids=["alone", "middleware"])
async def test_a_sync_method_encodes_its_result_once_in_its_own_thread(scheme, provider, middleware):
    threads, own = [], []
    price = recording(threads)

    @rpcfw.service("Shop")
    class Shop:
        def run(self, _=rpcfw.Depends(provider)) -> price:
            own.append(threading.current_thread())
            return price(cents=5)

    assert await call(Shop(), scheme, middleware) == {"cents": 5}
    assert threads == own


@pytest.mark.parametrize("scheme", SCHEMES)
async def test_a_sync_generator_encodes_its_items_once_in_its_own_thread(scheme):
    threads, own = [], []
    price = recording(threads)

    @rpcfw.service("Shop")
    class Shop:
        @rpcfw.in_thread
        def run(self) -> Iterator[price]:
            for cents in (1, 2):
                own.append(threading.current_thread())
                yield price(cents=cents)

    assert await items_of(Shop(), scheme) == [{"cents": 1}, {"cents": 2}]
    assert threads == own


@pytest.mark.parametrize("scheme", SCHEMES)
async def test_a_repeated_call_of_the_handler_sends_the_latest_values(scheme):
    order = Order(0)

    def count(_):
        order.id += 1
        return order

    def twice(handler):
        async def handle(call):
            await handler(call)
            return await handler(call)

        return handle

    assert (await call(service_of(Order, count, nothing), scheme, [twice]))["id"] == 2


@dataclasses.dataclass
class Stock:
    count: Annotated[int, pydantic.Field(ge=0)]


@dataclasses.dataclass
class Page:
    orders: list[Order]


@pytest.mark.parametrize("scheme", SCHEMES)
@pytest.mark.parametrize(
    ("declared", "result"),
    [(Order, Order(1, None)), (Stock, Stock(-1)), (Page, {"orders": [Order(1, None)]})],
    ids=["none", "constraint", "inside a dict"],
)
async def test_an_invalid_result_fails_before_the_commit_on_every_protocol(scheme, declared, result):
    commits = []

    async def commit():
        yield
        commits.append(1)

    try:
        code = (await call(service_of(declared, lambda _: result, commit), scheme)).get("code")
    except rpcfw.RpcError as error:
        code = error.code.name
    assert (code, commits) == ("INTERNAL", [])


@pytest.mark.parametrize("scheme", SCHEMES)
@pytest.mark.parametrize("is_sync", [False, True])
async def test_an_invalid_item_fails_before_the_commit_on_every_protocol(scheme, is_sync):
    commits = []

    async def commit():
        yield
        commits.append(1)

    async def run(self, _=rpcfw.Depends(commit)) -> AsyncIterator[Stock]:
        yield Stock(1)
        yield Stock(-1)

    @rpcfw.in_thread
    def run_sync(self, _=rpcfw.Depends(commit)) -> Iterator[Stock]:
        yield from (Stock(1), Stock(-1))

    service = rpcfw.service("Shop")(type("Shop", (), {"run": run_sync if is_sync else run}))()
    assert (await items_of(service, scheme), commits) == ([{"count": 1}, "INTERNAL"], [])


@dataclasses.dataclass
class Measurement:
    weight: float
    count: int = 0


@pytest.mark.parametrize("count", [1, 2**70])
async def test_a_value_that_json_converts_is_still_committed(count):
    service = service_of(Measurement, lambda _: Measurement(decimal.Decimal("1.5"), count), nothing)
    assert await call(service, "http") == {"weight": 1.5, "count": count}


@pytest.mark.parametrize("scheme", SCHEMES)
@pytest.mark.parametrize(
    "middleware",
    [
        lambda: [holding],
        lambda: [holding, IdempotencyCache(store=MemoryIdempotencyStore(), scope=lambda call: 1)],
    ],
    ids=["alone", "with a cache"],
)
async def test_middleware_receives_the_values_of_a_row_that_the_commit_has_expired(scheme, middleware):
    engine = sqlalchemy.create_engine("sqlite://")
    Base.metadata.create_all(engine)

    async def session():
        with orm.sessionmaker(engine).begin() as opened:
            yield opened
        engine.dispose()

    def add(opened):
        opened.add(row := Row())
        opened.flush()
        return row

    assert (await call(service_of(View, add, session), scheme, middleware()))["id"] == 1


@pytest.mark.parametrize("accept", ["text/event-stream", "application/x-ndjson"])
@pytest.mark.parametrize("declares", ["guard", "dependency"])
async def test_head_has_the_status_of_get(accept, declares):
    async def check(name: str) -> None:
        if name != "ada":
            raise rpcfw.RpcError(rpcfw.Code.PERMISSION_DENIED, "no")

    guard = rpcfw.guard(check) if declares == "guard" else lambda method: method
    provider = check if declares == "dependency" else lambda: None

    @rpcfw.service
    class Feed:
        @rpcfw.http.get("/feeds/{name}")
        @guard
        async def read(self, name: str, _=rpcfw.Depends(provider)) -> AsyncIterator[int]:
            if accept == "text/event-stream":
                await asyncio.Event().wait()
            yield 1

    async with (
        rpcfw.serve(Feed(), protocols=[http := Http()]),
        httpx.AsyncClient(
            base_url=http.endpoints[0], trust_env=False, headers={"accept": accept}, verify=False
        ) as web,
    ):
        assert [(await web.head(f"/feeds/{name}")).status_code for name in ("ada", "eve")] == [200, 403]


class Hero(sqlmodel.SQLModel, table=True):
    __tablename__ = "early_heroes"
    id: int | None = sqlmodel.Field(default=None, primary_key=True)
    name: str


def hero_service(declared, wrap, *, flushes):
    engine = sqlalchemy.create_engine("sqlite://")
    Hero.__table__.create(engine)

    async def session():
        with sqlmodel.Session(engine) as opened, opened.begin():
            yield opened
        engine.dispose()

    def add(opened):
        opened.add(hero := Hero(name="Ada"))
        if flushes:
            opened.flush()
        return wrap(hero)

    return service_of(declared, add, session)


async def test_middleware_receives_the_values_of_an_expired_table_row():
    values = {"id": 1, "name": "Ada"}
    assert await call(hero_service(Hero, lambda hero: hero, flushes=True), "http", [holding]) == values
    in_dict = hero_service(dict, lambda hero: {"hero": hero}, flushes=True)
    assert await call(in_dict, "http", [holding]) == {"hero": values}


async def test_an_unflushed_table_row_is_read_before_the_commit_expires_it():
    assert await call(hero_service(Hero, lambda hero: hero, flushes=False), "http") == {
        "id": 1,
        "name": "Ada",
    }


async def test_a_table_row_that_cannot_be_read_fails_its_call(caplog):
    def unreadable(hero):
        session = orm.object_session(hero)
        session.expire(hero)
        session.expunge(hero)
        return hero

    reply = await call(hero_service(Hero, unreadable, flushes=True), "http")
    assert reply["code"] == "INTERNAL"
    assert "is not bound to a Session" in caplog.text


async def test_a_result_of_a_thread_that_is_too_large_for_one_client_is_still_stored():
    @rpcfw.service
    class Files:
        def read(self) -> list[bytes]:
            return [bytes(200_000)]

    async def read(server, **limits):
        options = rpcfw.ConnectionOptions(settings=rpcfw.ConnectionLimits(**limits))
        async with rpcfw.connect(server.endpoint, options=options) as client:
            return await client.stub(Files).with_options(metadata={":key": "one"}).read()

    async with rpcfw.serve(Files(), middleware=[one_tenant_cache()]) as server:
        with pytest.raises(rpcfw.RpcError, match="exceeds the client's limit"):
            await read(server, max_message_bytes=100_000)
        assert await read(server) == [bytes(200_000)]


async def test_the_retry_of_an_unflushed_row_has_the_id_from_an_outer_commit(caplog):
    engine = sqlalchemy.create_engine("sqlite://")
    Base.metadata.create_all(engine)
    session = orm.Session(engine, expire_on_commit=False)

    @around
    async def commit(call):
        yield
        session.commit()

    service = service_of(View, lambda _: session.add(row := Row()) or row, lambda: None)
    with session:
        async with in_memory(service, middleware=[commit, one_tenant_cache()]) as client:
            stub = client.stub(type(service)).with_options(metadata={":key": "one"})
            assert [(await stub.run()).id for _ in range(2)] == [1, 1]
    engine.dispose()


class Completion(pydantic.BaseModel):
    tier: Literal["auto", "flex"]


@pytest.mark.parametrize(("tier", "code"), [("on_demand", None), (7, "INTERNAL")])
async def test_json_sends_a_new_value_of_a_literal_as_the_sdks_of_vendors_return_it(tier, code):
    service = service_of(Completion, lambda _: Completion.model_construct(tier=tier), nothing)
    assert (await call(service, "http")).get("code") == code
    with pytest.raises(rpcfw.RpcError, match="the result does not match"):  # a native client would reject it
        await call(service)


class Validated(pydantic.BaseModel):
    count: int = pydantic.Field(1, ge=0)
    size: Annotated[int, pydantic.Field(ge=0), pydantic.AfterValidator(int)] = 1
    note: str = ""

    @pydantic.field_validator("note", mode="before")
    @classmethod
    def _none_is_empty(cls, note):
        validations.append(note)
        return note or ""


validations = []


async def outcome_with_commit(declared, result, scheme):
    commits = []

    async def commit():
        yield
        commits.append(1)

    try:
        reply = await call(service_of(declared, lambda _: result, commit), scheme)
    except rpcfw.RpcError as error:
        reply = error.code.name
    return reply, commits


@pytest.mark.parametrize("scheme", ["tcp", "grpc"])
@pytest.mark.parametrize("fields", [{"count": -1}, {"count": None}, {"size": -1}])
async def test_a_validator_does_not_let_an_invalid_result_commit(scheme, fields):
    result = Validated().model_copy(update=fields)
    assert await outcome_with_commit(Validated, result, scheme) == ("INTERNAL", [])


@pytest.mark.parametrize("scheme", ["tcp", "grpc"])
async def test_a_valid_result_is_only_validated_by_the_client(scheme):
    result = Validated(note="a")
    validations.clear()
    assert await outcome_with_commit(Validated, result, scheme) == (vars(result), [1])
    assert validations == ["a"]


async def test_a_value_that_the_validator_corrects_is_committed():
    result = Validated().model_copy(update={"note": None})
    assert await outcome_with_commit(Validated, result, "tcp") == (vars(Validated()), [1])


async def test_json_commits_a_value_that_its_validator_has_moved_out_of_range():
    cents = Annotated[int, pydantic.Field(le=100), pydantic.AfterValidator(lambda euros: euros * 100)]
    price = pydantic.create_model("Price", cents=cents)
    assert await outcome_with_commit(price, price(cents=5), "http") == ({"cents": 500}, [1])
