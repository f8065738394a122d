"""The gRPC client only resends a refused call that has certainly not run, and keeps to a proxy's limit on requests."""

import asyncio
import contextlib
from unittest import mock

import ngh2
import pytest

import rpcfw
from rpcfw import Code
from rpcfw._protocols.grpc.http2.link import ALLOWS_PINGS
from rpcfw.balancer import ConsistentHash
from rpcfw.grpc import Grpc
from rpcfw.middleware import Broadcast, Retry
from rpcfw.transport import default_transports
from tests.protocols.grpc.raw import OK, RESPONSE, codec_of, framed, scripted
from tests.protocols.grpc.service import Lab, error_of, stream_of
from tests.support.virtual_time import virtual_time

REPLY = framed(codec_of(Lab, "echo").encode_result(b"a"))
RPCFW, C_CORE = {ALLOWS_PINGS: 1}, {0xFE03: 1}
PLAIN, CLUSTER = {}, {"cluster": rpcfw.ClusterOptions(breaker=None)}
both_clients = pytest.mark.parametrize("options", [PLAIN, CLUSTER], ids=["plain", "cluster"])


def refuse(peer, stream):
    peer.engine.reset_stream(stream, ngh2.ErrorCode.REFUSED_STREAM)


def refuse_first(peer, stream):
    if stream == 1:
        refuse(peer, stream)
    else:
        peer.respond(stream, RESPONSE, REPLY, OK)


def limited_to(requests):
    """Return the script of a proxy that ends a connection after some requests, as nginx does."""

    def script(peer, stream):
        last_stream = 2 * requests - 1
        if stream == last_stream:
            peer.engine.send_goaway(last_stream_id=last_stream)
        if stream <= last_stream:
            asyncio.get_running_loop().call_later(0.01, peer.respond, stream, RESPONSE, framed(b""), OK)

    return script


def count_requests(peers):
    return sum(len(peer.streams) for peer in peers)


@pytest.mark.parametrize("settings", [RPCFW, C_CORE], ids=["rpcfw", "C core"])
@virtual_time
async def test_a_call_that_a_known_server_refuses_is_resent(settings):
    async with scripted(refuse_first, settings) as (client, _):
        assert await client.stub(Lab).echo() == b"a"


@both_clients
@virtual_time
async def test_a_call_that_a_proxy_refuses_may_have_run(options):
    async with scripted(refuse_first, retry=Retry(), **options) as (client, peers):
        error = await error_of(client.stub(Lab).echo())
        assert (error.code, error.executed, count_requests(peers)) == (Code.UNAVAILABLE, None, 1)


@virtual_time
async def test_an_idempotent_call_that_a_proxy_refuses_is_retried():
    async with scripted(refuse_first, retry=Retry()) as (client, _):
        assert await client.stub(Lab).read() == "a"


@virtual_time
async def test_a_refusal_within_the_last_stream_of_a_goaway_is_not_believed():
    def script(peer, stream):
        peer.engine.send_goaway(last_stream_id=stream)
        peer.flush()
        refuse(peer, stream)

    async with scripted(script) as (client, peers):
        error = await error_of(client.stub(Lab).echo())
        assert (error.code, error.executed, count_requests(peers)) == (Code.UNAVAILABLE, None, 1)


@pytest.mark.parametrize(("options", "requests"), [(PLAIN, 2), (CLUSTER, 10)], ids=["plain", "cluster"])
@virtual_time
async def test_a_server_that_refuses_every_call_gets_a_limited_number_of_resends(options, requests):
    def script(peer, stream):
        if stream < 1000:  # otherwise a client without a limit would never let the virtual time advance
            refuse(peer, stream)

    async with scripted(script, C_CORE, **options) as (client, peers):
        error = await error_of(client.stub(Lab).echo())
        assert (error.code, error.executed, count_requests(peers)) == (Code.UNAVAILABLE, False, requests)
        assert "calls_per_connection" not in error.message


@virtual_time
async def test_an_upload_beyond_a_proxys_limit_names_the_option():
    async with scripted(limited_to(1)) as (client, _):
        lab = client.stub(Lab)
        await client.ready(Lab)
        _, error = await asyncio.gather(lab.echo(), error_of(lab.consume(0, stream_of([b"a"]))))
    assert error.executed is False
    assert "calls_per_connection" in error.message


@virtual_time
async def test_a_one_way_call_beyond_a_proxys_limit_is_logged_and_not_resent(caplog):
    async with scripted(limited_to(1)) as (client, peers):
        await client.ready(Lab)
        await asyncio.gather(*(client.stub(Lab).note(b"") for _ in range(2)))
        await asyncio.sleep(1)
    assert len(peers) == 1
    assert "calls_per_connection" in caplog.text


