"""A route that was ported from FastAPI behaves as before, however its requests arrive."""

import asyncio
import contextlib
import contextvars
import dataclasses
from collections.abc import AsyncIterator
from datetime import date, datetime, time, timedelta
from typing import Annotated, Any

import fastapi
import httpx
import jsonschema
import msgspec
import pytest
from pydantic import BaseModel, Field, computed_field, field_serializer
from sqlmodel import Field as Column
from sqlmodel import Session, SQLModel, create_engine
from starlette.routing import Route
from typing_extensions import TypedDict

import rpcfw
from rpcfw import http
from rpcfw._protocols.http.calls import HttpCall
from rpcfw.errors import InterfaceError
from rpcfw.grpc import Grpc
from rpcfw.middleware import IdempotencyCache, MemoryIdempotencyStore
from tests.protocols.http.conftest import IS_COMPILED
from tests.protocols.http.raw import CHUNKED, chunk, request, serving
from tests.support.virtual_time import virtual_time

WAYS = ["compiled", "python", "http2", "asgi"]


def client_of(app):
    return httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://localhost", trust_env=False)


@contextlib.asynccontextmanager
async def served(service, way, protocol=None, **options):
    protocol = protocol or http.Http()
    if way == "asgi":
        app = http.asgi(service, http=protocol, **options)
        async with app.lifespan(), client_of(app) as web:
            yield web
        return
    async with rpcfw.serve(service, protocols=[protocol, Grpc()], **options):
        transport = httpx.AsyncHTTPTransport(http1=way != "http2", http2=True, verify=False)
        headers = {"rpcfw-timeout": "100"} if way == "python" else {}  # the core declines this header
        async with httpx.AsyncClient(
            transport=transport, base_url=protocol.endpoints[0], headers=headers, trust_env=False, timeout=100
        ) as web:
            yield web


# Unset and null fields


class Label(BaseModel):
    name: str
    color: str | None = None
    rank: int = Field(0, serialization_alias="Rank")
    tags: list[str] = Field(default_factory=list)


class OwnedLabel(Label):
    owner: str


class Issue(BaseModel):
    due: date | None
    label: Label
    data: Any = None
    token: str = Field("hidden", exclude=True)

    @field_serializer("due")
    def as_text(self, due) -> str:
        return str(due)

    @computed_field
    def color(self) -> str | None:
        return self.label.color


@dataclasses.dataclass
class Page:
    labels: list[Label]
    cursor: str | None
    size: int = 10


class Summary(TypedDict):
    top: str | None
    count: int


class PortedRow(SQLModel, table=True):
    name: str = Column(primary_key=True)
    color: str | None = None


def loaded_row():
    engine = create_engine("sqlite://")
    PortedRow.__table__.create(engine)
    with Session(engine) as session:
        session.execute(PortedRow.__table__.insert(), {"name": "bug"})
        row = session.get(PortedRow, "bug")
    engine.dispose()
    return row


BUG = Label(name="bug", color=None)
RESULTS = {
    "model": (Label, BUG),
    "none": (Label | None, None),
    "union": (Label | Issue, BUG),
    "subclass": (list[Label], [OwnedLabel(name="bug", owner="ada", rank=0)]),
    "dicts": (list[Label], [{"name": "bug", "color": None, "owner": "ada"}] * 70),
    "row": (Label, loaded_row()),
    "table": (PortedRow, loaded_row()),
    "nested": (Issue, Issue(due=None, label=BUG, data={"kept": None})),
    "values": (dict[str, Label | None], {"a": BUG, "b": None}),
    "tuple": (tuple[Label, int | None], (BUG, None)),
    "dataclass": (Page, Page([BUG], None)),
    "typed dict": (list[Summary], [{"top": None, "count": 0}]),
}
UNTYPED_RESULTS = {
    "field": (Issue, Issue(due=None, label=BUG, data={"label": BUG})),
    "dict": (dict, {"kept": None, "items": [BUG, None], "page": Page([BUG], None)}),
    "any": (Any, [BUG]),
}


def get_session():
    yield


