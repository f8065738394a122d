"""HTTP/1.1 framing, limits, timeouts, shutdown and ports."""

import asyncio
import functools
import gc
import weakref

import pytest
import trustme

import rpcfw
from rpcfw._protocols.dispatcher import dispatcher
from rpcfw.http import Http
from rpcfw.transport import TlsTransport
from tests.protocols.http.raw import CHUNKED, chunk, request, serving
from tests.protocols.http.service import Service
from tests.support.harness import limits, until
from tests.support.virtual_time import now, virtual_time
from tests.transport.issue import write_certificate

TCP = "tcp://127.0.0.1:0"
HI = b'{"text":"hi"}'
UPGRADE = {"connection": "Upgrade, HTTP2-Settings", "upgrade": "h2c", "http2-settings": "AAMA"}
VALID = {
    "plain": request("/T/echo", HI),
    "chunks": request("/T/echo", chunk(HI[:3]) + chunk(HI[3:]) + chunk(b""), CHUNKED),
    "trailers": request("/T/echo", chunk(HI) + b"0\r\nhost: other\r\n\r\n", CHUNKED),
    "upgrade": request("/T/echo", HI, UPGRADE),
    "upgrade with chunks": request("/T/echo", chunk(HI) + chunk(b""), {**UPGRADE, **CHUNKED}),
    "absolute URL": request("GET http://localhost/echo/hi"),
    "letter case": request(
        "/T/echo", HI, {"content-type": None, "CONTENT-TYPE": "Application/JSON; Charset=UTF-8 "}
    ),
    "blank line after the body": request("/T/echo", HI) + b"\r\n",
}
INVALID = {
    "both framings": (400, request("/T/add", chunk(b""), {"transfer-encoding": "chunked"})),
    "two lengths": (400, request("/T/add", b"{}", {"Content-Length": 1})),
    "negative length": (400, request("/T/add", b"", {"content-length": -1})),
    "padded length": (400, request("/T/add", b"{}", {"content-length": "0" * 5000 + "2"})),
    "other coding": (400, request("/T/add", chunk(b""), {**CHUNKED, "transfer-encoding": "gzip, chunked"})),
    "chunk without CRLF": (400, request("/T/add", b"2\r\n{}xx0\r\n\r\n", CHUNKED)),
    "no host": (400, request("/T/add", b"", {"host": None})),
    "two hosts": (400, request("/T/add", b"", {"Host": "other"})),
    "bare line feed": (400, request("/T/add", b"", {"a": "b\nc: d"})),
    "space in a name": (400, request("/T/add", b"", {"a ": "b"})),
    "long URL": (414, request("/T/add?" + "x" * 9000)),
    "many headers": (431, request("/T/add", b"", {f"h{number}": 1 for number in range(101)})),
    "unfinished short headers": (431, b"GET / HTTP/1.1\r\n" + b"ab:cd\r\n" * 200),
    "endless header": (431, b"GET / HTTP/1.1\r\na: " + b"x" * 200_000),
    "endless trailer": (431, request("/T/add", b"0\r\na: " + b"x" * 200_000, CHUNKED)),
    "announced large body": (
        413,
        request("/T/add", b"", {"content-length": 1 << 30, "expect": "100-continue"}),
    ),
    "large chunked body": (413, request("/T/add", chunk(bytes(17 << 20)), CHUNKED)),
}


@pytest.mark.slow_cases
@pytest.mark.parametrize("step", [1, 1000])
@pytest.mark.parametrize("name", VALID)
@virtual_time
async def test_a_valid_request_is_answered_however_it_is_split(name, step):
    async with serving(Service()) as site:
        connection, data = await site.connect(), VALID[name] * 2
        for start in range(0, len(data), step):
            connection.write(data[start : start + step])
            await asyncio.sleep(0.001)
        assert [(await connection.response()).json() for _ in range(2)] == ["hi", "hi"]


@pytest.mark.slow_cases
@pytest.mark.parametrize("name", INVALID)
@virtual_time
async def test_an_invalid_request_is_rejected_and_closes_the_connection(name):
    (status, data), service = INVALID[name], Service()
    async with serving(service) as site:
        connection = await site.send(data)
        response = await connection.response()
        assert (response.status, response.headers["connection"], now()) == (status, "close", 0)
        assert response.json()["message"]
        assert await connection.reader.read() == b""
    assert service.count == 0


@virtual_time
async def test_a_stream_for_http_1_0_is_not_chunked():
    async with serving(Service()) as site:
        connection = await site.send(b"GET /download?chunks=2 HTTP/1.0\r\n\r\n")
        assert "transfer-encoding" not in (await connection.head()).headers
        assert await connection.reader.read() == bytes(20_000)


@pytest.mark.parametrize("target", ["/T/echo", "/T/upload"])
@virtual_time
async def test_expect_100_continue_is_answered(target):
    async with serving(Service()) as site:
        connection = await site.send(request(target, b"", {"content-length": 13, "expect": "100-Continue"}))
        assert (await connection.head()).status == 100
        connection.write(HI)
        assert (await connection.response()).json() in ("hi", 13)


