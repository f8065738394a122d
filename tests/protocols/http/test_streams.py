"""Server streams, client streams and byte streams over HTTP."""

import asyncio
import gzip

import pytest

import rpcfw
from tests.auth.shop import ADA, static_login
from tests.protocols.http.raw import CHUNKED, chunk, request, serving
from tests.protocols.http.service import Service
from tests.support.harness import limits
from tests.support.virtual_time import now, turns, virtual_time

EVENTS = {"accept": "text/event-stream"}


async def test_a_server_stream_is_json_lines_with_late_metadata_in_trailers():
    async with serving(Service()) as site:
        response = await site.ask("/T/numbers", {"count": 2})
        assert (response.lines(), response.trailers) == ([{"result": 0}, {"result": 1}], {"count": "2"})


async def test_an_error_is_the_last_record_or_else_the_status():
    async with serving(Service()) as site:
        late, early = [await site.ask(f"GET /numbers?count={count}&then=fail") for count in (1, 0)]
        assert (late.status, early.status) == (200, 500)
        assert late.lines() == [{"result": 0}, {"error": early.json()}]
        events = await site.ask("GET /numbers?count=1&then=fail", b"", EVENTS)
        assert events.body.endswith(b"data: 0\n\nevent: error\ndata: %b\n\n" % early.body)


@virtual_time
async def test_an_event_stream_opens_at_once_is_kept_alive_and_is_not_compressed():
    async with serving(Service()) as site:
        connection = await site.send(
            request("GET /numbers?count=1&pause_s=20", b"", {**EVENTS, "accept-encoding": "gzip"})
        )
        head = await connection.head()
        assert now() == 0
        assert (await connection.response(head)).body == b":\n\n:\n\ndata: 0\n\nevent: end\ndata: {}\n\n"


@pytest.mark.parametrize(
    ("target", "headers"),
    [("/echo/a", {}), ("/download?chunks=9", {}), ("/numbers?count=0&then=wait", EVENTS)],
)
@virtual_time
async def test_head_has_no_body_and_leaves_the_connection_usable(target, headers):
    async with serving(Service()) as site, asyncio.timeout(60):
        connection = await site.connect()
        assert (await connection.ask(f"HEAD {target}", b"", headers)).status == 200
        assert (await connection.ask("GET /echo/b")).json() == "b"


async def test_only_an_event_stream_accepts_a_token_in_the_url():
    async with serving(Service(), middleware=[static_login()]) as site:
        target = f"GET /numbers?count=1&access_token={ADA}"
        assert [(await site.ask(target, b"", headers)).status for headers in (EVENTS, {})] == [200, 401]


async def test_a_failed_download_is_visibly_incomplete():
    async with serving(Service()) as site:
        with pytest.raises(asyncio.IncompleteReadError):
            await site.ask("GET /download?chunks=2&fails=true")


@virtual_time
async def test_a_slow_reader_pauses_the_handler():
    async with serving(service := Service()) as site:
        connection = await site.send(request("GET /download?chunks=500"))
        await asyncio.sleep(100)
        assert 0 < service.count < 100
        assert (await connection.response()).body == bytes(5_000_000)


@virtual_time
async def test_keepalive_comments_do_not_keep_an_unread_stream_open():
    async with serving(Service(), limits=limits(idle_s=100)) as site:
        await site.send(request("GET /download?chunks=500", b"", EVENTS))
        await asyncio.sleep(99)
        assert site.server.running == 1
        await asyncio.sleep(3)
        assert site.server.running == 0


@virtual_time
async def test_a_slow_handler_pauses_the_upload_without_a_timeout():
    async with serving(service := Service(), limits=limits(stall_s=30)) as site:
        connection = await site.send(request("/T/upload?waits=true", bytes(20_000_000)))
        await asyncio.sleep(100)
        assert connection.link.get_write_buffer_size() > 19_000_000
        service.release.set()
        assert (await connection.response()).json() == 20_000_000


