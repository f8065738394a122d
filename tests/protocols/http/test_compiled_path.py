"""The compiled core runs small unary requests, and keeps every guarantee of the Python path.

With the pure-Python core, these tests check the same behavior. tests/fuzz/http_paths.py compares the responses.
"""

import asyncio
import gzip

import prometheus_client
import pydantic
import pytest

import rpcfw
from rpcfw._protocols.dispatcher import connection_set
from rpcfw.auth import Login
from rpcfw.http import Http
from rpcfw.telemetry import PrometheusMetrics
from tests.protocols.http.conftest import IS_COMPILED
from tests.protocols.http.raw import CHUNKED, chunk, request, serving
from tests.protocols.http.service import Service
from tests.support.harness import limits
from tests.support.virtual_time import virtual_time

ECHO = request("/T/echo", b'{"text":"hi"}')
ADD = request("/T/add")


def with_line(line):
    return ECHO.replace(b"\r\n\r\n", b"\r\n%b\r\n\r\n" % line)


async def write_separately(connection, *reads):
    for data in reads:
        connection.write(data)
        await asyncio.sleep(0.001)


class Recorder(rpcfw.Observer):
    def __init__(self):
        self.calls = []

    def end(self, seen, token):
        self.calls.append((seen.call.method.name, seen.code, seen.request_bytes, seen.reply_bytes))


@pytest.mark.parametrize(
    "reads",
    [
        [ECHO],
        [ECHO[:-5], ECHO[-5:]],
        [request("GET /echo/h%69?other=1")],
        [ECHO.replace(b"1.1", b"1.0")],
        [with_line(b"Connection: close")],
        [with_line(b"Origin: http://localhost")],
    ],
    ids=["one read", "late body", "URL", "HTTP 1.0", "last request", "origin"],
)
@virtual_time
async def test_the_core_runs_an_ordinary_request(reads, parsed_in_python):
    async with serving(Service()) as site:
        connection = await site.connect()
        await write_separately(connection, *reads)
        assert (await connection.response()).json() == "hi"
    assert bool(parsed_in_python) != IS_COMPILED


@pytest.mark.parametrize(
    "line",
    [
        b"content-length: 13",
        b"Transfer-Encoding: chunked",
        b" folded",
        b"a : b",
        b"a: b\nc: d",
        b"Upgrade: h2c",
    ],
)
async def test_httptools_decides_on_ambiguous_framing(line, parsed_in_python):
    async with serving(Service()) as site:
        await (await site.send(with_line(line))).response()
    assert len(parsed_in_python) == 1


async def test_a_connection_returns_to_the_core_after_a_request_in_python(parsed_in_python):
    async with serving(Service()) as site:
        connection = await site.connect()
        assert (await connection.ask("/T/add", chunk(b""), CHUNKED)).json() == 1
        assert (await connection.ask("/T/add")).json() == 2
    assert len(parsed_in_python) == (1 if IS_COMPILED else 2)


@pytest.mark.parametrize(
    "start",
    [request("/missing", ADD).removesuffix(ADD), ECHO + b"P", b"GET /echo/a HTTP/1.1\r\nx: "],
    ids=["discarded body", "verb", "header"],
)
@virtual_time
async def test_a_request_inside_another_one_does_not_run(start):
    async with serving(service := Service()) as site:
        await write_separately(await site.connect(), start, ADD)
    assert service.count == 0


@virtual_time
async def test_a_request_waits_for_the_suspended_one_before_it():
    async with serving(service := Service()) as site:
        connection = await site.connect()
        await write_separately(connection, request("/T/wait"), ADD)
        assert service.count == 0
        service.release.set()
        assert [(await connection.response()).json() for _ in range(2)] == ["released", 1]


@virtual_time
async def test_a_body_that_never_arrives_times_out():
    async with serving(Service(), limits=limits(stall_s=5)) as site:
        assert (await (await site.send(ECHO[:-5])).response()).status == 408


@virtual_time
async def test_a_connection_is_not_idle_while_it_makes_calls_or_waits_for_one():
    async with serving(service := Service(), limits=limits(idle_s=5, handshake_timeout_s=5)) as site:
        connection = await site.connect()
        for count in range(1, 5):
            assert (await connection.ask("/T/add")).json() == count
            await asyncio.sleep(3)
        asyncio.get_running_loop().call_later(60, service.release.set)
        assert (await connection.ask("/T/wait")).json() == "released"
        await connection.lost.wait()


@virtual_time
async def test_the_end_of_the_grace_period_cancels_a_call_that_has_just_suspended():
    async with serving(service := Service()) as site:
        connection = await site.send(request("/T/wait"))
        await service.started.wait()
        assert site.server._dispatcher.is_busy
        site.server._dispatcher.cut_off()
        assert "shut down" in (await connection.response()).json()["message"]
        assert (await connection.ask("/T/add")).status == 503
    assert service.cancelled.is_set()