@virtual_time
async def test_pipelined_requests_wait_for_a_slow_one_and_precede_an_error():
    async with serving(service := Service(), limits=limits(idle_s=10)) as site:
        connection = await site.send(
            request("/T/wait") + request("/nowhere", HI) + VALID["chunks"] + b"\0\r\n"
        )
        await asyncio.sleep(100)
        service.release.set()
        assert [(await connection.response()).status for _ in range(4)] == [200, 404, 200, 400]


@virtual_time
async def test_a_pipelining_flood_is_cut_off():
    async with serving(service := Service()) as site:
        connection = await site.send(request("/T/wait") + request("/T/add") * 1000)
        await asyncio.sleep(1)
        service.release.set()
        assert (await connection.reader.read()).count(b"200 OK") == 33
    assert service.count == 32


@pytest.mark.parametrize(
    ("data", "pause_s", "limit_s"),
    [(b"POST /T/add HTTP/1.1\r\na: ", 1.5, 5), (request("/T/add", b"", {"content-length": 999}), 0, 30)],
    ids=["headers", "body"],
)
@virtual_time
async def test_a_trickling_request_is_cut_off_at_its_limit(data, pause_s, limit_s):
    async with serving(Service(), limits=limits(handshake_timeout_s=5, stall_s=30)) as site:
        connection = await site.connect()
        for part in (data[:1], data[1:2], data[2:]):  # the time before the protocol is recognized counts too
            await asyncio.sleep(pause_s)
            connection.write(part)
        while not connection.lost.is_set():
            connection.write(b" ")
            await asyncio.sleep(0.25)
        assert limit_s <= now() <= limit_s + 2
        assert (await connection.response()).status == 408


@pytest.mark.parametrize("address", ["mem://http", "mem://own"])
@virtual_time
async def test_a_silent_connection_is_closed_without_a_response(address):
    async with serving(Service(), http=Http("mem://own"), limits=limits(handshake_timeout_s=5)) as site:
        assert await (await site.connect(address)).reader.read() == b""
        assert 5 <= now() <= 6


@virtual_time
async def test_an_idle_connection_is_closed_but_a_busy_one_is_not():
    async with serving(Service(), limits=limits(idle_s=10)) as site:
        connection = await site.connect()
        for _ in range(3):
            assert len((await connection.ask("GET /numbers?count=1&pause_s=20")).lines()) == 1
        await connection.lost.wait()
        assert 70 <= now() <= 71


@virtual_time
async def test_a_blocked_event_loop_does_not_time_out_a_request_that_has_arrived():
    async with serving(Service(), limits=limits(handshake_timeout_s=5)) as site:
        connection, loop = await site.connect(), asyncio.get_running_loop()
        await asyncio.sleep(0.1)
        loop.jump(10)
        await asyncio.sleep(0.01)  # the overdue timers run before the socket is read
        assert (await connection.ask("/T/add")).json() == 1


@virtual_time
async def test_connections_above_the_limit_receive_503():
    async with serving(Service(), limits=limits(max_connections=2)) as site:
        assert [(await site.ask("/T/add")).status for _ in range(3)] == [200, 200, 503]


@virtual_time
async def test_only_64_connections_above_the_limit_stay_open():
    async with serving(Service(), limits=limits(max_connections=2)) as site:
        connections = [await site.connect() for _ in range(70)]
        await asyncio.sleep(1)
        assert sum(not each.lost.is_set() for each in connections) == 2 + 64


@virtual_time
async def test_the_protocol_is_not_chosen_by_a_single_byte():
    async with serving(Service()) as site:
        connection = await site.send(b"\r")
        await asyncio.sleep(1)
        connection.write(b"\n" + request("/T/add"))
        assert (await connection.response()).status == 200


@virtual_time
async def test_shutdown_waits_only_briefly_for_a_silent_connection_to_a_shared_port():
    async with serving(Service(), limits=limits(handshake_timeout_s=100), grace_s=100) as site:
        await site.connect()
        await site.server.drain()
        assert now() <= 2


@virtual_time
async def test_bodies_share_the_memory_budget_until_their_clients_disconnect():
    body = b'{"value":"%b"}' % (b"x" * 700_000)
    async with serving(Service(), limits=limits(max_memory_bytes=1_000_000)) as site:
        stalled = await site.send(request("/T/anything", body)[:-1])
        await asyncio.sleep(1)
        assert (await site.ask("/T/anything", body)).status == 429
        stalled.close()
        await asyncio.sleep(1)
        assert (await site.ask("/T/anything", body)).status == 200


@pytest.mark.parametrize(("timeout_s", "limit_s"), [(None, 30), (2, 2)])
@virtual_time
async def test_an_unread_response_counts_against_the_budget_until_it_is_dropped(timeout_s, limit_s):
    async with serving(Service(), limits=limits(stall_s=30)) as site:
        await site.send(request("/T/large", {"size": 5_000_000}, {"rpcfw-timeout": timeout_s}))
        await asyncio.sleep(limit_s - 1)
        assert site.server._resources.budget.used > 5_000_000
        await asyncio.sleep(2)
        assert (site.server._resources.budget.used, site.server.connections) == (0, 0)