@pytest.mark.parametrize(
    ("body", "headers"),
    [
        ('"a"\r\n\n"é"'.encode(), {}),
        ('"a"\n"é"\n'.encode("utf-8-sig"), {}),
        ('"a"\n"é"\n'.encode("utf-16"), {}),
        (
            gzip.compress(b'"a"\n', mtime=0) + gzip.compress('"é"'.encode(), mtime=0),
            {"content-encoding": "gzip"},
        ),
    ],
    ids=["plain", "BOM", "UTF-16", "gzip"],
)
@virtual_time
async def test_a_client_stream_is_json_lines_however_it_is_split(body, headers):
    async with serving(Service()) as site:
        connection = await site.send(request("/T/join?separator=-", b"", {**CHUNKED, **headers}))
        for byte in body:
            connection.write(chunk(bytes([byte])))
            await asyncio.sleep(10)
        connection.write(chunk(b""))
        assert (await connection.response()).json() == "a-é"


async def test_an_invalid_or_oversized_line_fails_the_call():
    small = limits(connection=rpcfw.ConnectionLimits(max_message_bytes=100_000))
    async with serving(Service(), limits=small) as site:
        assert "line 2" in (await site.ask("/T/join", b'"a"\n7\n')).json()["message"]
        assert (await site.ask("/T/join", b"x" * 200_000)).status == 429
        response = await site.ask("/T/join", b'"a"\n' + b"x" * 200_000)  # a retry would repeat the first item
        assert (response.status, response.json()["code"]) == (500, "RESOURCE_EXHAUSTED")


@virtual_time
async def test_compressed_blank_lines_do_not_block_the_event_loop():
    async with serving(Service()) as site:
        connection, before = await site.connect(), turns()
        response = await connection.ask(
            "/T/join", gzip.compress((b" " * 99 + b"\n") * 65_536), {"content-encoding": "gzip"}
        )
        assert response.json() == ""
        assert turns() - before >= 100


@virtual_time
async def test_both_directions_stream_at_once_and_a_stalled_upload_is_not_a_clean_end():
    async with serving(Service(), limits=limits(stall_s=30)) as site:
        connection = await site.send(request("/T/double", chunk(b"1\n"), CHUNKED))
        await connection.head()
        assert await connection.chunk() == b'{"result":2}\n'
        connection.write(chunk(b"2\n"))
        assert await connection.chunk() == b'{"result":4}\n'
        assert await connection.reader.read() == b""


@pytest.mark.parametrize(
    ("name", "timeout_s", "count"),
    [("ticks", None, 2), ("ticks", 45, 4), ("numbers", 15, 1), ("numbers", None, 5)],
)
@virtual_time
async def test_a_timeout_applies_to_the_whole_stream_as_in_native_calls(name, timeout_s, count):
    arguments, native = {"count": 5, "pause_s": 10} if name == "numbers" else {}, []
    async with serving(Service()) as site, rpcfw.connect("mem://http", transports=site.transports) as client:
        stub = rpcfw.with_options(client.stub(Service), **({"timeout_s": timeout_s} if timeout_s else {}))
        try:
            async for item in getattr(stub, name)(**arguments):
                native.append(item)  # noqa: PERF401  # the items before an error count
        except rpcfw.RpcError as error:
            native.append(error.code.name)
        lines = (await site.ask(f"/T/{name}", arguments, {"rpcfw-timeout": timeout_s})).lines()
    assert [line["result"] if "result" in line else line["error"]["code"] for line in lines] == native
    assert native == [*range(count), "DEADLINE_EXCEEDED"][:5]


@virtual_time
async def test_a_stream_that_suppresses_cancellation_ends_after_a_disconnect():
    async with serving(service := Service()) as site:
        connection = await site.send(request("/T/stubborn"))
        await connection.head()
        connection.close()
        await asyncio.sleep(5)
        assert (service.count, site.server.running) == (1, 0)
