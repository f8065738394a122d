"""The ASGI application: called directly, mounted in FastAPI, and under uvicorn."""

import asyncio
import contextlib
import socket
import warnings

import httpx
import pytest
import uvicorn
from fastapi import FastAPI
from prometheus_client import CollectorRegistry

import rpcfw
from rpcfw.telemetry import PrometheusMetrics
from tests.protocols.http.raw import CHUNKED, Connection, chunk, request
from tests.protocols.http.service import Service
from tests.support.harness import limits, until
from tests.support.virtual_time import now, virtual_time


async def statuses_of(app, target, receive, *more_headers):
    path, _, query = target.partition("?")
    headers, sent = [(b"content-type", b"application/json"), *more_headers], []
    scope = {
        "type": "http",
        "method": "POST",
        "path": path,
        "query_string": query.encode(),
        "headers": headers,
    }

    async def send(message):
        sent.append(message)

    async with app.lifespan(), asyncio.timeout(100):
        await app(scope, receive, send)
    return [message["status"] for message in sent if "status" in message]


@virtual_time
async def test_a_trickling_body_is_cut_off():
    async def receive():
        return await asyncio.sleep(1, {"type": "http.request", "body": b" ", "more_body": True})

    assert await statuses_of(rpcfw.http.asgi(Service(), limits=limits(stall_s=30)), "/T/add", receive) == [
        408
    ]
    assert 30 <= now() <= 31


@virtual_time
async def test_a_disconnect_after_a_large_upload_cancels_the_handler():
    messages, service = (
        [{"type": "http.disconnect"}, {"type": "http.request", "body": bytes(300_000)}],
        Service(),
    )
    app = rpcfw.http.asgi(service, http=rpcfw.http.Http(cancel_on_disconnect=True), limits=limits())
    assert await statuses_of(app, "/T/upload?waits=1", lambda: asyncio.sleep(1, messages.pop())) == [499]
    assert service.cancelled.is_set()


@pytest.mark.parametrize("target", ["/T/add", "/T/upload"])
@virtual_time
async def test_a_body_shorter_than_its_content_length_is_rejected(target):
    app, message = rpcfw.http.asgi(Service(), limits=limits()), {"type": "http.request", "body": b"{}"}
    assert await statuses_of(app, target, lambda: asyncio.sleep(1, message), (b"content-length", b"3")) == [
        400
    ]


def client_of(rpc, **options):
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", "Using `httpx`")  # Starlette prefers httpx2, and works with both
        from fastapi.testclient import TestClient

    app = FastAPI(**options)
    app.mount("/rpc", rpc)
    app.middleware("http")(lambda request, call_next: call_next(request))
    return TestClient(app)


@pytest.mark.slow_cases
@pytest.mark.filterwarnings("ignore:The `root_path` parameter")  # deprecated in FastAPI, but widely used
@pytest.mark.parametrize("root_path", ["", "/api"])
@pytest.mark.parametrize("has_lifespan", [False, True])
def test_services_can_be_mounted_in_fastapi(has_lifespan, root_path):
    registry = CollectorRegistry()
    rpc = rpcfw.http.asgi(Service(), observers=[PrometheusMetrics(registry)])
    client = client_of(rpc, root_path=root_path, lifespan=rpc.lifespan if has_lifespan else None)
    with client if has_lifespan else contextlib.nullcontext():
        assert [client.post("/rpc/T/add").json() for _ in range(2)] == [1, 2]
        assert client.get("/rpc/echo/a%2Fb").json() == "a/b"
        assert client.get("/rpc/numbers?count=2").text == '{"result":0}\n{"result":1}\n'
        assert client.post("/rpc/T/upload", content=bytes(1_000_000)).json() == 1_000_000
        assert client.get("/rpc/nowhere").json()["code"] == "UNIMPLEMENTED"
    samples = [sample for metric in registry.collect() for sample in metric.samples]
    counts = [each for each in samples if each.name == "rpc_server_call_duration_seconds_count"]
    assert sum(each.value for each in counts if each.labels["rpc_method"] == "T/add") == 2


def test_the_lifespan_of_the_services_must_be_started_by_the_parent():
    events = []

    @contextlib.asynccontextmanager
    async def lifespan():
        events.append("start")
        yield
        events.append("stop")

    rpc = rpcfw.http.asgi(Service(), lifespan=lifespan)
    with pytest.raises(RuntimeError, match=r"lifespan=rpc_app\.lifespan"):
        client_of(rpc).post("/rpc/T/add")
    with client_of(rpc, lifespan=rpc.lifespan) as client:
        assert (client.post("/rpc/T/add").json(), events) == (1, ["start"])
    assert events == ["start", "stop"]