@virtual_time
async def test_shutdown_waits_for_the_next_request_after_a_slow_call(monkeypatch):
    monkeypatch.setattr(connection_set, "_CHECK_INTERVAL_S", 1)  # as on a server with many connections
    async with serving(service := Service()) as site:
        connection = await site.connect()
        asyncio.get_running_loop().call_later(0.9, service.release.set)
        await connection.ask("/T/wait")
        closing = asyncio.create_task(site.server.drain(30))
        await asyncio.sleep(0.15)
        assert (await connection.ask("/T/add")).json() == 1
        await closing


@virtual_time
async def test_a_declared_timeout_cancels_the_handler(parsed_in_python):
    @rpcfw.service
    class Slow:
        @rpcfw.method(timeout_s=0.05)
        async def run(self) -> None:
            await asyncio.sleep(0.1)

    async with serving(Slow()) as site:
        assert (await site.ask("/Slow/run")).status == 504
    assert bool(parsed_in_python) != IS_COMPILED


@pytest.mark.parametrize("length", [1, 3000])
async def test_an_invalid_request_is_validated_once(length):
    seen = []

    class Code(pydantic.BaseModel):
        text: str

        @pydantic.field_validator("text")
        @classmethod
        def check(cls, text):
            seen.append(text)
            raise ValueError("expired")

    @rpcfw.service
    class Codes:
        async def redeem(self, code: Code) -> None: ...

    async with serving(Codes()) as site:
        assert (await site.ask("/Codes/redeem", {"code": {"text": "a" * length}})).status == 400
    assert seen == ["a" * length]


async def test_a_result_that_is_compressed_in_a_thread_is_sent(parsed_in_python):
    async with serving(Service()) as site:
        response = await site.ask("/T/large", {"size": 1_000_000}, {"accept-encoding": "gzip"})
    assert len(gzip.decompress(response.body)) == 1_000_002
    assert bool(parsed_in_python) != IS_COMPILED


async def test_a_custom_authenticator_runs_before_the_body_is_decoded(parsed_in_python):
    login = Login(lambda call: rpcfw.Principal(call.metadata.get("user", "")))
    async with serving(Service(), middleware=[login]) as site:
        assert (await site.ask("/T/echo", b"{")).status == 401
        assert (await site.ask("/T/echo", b"{", {"user": "ada"})).status == 400
        assert (await site.ask("/T/echo", {"text": "hi"}, {"user": "ada"})).json() == "hi"
    assert bool(parsed_in_python) != IS_COMPILED


async def test_several_observers_see_each_call_that_they_do_not_skip(parsed_in_python):
    class Skipping(Recorder):
        def skip(self, call):
            return call if call.method.name == "add" else None

    observers = [Recorder(), Skipping()]
    async with serving(Service(), observers=observers) as site:
        for data in (ECHO, ADD):
            await (await site.send(data)).response()
    assert observers[0].calls == [("echo", None, 13, 4), ("add", None, 0, 1)]
    assert observers[1].calls == [("echo", None, 13, 4)]
    assert bool(parsed_in_python) != IS_COMPILED


async def test_an_observer_that_is_added_later_sees_old_and_new_connections():
    async with serving(Service()) as site:
        connection = await site.connect()
        await connection.ask("/T/add")
        site.server.reconfigure(observers=[recorder := Recorder()])
        await connection.ask("/T/add")
        await site.ask("/T/add")
    assert len(recorder.calls) == 2


@pytest.mark.parametrize("has_grpc", [False, True])
@pytest.mark.parametrize("is_patched", [False, True])
async def test_an_overridden_handle_sees_every_request(is_patched, has_grpc, monkeypatch, caplog):
    @rpcfw.service
    class Kettle:
        async def boil(self) -> None: ...

    class Teapot(Http):
        def handle(self, exchange):
            exchange.respond(418, (), b"")

    if is_patched:
        monkeypatch.setattr(Http, "handle", Teapot.handle)
    protocols = [Http() if is_patched else Teapot(), *[rpcfw.grpc.Grpc()] * has_grpc]
    async with serving(Kettle(), protocols=protocols) as site:
        assert (await site.ask("/Kettle/boil")).status == 418


async def test_a_patched_grpc_handle_sees_the_http_requests_on_its_port(monkeypatch):
    @rpcfw.service
    class Kettle:
        async def boil(self) -> None: ...

    monkeypatch.setattr(rpcfw.grpc.Grpc, "handle", lambda _, exchange: exchange.respond(418, (), b""))
    async with serving(Kettle(), protocols=[Http(), rpcfw.grpc.Grpc()]) as site:
        assert (await site.ask("/Kettle/boil")).status == 418


@virtual_time
async def test_a_call_is_timed_until_its_large_response_is_sent():
    registry = prometheus_client.CollectorRegistry()

    def timed_calls():
        samples = [sample for metric in registry.collect() for sample in metric.samples]
        return sum(each.value for each in samples if each.name == "rpc_server_call_duration_seconds_count")

    async with serving(Service(), observers=[PrometheusMetrics(registry)]) as site:
        connection = await site.send(request("/T/large", {"size": 4_000_000}))
        await asyncio.sleep(1)
        assert timed_calls() == 0
        assert (await connection.response()).status == 200
        await asyncio.sleep(1)
        assert timed_calls() == 1
