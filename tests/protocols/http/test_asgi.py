"""The ASGI application: called directly, mounted in FastAPI, and under uvicorn."""

import asyncio
import contextlib
import socket
import warnings

import pytest
import uvicorn
from fastapi import FastAPI
from prometheus_client import CollectorRegistry

import rpcfw
from rpcfw.telemetry import PrometheusMetrics
from tests.protocols.calls.place import limits, until
from tests.protocols.calls.virtual import now, virtual_time
from tests.protocols.http.raw import CHUNKED, Connection, chunk, request
from tests.protocols.http.service import Service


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
    app = rpcfw.http.asgi(service, limits=limits())
    assert await statuses_of(app, "/T/upload?waits=1", lambda: asyncio.sleep(1, messages.pop())) == []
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
async def test_services_run_under_uvicorn(parser):
    service, listener = Service(), socket.create_server(("127.0.0.1", 0))
    config = uvicorn.Config(
        rpcfw.http.asgi(service), http=parser, ws="none", root_path="/api", lifespan="on", log_config=None
    )
    server, address = uvicorn.Server(config), f"tcp://127.0.0.1:{listener.getsockname()[1]}"
    running = asyncio.create_task(server.serve([listener]))
    await until(lambda: server.started)
    first, second = await Connection.open(address), await Connection.open(address)
    try:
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
                assert (response.status, b"uvicorn --http h11" in response.body) == (400, True)
        second.write(request("/T/wait"))
        await service.started.wait()
        second.close()
        await asyncio.wait_for(service.cancelled.wait(), 20)
    finally:
        first.close()
        second.close()
        server.should_exit = True
        await running
