"""`asgi` applies every argument of `serve`, or rejects it."""

import asyncio
import contextlib
import inspect

import httpx
import pytest

import rpcfw
from rpcfw import Code, http
from rpcfw.grpc import Grpc
from rpcfw.mcp import Mcp, tool
from rpcfw.transport import default_transports
from tests.support.harness import until


@rpcfw.service
class Listener:
    async def notify(self) -> None: ...


@rpcfw.service
class Api:
    def __init__(self):
        self.started = asyncio.Event()

    @http.get("/hello")
    async def hello(self) -> str:
        return "hello"

    @tool
    async def echo(self, text: str) -> str:
        return text

    async def crash(self) -> None:
        raise ZeroDivisionError("the cause")

    async def wait(self) -> None:
        self.started.set()
        await asyncio.Event().wait()

    async def call_back(self, listener: rpcfw.Ref[Listener]) -> None:
        await listener.notify()


@contextlib.asynccontextmanager
async def running(service=None, **options):
    app = http.asgi(service or Api(), **options)
    web = httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://localhost")
    async with app.lifespan(), web:
        yield web


def deny(handler):
    async def handle(call):
        raise rpcfw.RpcError(Code.PERMISSION_DENIED, "denied")

    return handle


async def check_listen():
    transports = default_transports()
    async with (
        running(listen="mem://api", transports=transports),
        rpcfw.connect("mem://api", transports=transports) as client,
    ):
        assert await client.stub(Api).hello() == "hello"


async def check_middleware():
    async with running(middleware=[deny]) as web:
        assert (await web.get("/hello")).status_code == 403


async def check_limits():
    limits = rpcfw.Limits(connection=rpcfw.ConnectionLimits(max_message_bytes=100_000))
    async with running(limits=limits) as web:
        assert (await web.post("/Api/echo", json={"text": "a" * 100_000})).status_code == 413


async def check_grace_s():
    service = Api()
    app = http.asgi(service, grace_s=0)
    async with httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://localhost") as web:
        async with app.lifespan():
            waiting = asyncio.create_task(web.post("/Api/wait", json={}))
            await service.started.wait()
            assert (await app._ensure_started())[0].grace_s == 0
        assert (await waiting).json()["code"] == "UNAVAILABLE"


async def check_dev():
    async with running(dev=True) as web:
        assert "the cause" in (await web.post("/Api/crash", json={})).text


async def check_observers():
    ended = []

    class Recorder(rpcfw.Observer):
        def end(self, seen, token):
            ended.append(seen.code)

    async with running(observers=[Recorder()]) as web:
        await web.get("/hello")
    assert len(ended) == 1


async def check_lifespan():
    events = []

    @contextlib.asynccontextmanager
    async def lifespan():
        events.append("start")
        yield
        events.append("stop")

    async with running(lifespan=lifespan):
        assert events == ["start"]
    assert events == ["start", "stop"]


async def check_protocols():
    async with running(protocols=[http.Http(rest_only=True, docs=False, errors=http.fastapi_errors)]) as web:
        assert (await web.get("/hello")).json() == "hello"
        assert (await web.post("/Api/echo", json={"text": ""})).json() == {"detail": "Not Found"}
        assert (await web.get("/openapi.json")).status_code == 404


async def check_callback_middleware():
    transports = default_transports()
    async with (
        running(listen="mem://api", transports=transports, callback_middleware=[deny]),
        rpcfw.connect("mem://api", transports=transports) as client,
    ):
        with pytest.raises(rpcfw.RpcError, match="denied"):
            await client.stub(Api).call_back(Listener())


async def check_readiness():
    polls = []
    async with running(readiness=[lambda: polls.append(1) or True]):
        await until(lambda: polls)


check_transports = check_listen


@pytest.mark.sampled
@pytest.mark.parametrize("name", [*inspect.signature(rpcfw.serve).parameters][1:])
async def test_each_argument_of_serve_takes_effect(name):
    await globals()[f"check_{name}"]()


async def test_the_same_http_can_be_passed_in_both_places():
    api = http.Http(rest_only=True)
    async with running(http=api, protocols=[api]) as web:
        assert (await web.post("/Api/echo", json={"text": ""})).status_code == 404


async def test_a_protocol_with_a_port_is_served_beside_the_application():
    internal = http.Http("127.0.0.1:0")
    async with running(protocols=[http.Http(rest_only=True), internal]) as web, httpx.AsyncClient() as direct:
        assert (await web.post("/Api/echo", json={"text": ""})).status_code == 404
        assert (await direct.post(f"{internal.endpoints[0]}/Api/echo", json={"text": ""})).status_code == 200


@pytest.mark.parametrize("restriction", [{"rest_only": True}, {"expose": []}])
def test_restrictions_that_only_apply_to_another_address_are_an_error(restriction):
    with pytest.raises(ValueError, match="the ASGI application would serve every method"):
        http.asgi(Api(), protocols=[http.Http("127.0.0.1:0", **restriction)])
    http.asgi(Api(), http=http.Http(), protocols=[http.Http("127.0.0.1:0", **restriction)])


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"http": http.Http(), "protocols": [http.Http(rest_only=True)]}, "two Http objects"),
        ({"protocols": [http.Http(), http.Http(rest_only=True)]}, "two Http objects"),
        ({"protocols": [Grpc()]}, r"Grpc\(\) cannot receive requests .* or pass listen="),
        ({"http": http.Http("127.0.0.1:0"), "protocols": [Mcp()]}, r"Mcp\(\) cannot receive requests"),
        ({"protocols": http.Http()}, "protocols"),
        ({"http": True}, "http"),
        ({"rest_only": True}, "rest_only"),
    ],
)
def test_an_argument_that_cannot_take_effect_is_rejected(options, message):
    with pytest.raises((TypeError, ValueError), match=message):
        http.asgi(Api(), **options)
