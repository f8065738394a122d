"""Data that waits for its turn on a busy link has not stalled, but a peer cannot use that to keep a call open."""

import asyncio

import ngh2
import pytest

import rpcfw
from rpcfw._protocols.grpc.http2.link import ResetCode
from rpcfw._protocols.native.wire.frames import CHUNK
from tests.protocols.grpc.raw import framed
from tests.protocols.grpc.service import Lab, codec_of, error_of, request, served
from tests.protocols.simulated_link import CRAWLING, MIB, both_protocols, on_link, read_all, running
from tests.support.virtual_time import now, virtual_time

STALL_S = 4
ECHO_PATH, ECHO_BODY = request("echo", bytes(100_000))


def on_busy_link(scheme, scenario):
    return on_link(scheme, scenario, CRAWLING, stall_s=STALL_S)


# Requests


@both_protocols
@pytest.mark.parametrize(("count", "size"), [(12, MIB), (60, 200_000), (400, 30_000)])
def test_requests_wait_for_earlier_ones_however_long_those_take(scheme, count, size):
    async def scenario(link):
        return await link.duration_s(asyncio.gather(*(link.stub.store(bytes(size)) for _ in range(count))))

    assert on_busy_link(scheme, scenario) > 10 * STALL_S


@both_protocols
def test_a_request_waits_for_its_turn_among_client_streams(scheme):
    async def scenario(link):
        async with running(*(link.transfer("upload", read_all, item_bytes=MIB) for _ in range(4))):
            await asyncio.sleep(0.5)
            await link.stub.store(bytes(MIB))

    on_busy_link(scheme, scenario)


@both_protocols
def test_a_request_waits_while_the_server_is_sending_replies(scheme):
    async def scenario(link):
        await asyncio.gather(link.stub.store(bytes(4 * MIB)), *(link.stub.export(200_000) for _ in range(60)))

    on_busy_link(scheme, scenario)


def test_a_native_request_stalls_beside_a_download_if_the_client_sends_nothing():
    async def scenario(link):
        download = asyncio.create_task(link.transfer("download", read_all))
        await asyncio.sleep(1)
        link.connection.session.writer.send(CHUNK, 0, 0, 99, MIB, bytes(10))
        error = await asyncio.wait_for(error_of(download), 4 * STALL_S)
        assert error.code is rpcfw.Code.UNAVAILABLE

    on_busy_link("tcp", scenario)


async def seconds_until_timeout(peer, streams, send):
    """Call `send` ten times a second, and return how long it takes until all the requests have timed out."""
    began = now()
    async with asyncio.timeout(100 * STALL_S):
        while not all(peer.streams[stream].ended.is_set() for stream in streams):
            send()
            peer.flush()
            await asyncio.sleep(0.1)
    assert {peer.streams[stream].code for stream in streams} == {"DEADLINE_EXCEEDED"}
    return now() - began


@pytest.mark.parametrize("size", [0, 1, 20])
@virtual_time
async def test_trickling_requests_time_out_together(size):
    async with served(stall_s=STALL_S) as setup:
        peer = await setup.peer()
        streams = [peer.start(ECHO_PATH, ECHO_BODY[:10], end=False) for _ in range(20)]

        def send():
            if not peer.streams[streams[0]].ended.is_set():
                peer.engine.send_data(streams[0], bytes(size))

        assert STALL_S <= await seconds_until_timeout(peer, streams, send) < 2 * STALL_S


@pytest.mark.parametrize("traffic", ["client stream", "calls", "slow requests", "pings"])
@virtual_time
async def test_endless_traffic_does_not_keep_other_requests_open(traffic):
    async with served(stall_s=STALL_S) as setup:
        peer = await setup.peer()
        path, header = request("consume", 0.0, None)
        upload = peer.start(path, header, end=False)
        streams = [peer.start(ECHO_PATH, ECHO_BODY[:10], end=False) for _ in range(20)]
        _, body = request("echo", bytes(2000))
        item = framed(codec_of(Lab, "consume").encode_item(bytes(2000)))

        def send():
            if traffic == "client stream":
                peer.engine.send_data(upload, item)
            elif traffic == "calls":
                peer.start(ECHO_PATH, body)
            elif traffic == "slow requests":
                peer.start(ECHO_PATH, body[:-1], end=False)
            else:
                for _ in range(20):
                    peer.engine.ping(bytes(8))

        assert 9 * STALL_S < await seconds_until_timeout(peer, streams, send) < 11 * STALL_S