async def check_exclusion(declared, value, way, options, middleware=()):
    @rpcfw.service
    class Labels:
        @http.post("/short", **dict.fromkeys(options, True))
        @http.post("/full")
        async def read(self) -> declared:
            return value

        @http.post("/sync", **dict.fromkeys(options, True))
        def read_in_thread(self, session: Annotated[None, rpcfw.Depends(get_session)]) -> declared:
            return value

    original = fastapi.FastAPI()
    original.post("/full", response_model=declared)(lambda: value)
    renamed = {f"response_model_{name}": True for name in options}
    for path in ("/short", "/sync"):
        original.post(path, response_model=declared, **renamed)(lambda: value)
    async with served(Labels(), way, middleware=middleware) as web, client_of(original) as oracle:
        document = (await web.get("/openapi.json")).json()
        for path in ("/short", "/full", "/sync", "/short"):
            body = (await web.post(path, headers={"idempotency-key": path} if middleware else {})).json()
            assert body == (await oracle.post(path)).json()
            content = document["paths"][path]["post"]["responses"]["200"]["content"]
            schema = {**content["application/json"]["schema"], "components": document["components"]}
            jsonschema.Draft202012Validator(schema).validate(body)


@pytest.mark.sampled
@pytest.mark.parametrize("option", ["exclude_unset", "exclude_none"])
@pytest.mark.parametrize("kind", RESULTS)
async def test_a_result_and_its_replay_omit_the_same_fields_as_in_fastapi(kind, option):
    await check_exclusion(
        *RESULTS[kind],
        "asgi",
        [option],
        [IdempotencyCache(store=MemoryIdempotencyStore(), scope=lambda call: "all")],
    )


@pytest.mark.sampled
@pytest.mark.parametrize("option", ["exclude_unset", "exclude_none"])
@pytest.mark.parametrize("kind", UNTYPED_RESULTS)
async def test_a_model_in_an_untyped_value_omits_the_same_fields_as_in_fastapi(kind, option):
    await check_exclusion(*UNTYPED_RESULTS[kind], "asgi", [option])


@pytest.mark.parametrize("way", WAYS)
async def test_fields_are_omitted_however_the_request_arrives(way, parsed_in_python):
    await check_exclusion(*RESULTS["nested"], way, ["exclude_unset", "exclude_none"])
    if way == "compiled":
        assert ("POST /short" in parsed_in_python) != IS_COMPILED


async def test_a_committed_row_in_an_untyped_value_only_loses_its_null_fields():
    engine = create_engine("sqlite://")
    PortedRow.__table__.create(engine)

    @rpcfw.service
    class Rows:
        @http.post("/rows", exclude_none=True)
        async def add(self) -> dict:
            session.add(row := PortedRow(name="bug"))
            session.commit()
            return {"row": row}

    with Session(engine) as session:
        async with served(Rows(), "asgi") as web:
            response = await web.post("/rows")
    engine.dispose()
    assert response.json() == {"row": {"name": "bug"}}


class Point(msgspec.Struct, rename="upper"):
    x: int | None
    data: bytes = b"a"


@rpcfw.service
class Board:
    @http.get("/points", exclude_none=True)
    async def points(self) -> AsyncIterator[Point]:
        yield Point(None)

    @http.post("/page", exclude_none=True)
    async def echo(self, page: Page) -> Page:
        return page

    @http.get("/summary", exclude_unset=True)
    async def summary(self) -> Summary: ...


async def test_a_route_omits_the_fields_of_stream_items():
    async with served(Board(), "asgi") as web:
        assert (await web.get("/points")).json() == {"result": {"DATA": "YQ=="}}
        assert (await web.post("/Board/points")).json() == {"result": {"X": None, "DATA": "YQ=="}}


def test_the_document_still_requires_the_fields_that_are_always_present():
    schemas = http.openapi(Board)["components"]["schemas"]
    assert {name: each["required"] for name, each in schemas.items() if name != "RpcError"} == {
        "Label-Input": ["name"],
        "Label-Output": ["name", "Rank", "tags"],
        "Page-Input": ["labels", "cursor"],
        "Page-Output": ["labels", "size"],
        "Point": ["DATA"],
        "Summary": ["top", "count"],
    }


@pytest.mark.parametrize("options", [{"exclude_none": {"a"}}, {"exclude_unset": True, "media_type": "a/b"}])
def test_an_exclusion_that_cannot_apply_is_rejected(options):
    with pytest.raises(InterfaceError, match="exclude_"):
        http.get("/", **options)


