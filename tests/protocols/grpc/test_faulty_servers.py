"""The gRPC client against scripted servers and proxies that misbehave, refuse calls or stop responding."""

import asyncio
import itertools

import ngh2
import pytest

import rpcfw
from rpcfw import Code
from tests.protocols.grpc.raw import OK, RESPONSE, codec_of, framed, scripted
from tests.protocols.grpc.service import Lab, error_of, listed, stream_of
from tests.support.virtual_time import now, virtual_time

REPLY = framed(codec_of(Lab, "echo").encode_result(b"a"))
NOT_FOUND = {"grpc-status": 5, "grpc-message": "50% caf%C3%A9 %ff"}
REFUSED = ngh2.ErrorCode.REFUSED_STREAM

RESPONSES = {  # the headers, the body, the trailers, and the code
    "no trailers": (RESPONSE, REPLY, None, Code.INTERNAL),
    "no status": (RESPONSE, REPLY, {"a": "b"}, Code.INTERNAL),
    "truncated": (RESPONSE, REPLY[:-1], OK, Code.INTERNAL),
    "not protobuf": (RESPONSE, framed(b"\xff"), OK, Code.INTERNAL),
    "compressed without an encoding": (RESPONSE, framed(b"a", 1), OK, Code.INTERNAL),
    "unknown status": (RESPONSE, None, {"grpc-status": 99}, Code.UNKNOWN),
    "invalid details": (RESPONSE, None, {**NOT_FOUND, "grpc-status-details-bin": "/w"}, Code.NOT_FOUND),
    "error after a message": (RESPONSE, REPLY, NOT_FOUND, Code.NOT_FOUND),
    "page of a proxy": ({":status": 502, "content-type": "text/html"}, b"<html>", None, Code.UNAVAILABLE),
    "page of a web server": ({":status": 200, "content-type": "text/html"}, b"<html>", None, Code.UNKNOWN),
    "status of a proxy": ({":status": 503, **NOT_FOUND}, None, None, Code.NOT_FOUND),
    "status and page of a proxy": ({":status": 503, **NOT_FOUND}, b"<html>", None, Code.NOT_FOUND),
    "status in headers, then empty data": ({**RESPONSE, **NOT_FOUND}, b"", None, Code.NOT_FOUND),
}


async def endless():
    yield b"a"
    await asyncio.Event().wait()


@pytest.mark.parametrize("name", RESPONSES)
@virtual_time
async def test_a_bad_response_fails_only_its_own_call(name):
    *response, code = RESPONSES[name]
    async with scripted(lambda peer, stream: peer.respond(stream, *response)) as (client, peers):
        stub = client.stub(Lab)
        for call in (stub.echo(), listed(stub.produce(1)), listed(stub.chat(endless()))):
            error = await error_of(asyncio.wait_for(call, 5))
            assert (error.code, error.executed is False) == (code, False)
            assert code is not Code.NOT_FOUND or error.message == "50% café \ufffd"
        assert len(peers) == 1


@pytest.mark.parametrize(("body", "code"), [(None, Code.INTERNAL), (REPLY * 2, Code.UNIMPLEMENTED)])
@virtual_time
async def test_a_unary_response_requires_exactly_one_message(body, code):
    async with scripted(lambda peer, stream: peer.respond(stream, RESPONSE, body, OK)) as (client, _):
        assert (await error_of(client.stub(Lab).echo())).code is code


@virtual_time
async def test_an_empty_stream_succeeds_if_a_proxy_appends_empty_data_to_its_status():
    async with scripted(lambda peer, stream: peer.respond(stream, {**RESPONSE, **OK}, b"")) as (client, _):
        assert await listed(client.stub(Lab).produce(0)) == []


@virtual_time
async def test_an_empty_message_may_be_marked_as_compressed():
    headers = {**RESPONSE, "grpc-encoding": "gzip"}
    async with scripted(lambda peer, stream: peer.respond(stream, headers, framed(b"", 1), OK)) as (
        client,
        _,
    ):
        assert await client.stub(Lab).echo() == b""


@pytest.mark.parametrize(
    ("reset", "code"),
    [(0, Code.INTERNAL), (REFUSED, Code.INTERNAL), (8, Code.CANCELLED), (11, Code.RESOURCE_EXHAUSTED)],
)
@virtual_time
async def test_a_call_that_is_reset_after_its_response_has_begun_is_not_resent(reset, code):
    def script(peer, stream):
        peer.respond(stream, RESPONSE, REPLY, end=False)
        peer.engine.reset_stream(stream, reset)

    async with scripted(script) as (client, peers):
        error = await error_of(client.stub(Lab).echo())
        assert (error.code, error.executed, len(peers[0].streams)) == (code, None, 1)


@virtual_time
async def test_a_reset_after_the_status_does_not_replace_it():
    def script(peer, stream):
        peer.respond(stream, RESPONSE, None, NOT_FOUND)
        peer.engine.reset_stream(stream, 0)

    async with scripted(script) as (client, _):
        assert (await error_of(listed(client.stub(Lab).chat(endless())))).code is Code.NOT_FOUND