@virtual_time
async def test_a_moving_request_keeps_later_ones_open_only_until_it_ends():
    async with served(stall_s=STALL_S) as setup:
        peer = await setup.peer()
        first = peer.start(ECHO_PATH, end=False)
        later = peer.start(ECHO_PATH, end=False)
        for start in range(0, len(ECHO_BODY), 2000):
            peer.engine.send_data(first, ECHO_BODY[start : start + 2000])
            peer.flush()
            await asyncio.sleep(1)
        peer.engine.end_stream(first)
        assert (await peer.response(first)).code == "OK"
        assert not peer.streams[later].ended.is_set()
        assert await seconds_until_timeout(peer, [later], lambda: None) < 2 * STALL_S


@virtual_time
async def test_a_frame_may_take_longer_than_the_stall_timeout():
    async with served(stall_s=STALL_S) as setup:
        peer = await setup.peer()
        await asyncio.sleep(0.1)
        stream = peer.start(*request("echo", bytes(15_000)))
        data = peer.engine.data_to_send()
        for start in range(0, len(data), 1500):
            peer.link.write(data[start : start + 1500])
            await asyncio.sleep(1)
        assert (await peer.response(stream)).code == "OK"


# The end of a response


async def paused_beside_downloads(setup, path, body, *, end):
    """Start a call, fill the link with downloads, and stop reading. Return the peer and the call's stream."""
    peer = await setup.peer(settings={ngh2.Setting.INITIAL_WINDOW_SIZE: 4 * MIB})
    peer.engine.set_local_window_size(64 * MIB)
    peer.flush()
    await asyncio.sleep(0.1)
    peer.link.pause_reading()
    stream = peer.start(path, body, end=end)
    for _ in range(4):
        peer.start(*request("produce", 10, 100_000))
    peer.flush()
    return peer, stream


async def fail_later():
    await asyncio.sleep(1)
    raise rpcfw.RpcError(rpcfw.Code.NOT_FOUND, "no such file")


@virtual_time
async def test_an_error_keeps_its_code_while_the_client_pauses():
    async with served(fail_later) as setup:
        peer, stream = await paused_beside_downloads(setup, *request("act"), end=True)
        await asyncio.sleep(10)
        peer.link.resume_reading()
        response = await peer.response(stream)
        assert (response.code, response.reset) == ("NOT_FOUND", None)


@virtual_time
async def test_an_open_request_is_reset_only_after_its_status_has_been_written():
    async with served() as setup:
        path, _ = request("consume", 0.0, None)
        _, header = request("consume", 1.0, None)
        invalid_item = framed(b"\xff")
        peer, stream = await paused_beside_downloads(setup, path, header + invalid_item, end=False)
        await asyncio.sleep(10)
        peer.link.resume_reading()
        await asyncio.sleep(3)
        response = peer.streams[stream]
        assert (response.code, response.reset) == ("INVALID_ARGUMENT", ResetCode.NO_ERROR)


@pytest.mark.parametrize("window", ["stream", "connection"])
@pytest.mark.parametrize("is_request_open", [False, True])
@virtual_time
async def test_trailers_wait_for_a_window_that_the_last_item_has_used_up(window, is_request_open):
    async with served(stall_s=STALL_S) as setup:
        settings = {ngh2.Setting.INITIAL_WINDOW_SIZE: MIB} if window == "connection" else None
        peer = await setup.peer(settings=settings, auto_window_update=False)
        if window == "stream":
            peer.engine.set_local_window_size(MIB)
        _, item = request("echo", bytes(65_526))
        assert len(item) == 65_535
        stream = peer.start(request("chat", None)[0], item, end=False)
        peer.flush()
        await asyncio.sleep(1)
        if is_request_open:
            peer.engine.send_data(stream, request("echo", b"stop")[1])
        else:
            peer.engine.end_stream(stream)
        peer.flush()
        await asyncio.sleep(5 * STALL_S)
        peer.engine.acknowledge_received_data(len(item), stream)
        assert (await peer.response(stream)).code == ("ABORTED" if is_request_open else "OK")


@virtual_time
async def test_a_client_that_never_reads_its_status_is_disconnected():
    async with served(fail_later, stall_s=STALL_S, keepalive_s=None) as setup:
        await paused_beside_downloads(setup, *request("act"), end=True)
        await asyncio.sleep(2 * STALL_S)
        assert setup.server.connections == 0


@virtual_time
async def test_keepalive_disconnects_a_client_that_never_reads_its_streams():
    async with served(keepalive_s=5, keepalive_timeout_s=5) as setup:
        await paused_beside_downloads(setup, *request("produce", 1, 1), end=True)
        await asyncio.sleep(15)
        assert setup.server.connections == 0