# Dates

TEXTS = [
    *(
        "2024-01-02",
        "2024-01-02T00:00:00",
        "2024-01-02T00:00:00.000Z",
        "2024-01-02 03:04",
        "2024-01-02T03:04Z",
    ),
    *("2024-01-02T03:04:05+0530", "1704153600", "1704153600123", "03:04", "03:04Z", "P1W", "1 day, 03:04:05"),
    *("2024-02-30", "0000-01-01", "9" * 30, "today", ""),
]


def value_or_errors(response):
    if response.is_success:
        return response.json()
    return [(response.status_code, each["type"], each["loc"]) for each in response.json()["detail"]]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("declared", "way"),
    [
        *((datetime, way) for way in WAYS),
        *((each, "asgi") for each in (date, time, timedelta, date | None, list[date], date | datetime)),
    ],
    ids=str,
)
async def test_dates_in_a_query_are_read_as_in_fastapi(declared, way):
    class Filter(BaseModel):
        value: declared

    @rpcfw.service
    class Events:
        @http.get("/value")
        async def value(self, value: Annotated[declared, fastapi.Query()]) -> str:
            return str(value)

        @http.get("/field")
        async def field(self, where: Annotated[Filter, fastapi.Query()]) -> str:
            return str(where.value)

    original = fastapi.FastAPI()
    original.get("/value")(Events().value)
    original.get("/field")(Events().field)
    async with (
        served(Events(), way, http.Http(errors=http.fastapi_errors)) as web,
        client_of(original) as oracle,
    ):
        # In a model, midnight stays a datetime if the field allows both, which the HTTP reference documents.
        for path in ["/value"] if declared == date | datetime else ["/value", "/field"]:
            for text in TEXTS:
                ours, theirs = [await each.get(path, params={"value": text}) for each in (web, oracle)]
                assert value_or_errors(ours) == value_or_errors(theirs), (path, text)


# Disconnects


@rpcfw.service
class Orders:
    def __init__(self):
        self.started = asyncio.Event()
        self.paid = asyncio.Event()
        self.outcome = asyncio.Future()

    @http.post("/orders")
    async def place(self) -> str:
        self.started.set()
        try:
            await self.paid.wait()
        except asyncio.CancelledError:
            self.outcome.set_result("cancelled")
            raise
        self.outcome.set_result("finished")
        return "receipt" * 20_000

    @http.get("/orders")
    async def poll(self) -> None:
        await self.place()

    @http.delete("/orders")
    async def cancel(self) -> None:
        await self.place()

    @http.post("/form", form=True)
    async def submit(self, sku: str) -> None:
        await self.place()

    async def upload(self, data: AsyncIterator[bytes]) -> None:
        await self.place()

    async def watch(self) -> AsyncIterator[str]:
        yield await self.place()


@pytest.mark.parametrize(
    ("data", "outcome"),
    [
        (request("/orders"), "finished"),
        (request("/orders", chunk(b""), CHUNKED), "finished"),
        (request("/form", b"sku=tea", {"content-type": "application/x-www-form-urlencoded"}), "finished"),
        (request("/Orders/upload", b"data"), "finished"),
        (request("/Orders/upload", b"data")[:-1], "cancelled"),
        (request("/Orders/watch"), "cancelled"),
        (request("/orders", b"", {"rpcfw-timeout": "5"}), "cancelled"),
    ],
    ids=["compiled", "python", "form", "upload", "incomplete upload", "stream", "deadline"],
)
@virtual_time
async def test_a_complete_request_finishes_after_its_client_disconnects(data, outcome):
    async with serving(orders := Orders()) as site:
        connection = await site.send(data)
        await orders.started.wait()
        connection.close()
        await asyncio.sleep(10)
        # Graceful shutdown waits for the handler, although it has no connection.
        asyncio.get_running_loop().call_later(1, orders.paid.set)
    assert orders.outcome.result() == outcome