@virtual_time
async def test_goaway_resends_the_unprocessed_and_queued_calls_but_not_the_others():
    def script(peer, stream):
        if peer is not peers[0]:
            peer.respond(stream, RESPONSE, REPLY, OK)
        elif stream == 3:
            peer.engine.send_goaway(last_stream_id=1)
            asyncio.get_running_loop().call_later(1, peer.close)

    async with scripted(script, {ngh2.Setting.MAX_CONCURRENT_STREAMS: 2}) as (client, peers):
        first, *others = [asyncio.ensure_future(client.stub(Lab).echo()) for _ in range(4)]
        error = await error_of(first)
        assert (error.code, error.executed) == (Code.UNAVAILABLE, None)
        assert await asyncio.gather(*others) == [b"a"] * 3
        assert await client.stub(Lab).echo() == b"a"
        assert [len(peer.streams) for peer in peers] == [2, 4]


@virtual_time
async def test_a_window_that_shrinks_below_zero_only_delays_an_upload():
    async with scripted(lambda peer, stream: None) as (client, peers):
        uploading = asyncio.ensure_future(client.stub(Lab).consume(0, stream_of([bytes(50_000)] * 20)))
        while not (peers and peers[0].streams and peers[0].streams[1].body):
            await asyncio.sleep(0)
        for size in (0, 1000):
            peers[0].engine.update_settings({ngh2.Setting.INITIAL_WINDOW_SIZE: size})
            peers[0].flush()
            await asyncio.sleep(1)
        peers[0].engine.update_settings({ngh2.Setting.INITIAL_WINDOW_SIZE: 1_000_000})
        assert len((await peers[0].response(1)).body) > 1_000_000
        peers[0].respond(1, RESPONSE, framed(b""), OK)
        assert await uploading == 0


@virtual_time
async def test_the_timeout_header_has_at_most_eight_digits():
    async with scripted(lambda peer, stream: peer.respond(stream, RESPONSE, REPLY, OK)) as (client, peers):
        for timeout_s in (0.5, 98.5, 100, 42_000):
            await rpcfw.with_options(client.stub(Lab), timeout_s=timeout_s).echo()
        sent = [each.headers["grpc-timeout"] for each in peers[0].streams.values()]
        assert sent == ["500000u", "98500000u", "100000m", "42000000m"]


# Keepalive

CLIENTS = {"channel": None, "cluster": rpcfw.ClusterOptions()}


@pytest.mark.parametrize("kind", CLIENTS)
@virtual_time
async def test_pings_stay_within_the_default_policy_of_grpc_servers(kind):
    """A server disconnects a client after three pings that each follow the previous one within five minutes."""
    options = {"timeout_s": None, "cluster": CLIENTS[kind]}
    async with scripted(lambda peer, stream: None, **options) as (client, peers):
        stub, times = client.stub(Lab), []
        waiting = asyncio.ensure_future(stub.echo())
        await asyncio.sleep(1)
        while now() < 700:
            await error_of(rpcfw.with_options(stub, timeout_s=20).echo())
            times += [now()] * (len(peers[0].seen(ngh2.PingReceived)) - len(times))
        assert len(times) >= 3
        assert sum(later - earlier < 300 for earlier, later in itertools.pairwise(times)) <= 1
        peers[0].respond(1, RESPONSE, REPLY, OK)
        assert await waiting == b"a"
        await asyncio.sleep(200)
        assert len(peers[0].seen(ngh2.PingReceived)) == len(times)  # none without calls


@pytest.mark.parametrize("has_stream", [False, True])
@pytest.mark.parametrize("kind", CLIENTS)
@virtual_time
async def test_a_call_to_a_hung_server_fails_before_its_deadline(kind, has_stream):
    def script(peer, stream):
        peer.respond(stream, RESPONSE, REPLY, None if has_stream else OK, end=False)

    async with scripted(script, timeout_s=30, cluster=CLIENTS[kind]) as (client, peers):
        items = client.stub(Lab).produce(1)
        await anext(items)
        await asyncio.sleep(20)  # an open stream uses up the regular ping
        peers[0].is_silent = True
        error = await error_of(client.stub(Lab).echo())
        assert (error.code, error.executed) == (Code.UNAVAILABLE, None)
        await items.aclose()


@pytest.mark.parametrize("kind", CLIENTS)
@virtual_time
async def test_a_server_that_hangs_during_a_silent_call_is_detected_by_the_next_ping(kind):
    async with scripted(lambda peer, stream: None, timeout_s=400, cluster=CLIENTS[kind]) as (client, peers):
        waiting = asyncio.ensure_future(client.stub(Lab).echo())
        await asyncio.sleep(60)
        peers[0].is_silent = True
        assert (await error_of(waiting)).code is Code.UNAVAILABLE