@both_clients
@pytest.mark.parametrize("max_streams", [3, 1000])
@virtual_time
async def test_calls_per_connection_keeps_every_call_within_a_proxys_limit(options, max_streams, caplog):
    settings = {ngh2.Setting.MAX_CONCURRENT_STREAMS: max_streams}
    async with scripted(limited_to(10), settings, "&calls_per_connection=10", **options) as (client, peers):
        lab = client.stub(Lab)
        await asyncio.gather(*(lab.consume(0, stream_of([b"a"])) for _ in range(45)))
        await asyncio.gather(*(lab.echo() for _ in range(45)))
        for _ in range(45):
            await lab.note(b"")
        await asyncio.sleep(1)
        assert [len(peer.streams) for peer in peers] == [*[10] * 13, 5]
        assert [peer.lost.is_set() for peer in peers] == [*[True] * 13, False]
    assert not caplog.text


@virtual_time
async def test_calls_per_connection_closes_a_used_connection_without_a_goaway():
    async with scripted(limited_to(1000), query="&calls_per_connection=2") as (client, peers):
        for _ in range(3):
            await client.stub(Lab).echo()
        assert [peer.lost.is_set() for peer in peers] == [True, False]


@virtual_time
async def test_a_node_keeps_its_keys_and_broadcasts_while_its_connection_is_replaced():
    transports, labs = default_transports(), {name: Lab(name) for name in "ab"}
    urls = [f"mem://{name}?protocol=grpc&calls_per_connection=3" for name in labs]
    options = {"balancer": ConsistentHash(lambda call: b"key"), "middleware": [Broadcast("t.Lab.echo")]}
    async with contextlib.AsyncExitStack() as stack:
        for name, lab in labs.items():
            server = rpcfw.serve(
                lab, listen=f"mem://{name}", transports=transports, protocols=[Grpc(reflection=False)]
            )
            await stack.enter_async_context(server)
        client = await stack.enter_async_context(rpcfw.connect(*urls, transports=transports, **options))
        await client.ready(Lab, nodes=2)
        assert len({await client.stub(Lab).who() for _ in range(20)}) == 1
        for _ in range(20):
            assert await client.stub(Lab).echo(b"a") == b"a"


@virtual_time
async def test_a_node_whose_next_connection_fails_goes_down():
    events, transports = [], default_transports()
    cluster = rpcfw.ClusterOptions(on_event=lambda event: events.append(event.kind.name))
    url = "mem://a?protocol=grpc&calls_per_connection=1"
    async with (
        rpcfw.serve(
            Lab(), listen="mem://a", transports=transports, protocols=[Grpc(reflection=False)]
        ) as server,
        rpcfw.connect(url, transports=transports, cluster=cluster) as client,
    ):
        await client.ready(Lab)
        server._connections.hang_up()
        await client.stub(Lab).echo()
        await asyncio.sleep(1)
        assert events[-1] == "DOWN"


@pytest.mark.parametrize("url", ["grpc://127.0.0.1:1", "rpcfw://127.0.0.1:1"])
@pytest.mark.parametrize("value", ["0", "-1", "1.5", "many"])
def test_calls_per_connection_must_be_a_positive_integer(url, value):
    with pytest.raises(ValueError, match=f"calls_per_connection must be a positive integer, got '{value}'"):
        rpcfw.connect(f"{url}?calls_per_connection={value}")


NGINX = {ngh2.Setting.MAX_CONCURRENT_STREAMS: 128}


def never_respond(peer, stream):
    pass


def fail(peer, stream):
    peer.respond(stream, {**RESPONSE, "grpc-status": Code.NOT_FOUND.value})


@pytest.mark.parametrize(
    ("settings", "script", "reserved"),
    [(NGINX, never_respond, 20), (NGINX | RPCFW, never_respond, 0), (NGINX, fail, 0)],
    ids=["cancelled at a proxy", "cancelled at a server", "failed"],
)
@virtual_time
async def test_a_cancelled_call_keeps_its_stream_until_a_proxy_has_answered(settings, script, reserved):
    async with scripted(script, settings, timeout_s=60) as (client, peers):
        lab = client.stub(Lab)
        first = asyncio.gather(*(lab.echo() for _ in range(20)), return_exceptions=True)
        await asyncio.sleep(1)
        (peer,) = peers
        peer.script = never_respond
        with mock.patch.object(peer, "flush"):  # its frames are queued
            first.cancel()
            await asyncio.sleep(1)
            calls = asyncio.gather(*(lab.echo() for _ in range(200)), return_exceptions=True)
            await asyncio.sleep(1)
            assert count_requests(peers) == 20 + 128 - reserved
        peer.flush()
        await asyncio.sleep(0.1)
        assert count_requests(peers) == 20 + 128
    await calls


@virtual_time
async def test_cancelled_calls_only_occupy_the_streams_of_a_silent_proxy_for_a_while():
    async with scripted(never_respond, NGINX, timeout_s=1) as (client, peers):
        await client.ready(Lab)
        lab = client.stub(Lab)
        with mock.patch.object(peers[0], "flush"):
            await asyncio.gather(*(error_of(lab.echo()) for _ in range(128)))
            error = await error_of(lab.echo())
            assert "limit of 128 concurrent calls" in error.message
            assert "has not confirmed the cancellation of 128 calls" in error.message
            await asyncio.sleep(5)
            await error_of(lab.echo())
            assert count_requests(peers) == 129