@pytest.mark.parametrize(
    ("options", "line", "cancels"),
    [
        ({}, "POST /orders", False),
        ({}, "DELETE /orders", False),
        ({}, "POST /Orders/place", False),
        ({}, "POST /Orders/poll", True),
        ({}, "GET /orders", True),
        ({}, "HEAD /orders", True),
        ({"cancel_on_disconnect": True}, "POST /orders", True),
        ({"cancel_on_disconnect": True}, "POST /Orders/place", True),
        ({"cancel_on_disconnect": False}, "POST /orders", False),
        ({"cancel_on_disconnect": False}, "GET /orders", False),
    ],
)
@pytest.mark.parametrize("way", ["compiled", "python", "http2"])
async def test_the_verb_and_the_option_decide_whether_a_closed_socket_cancels_the_handler(
    way, options, line, cancels, monkeypatch
):
    orders = Orders()
    on_disconnect = HttpCall.on_disconnect

    def pay_after_disconnect(call):
        on_disconnect(call)
        orders.paid.set()

    monkeypatch.setattr(HttpCall, "on_disconnect", pay_after_disconnect)
    async with served(orders, way, http.Http(**options)) as web:
        posting = asyncio.create_task(web.request(*line.split()))
        await orders.started.wait()
        posting.cancel()
        await asyncio.wait([posting])
        await web.aclose()
        assert await orders.outcome == ("cancelled" if cancels else "finished")


@pytest.mark.parametrize("framework", ["fastapi", "rpcfw"])
@pytest.mark.parametrize("is_gone_at_once", [False, True])
@virtual_time
async def test_asgi_middleware_surrounds_a_handler_whose_client_has_disconnected(framework, is_gone_at_once):
    orders = Orders()
    original = fastapi.FastAPI()
    original.post("/orders")(orders.place)
    ported = http.asgi(orders)
    received, sent = asyncio.Queue(), asyncio.Queue()
    if not is_gone_at_once:
        received.put_nowait({"type": "http.request"})
    received.put_nowait({"type": "http.disconnect"})
    scope = {"type": "http", "method": "POST", "path": "/orders", "query_string": b"", "headers": []}
    scope["http_version"] = "1.1"
    async with ported.lifespan():
        asyncio.get_running_loop().call_later(10, orders.paid.set)
        await (original if framework == "fastapi" else ported)(scope, received.get, sent.put)
        assert (orders.outcome.result(), sent.get_nowait()["status"]) == ("finished", 200)


# Lifespans


@rpcfw.service
class Status:
    @http.get("/status")
    async def read(self) -> str:
        return "ok"


async def get_status(app):
    async with client_of(app) as web:
        return (await web.get("/status")).json()


async def test_the_error_for_a_test_client_without_lifespan_events_shows_what_works():
    ported = http.asgi(Status(), lifespan=[contextlib.AsyncExitStack])
    async with ported.lifespan():
        assert await get_status(ported) == "ok"
    with pytest.raises(RuntimeError, match=r"async with rpc_app\.lifespan\(\)"):
        await get_status(ported)


async def test_the_error_for_a_parent_without_the_lifespan_shows_how_to_test():
    parent = fastapi.FastAPI()
    parent.mount("", http.asgi(Status(), lifespan=[contextlib.AsyncExitStack]))
    with pytest.raises(RuntimeError, match=r"async with rpc_app\.lifespan\(\)"):
        await get_status(parent)


# Parent applications


async def test_a_parent_applies_its_middleware_and_route_order_but_not_its_handlers_or_dependencies():
    tenant = contextvars.ContextVar("tenant")

    @rpcfw.service
    class Users:
        @http.get("/api/{name}")
        async def read(self, name: str) -> str:
            raise fastapi.HTTPException(409, tenant.get())

    async def set_tenant(request, call_next):
        tenant.set("acme")
        return await call_next(request)

    checks = []
    ported = http.asgi(Users(), http=http.Http(errors=http.fastapi_errors))
    parent = fastapi.FastAPI(dependencies=[fastapi.Depends(lambda: checks.append("checked"))])
    parent.middleware("http")(set_tenant)
    parent.exception_handler(409)(lambda request, error: fastapi.Response('"handled"'))
    parent.get("/api/early")(lambda: "early")
    parent.routes.append(Route("/api/{rest:path}", ported))
    parent.get("/api/too/late")(lambda: "late")
    async with ported.lifespan(), client_of(parent) as web:
        bodies = [(await web.get(path)).json() for path in ("/api/early", "/api/ada", "/api/too/late")]
    assert bodies == ["early", {"detail": "acme"}, {"detail": "Not Found"}]
    assert checks == ["checked"]