@pytest.mark.parametrize("parser", ["h11", "httptools"])
async def test_services_run_under_uvicorn(parser, caplog):
    caplog.set_level("INFO", "rpcfw")
    service, listener = Service(), socket.create_server(("127.0.0.1", 0))
    config = uvicorn.Config(
        rpcfw.http.asgi(service, Pages(), http=rpcfw.http.Http(cancel_on_disconnect=True)),
        http=parser,
        ws="none",
        root_path="/api",
        lifespan="on",
        log_config=None,
    )
    server, address = uvicorn.Server(config), f"tcp://127.0.0.1:{listener.getsockname()[1]}"
    running = asyncio.create_task(server.serve([listener]))
    await until(lambda: server.started)
    first, second = await Connection.open(address), await Connection.open(address)
    try:
        assert (await first.ask("GET /pages/a%2Fb/title")).json() == "title a/b"
        assert (await first.ask("HEAD /echo/a")).headers["content-length"] == "3"
        assert (await first.ask("/T/upload", bytes(3_000_000))).json() == 3_000_000
        assert (await first.ask("GET /numbers?count=1&then=fail")).lines()[1]["error"]["code"] == "UNKNOWN"
        with pytest.raises(asyncio.IncompleteReadError):
            await first.ask("GET /download?chunks=1&fails=1")
        upgrade = {"connection": "Upgrade, HTTP2-Settings", "upgrade": "h2c"}
        for body, framing in ((b"abc", {}), (chunk(b"abc") + chunk(b""), CHUNKED)):
            with contextlib.closing(await Connection.open(address)) as third:
                response = await third.ask("/T/upload", body, upgrade | framing)
            if response.status == 200 or parser == "h11":
                assert response.json() == 3
            else:
                assert (response.status, "uvicorn --http h11" in caplog.text) == (400, True)
        second.write(request("/T/wait"))
        await service.started.wait()
        second.close()
        await asyncio.wait_for(service.cancelled.wait(), 20)
    finally:
        first.close()
        second.close()
        server.should_exit = True
        await running


@rpcfw.service
class Pages:
    @rpcfw.http.get("/admin")
    async def admin(self) -> str:
        return "admin"

    @rpcfw.http.get("/pages/{name}")
    async def page(self, name: str) -> str:
        return f"page {name}"

    @rpcfw.http.get("/pages/{name}/title")
    async def title(self, name: str) -> str:
        return f"title {name}"


@pytest.mark.slow_cases
@pytest.mark.parametrize(
    ("target", "rewritten", "result"),
    [
        ("/rpc%2Fother/admin", None, 404),
        ("/rpc%2fadmin", None, "admin"),
        ("/%72pc/%61dmin", None, "admin"),
        ("/rpc/pages/a%2Ftitle", None, 400),
        ("/rpc%2Fpages/a%2Fb/title", None, 400),
        ("/rpc%2Fpages/a%2Fb", None, "page a/b"),
        ("/rpc/pages/a%252Ftitle", None, "page a%2Ftitle"),
        ("/rpc/pages/%ff", None, 400),
        ("/v1/pages/a%2Fb", "/rpc/pages/a/b", "page a/b"),
        ("/v1/pages/a%2Ftitle/old", "/rpc/pages/a/title", 400),
        ("/v1/pages/a%2Fb/title", "/rpc/pages/a/b/title", 400),
        ("/rpc/rpc/admin", None, 404),
        ("/v1/rpc/admin", "/rpc/admin", "admin"),
        ("/rpc/admin", "/rpc/pages/é%41?", "page é%41?"),
        ("/rpc/pages/a%2Fb", "/rpc/nowhere", 404),
    ],
)
@pytest.mark.parametrize("style", ["fastapi", "hypercorn", "stripped", "stripped with root_path", "litestar"])
async def test_a_mounted_service_routes_by_the_path_that_its_parent_saw(target, rewritten, result, style):
    rpc, app = rpcfw.http.asgi(Pages()), FastAPI()
    app.mount("/rpc", rpc)

    async def parent(scope, receive, send):
        path = rewritten or scope["path"]
        changes = {
            "fastapi": {"path": path},
            "hypercorn": {"path": path, "root_path": "/rpc"},
            "stripped": {"path": path[4:]},
            "stripped with root_path": {"path": path[4:], "root_path": "/rpc"},
            "litestar": {"path": f"{path[5:]}/", "app": None, "route_handler": None},
        }
        await (app if style == "fastapi" else rpc)(scope | changes[style], receive, send)

    async with rpc.lifespan(), httpx.AsyncClient(transport=httpx.ASGITransport(parent)) as web:
        response = await web.get(f"http://localhost{target}")
    assert (response.json() if response.is_success else response.status_code) == result


@pytest.mark.parametrize("root", ["", "/api"])
async def test_an_application_without_a_parent_keeps_encoded_slashes_in_parameters(root):
    rpc = rpcfw.http.asgi(Pages())
    async with rpc.lifespan(), httpx.AsyncClient(transport=httpx.ASGITransport(rpc, root_path=root)) as web:
        assert (await web.get("http://localhost/pages/a%2Ftitle")).json() == "page a/title"
        assert (await web.get("http://localhost/pages/a%2Fb/title")).json() == "title a/b"


@pytest.mark.parametrize(("target", "status"), [("/T/add", 408), ("/T/upload", 400)])
@virtual_time
async def test_a_stalled_request_can_be_retried_only_if_its_handler_never_started(target, status):
    app = rpcfw.http.asgi(Service(), limits=limits(stall_s=30))
    assert await statuses_of(app, target, asyncio.Event().wait) == [status]