@virtual_time
async def test_shutdown_finishes_calls_and_does_not_wait_for_idle_connections():
    async with serving(service := Service(), http=Http("mem://own")) as site:
        _silent, idle, busy = [await site.connect("mem://own") for _ in range(3)]
        await idle.ask("/T/add")
        busy.write(request("/T/wait"))
        await service.started.wait()
        asyncio.get_running_loop().call_later(1, service.release.set)
        await site.server.drain()
        response = await busy.response()
        assert (response.json(), response.headers["connection"], now()) == ("released", "close", 1)


@virtual_time
async def test_calls_that_outlast_the_grace_period_receive_unavailable():
    async with serving(Service(), grace_s=3) as site:
        unary, stream = (
            await site.send(request("/T/wait")),
            await site.send(request("GET /numbers?count=1&then=wait")),
        )
        await asyncio.sleep(1)
        await site.server.drain()
        response = await unary.response()
        assert (response.status, response.json()["code"]) == (500, "UNAVAILABLE")
        assert response.json()["details"] == {"outcome": "unknown"}
        assert (await stream.response()).lines()[-1]["error"]["code"] == "UNAVAILABLE"


@virtual_time
async def test_a_call_that_is_cancelled_before_its_task_starts_is_answered(monkeypatch):
    # Otherwise the task would start eagerly.
    monkeypatch.setattr(dispatcher, "task_starter", functools.partial(dispatcher.task_starter, late=True))

    class Closing(Http):
        def handle(self, exchange):
            asyncio.get_running_loop().call_soon(self._host.dispatcher.cut_off)
            super().handle(exchange)

    async with serving(service := Service(), http=Closing()) as site, asyncio.timeout(10):
        assert (await site.ask("/T/wait")).status == 503
    assert not service.started.is_set()


@pytest.fixture(params=["tcp", "tls"])
def sockets(request, tmp_path):
    if request.param == "tcp":
        return {"listen": TCP}
    config = write_certificate(trustme.CA(), tmp_path, "127.0.0.1")
    return {"listen": "tls://127.0.0.1:0", "transports": {"tls": TlsTransport(config)}}


@pytest.mark.slow_cases
@pytest.mark.both_loops
async def test_native_and_http_calls_share_a_port(sockets):
    async with (
        serving(Service(), **sockets) as site,
        rpcfw.connect(site.server.endpoint, transports=site.transports) as client,
    ):
        text = "x" * 1_000_000
        assert await client.stub(Service).echo(text) == text
        assert (await site.ask("/T/echo", {"text": text})).json() == text
        assert (await site.ask("/nowhere", text.encode())).status == 404


@pytest.mark.both_loops
async def test_context_variables_do_not_leak_into_later_requests(sockets):
    async with serving(Service(), **sockets) as site:
        connection = await site.connect()
        for count in (1, 3):
            connection.write(request("/T/swap", bytes(600_000)) * count)
            assert [(await connection.response()).json() for _ in range(count)] == ["unset"] * count


@pytest.mark.slow_cases
@pytest.mark.both_loops
@pytest.mark.parametrize(
    "data",
    [request("/T/wait"), request("/T/upload?waits=1", bytes(256 * 1024))],
    ids=["unary", "full window"],
)
async def test_a_disconnect_cancels_the_handler(sockets, data):
    http = Http(cancel_on_disconnect=True)
    async with serving(service := Service(), http=http, **sockets) as site, asyncio.timeout(20):
        connection = await site.send(data)
        await service.started.wait()
        await until(lambda: not connection.link.get_write_buffer_size())
        connection.link.close()
        await service.cancelled.wait()
        await until(lambda: site.server.running == 0)


async def test_http_can_have_a_port_of_its_own():
    async with serving(Service(), listen=TCP, http=(http := Http("127.0.0.1:0"))) as site:
        own = await site.connect(http.endpoints[0].replace("http", "tcp"))
        assert (await own.ask("/T/add")).json() == 1
        assert (await site.ask("/T/add")).status == 400


@pytest.mark.both_loops
async def test_a_server_without_http_says_how_to_enable_it():
    async with serving(Service(), listen=TCP, protocols=[]) as site:
        connection = await site.send(request("/T/echo", HI))
        assert (await connection.head()).status == 400
        assert b"rpcfw run --http" in await connection.reader.read()


@pytest.mark.parametrize(
    ("target", "body"), [("/T/echo", HI), ("/T/join", b'"a"'), ("/T/join", b"1"), ("/T/echo", b"1")]
)
@virtual_time
async def test_a_finished_call_is_freed_without_the_garbage_collector(target, body):
    class Headers(dict): ...

    class Watching(Http):
        def handle(self, exchange):
            exchange.headers = Headers(exchange.headers)
            self.watched = weakref.ref(exchange.headers)
            super().handle(exchange)

    async with serving(Service(), http=(http := Watching())) as site:
        gc.disable()
        try:
            await site.ask(target, body)
            await asyncio.sleep(1)
            assert http.watched() is None
        finally:
            gc.enable()
