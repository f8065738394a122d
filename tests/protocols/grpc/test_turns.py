"""The transfers of a gRPC connection take turns."""

import asyncio
from unittest import mock

import ngh2
import pytest

from rpcfw import ConnectionLimits
from rpcfw._protocols.grpc.http2.turns import Turns
from tests.protocols.grpc.raw import OK, RESPONSE, Peer, codec_of, framed, scripted
from tests.protocols.grpc.service import Lab
from tests.protocols.simulated_link import (
    FAR,
    FIXED,
    KIB,
    MIB,
    NEAR,
    ROUND_TRIP_S,
    SLOW,
    Shelf,
    both_directions,
    on_link,
    read_all,
    running,
)
from tests.seed import seeded_rng
from tests.support.virtual_time import now, virtual_time


@pytest.mark.parametrize("item_bytes", [4 * KIB, 300 * KIB])
@both_directions
def test_a_grpc_call_is_answered_beside_transfers_that_fill_the_link(direction, item_bytes):
    async def scenario(link):
        counts = []

        async def reader(content):
            counts.append(count := [0])
            async for item in content:
                assert item == bytes([count[0] % 256]) * item_bytes
                count[0] += 1

        async with running(*(link.transfer(direction, reader, item_bytes=item_bytes) for _ in range(8))):
            await asyncio.sleep(1)
            async with asyncio.timeout(1):
                await link.stub.store(b"a")
            await asyncio.sleep(1)
            assert len(counts) == 8
            assert min(counts)[0] * 2 >= max(counts)[0]

    on_link("grpc", scenario, SLOW)


@pytest.mark.parametrize("method", ["export", "store"])
def test_a_grpc_call_and_a_short_stream_pass_large_messages(method):
    async def scenario(link):
        argument = 8 * MIB if method == "export" else bytes(8 * MIB)
        async with running(*(getattr(link.stub, method)(argument) for _ in range(4))):
            await asyncio.sleep(0.5)
            async with asyncio.timeout(1):
                await link.stub.store(b"a")
            async with asyncio.timeout(1):
                await link.transfer("download" if method == "export" else "upload", read_all, 3, 10)

    on_link("grpc", scenario, SLOW, ConnectionLimits(window_bytes=4 * MIB))


def test_paused_grpc_downloads_cost_other_calls_nothing_and_can_continue():
    async def scenario(link):
        await link.stub.export(1)  # the first reply has the trailer of the version check, and so takes a turn
        downloads = [link.stub.download(3, MIB) for _ in range(20)]
        for each in downloads:
            await anext(each)
        await asyncio.sleep(5)
        with mock.patch.object(Turns, "_submit_from") as scan:
            await link.stub.export(1)
        assert not scan.called
        assert [len([item async for item in each]) for each in downloads] == [2] * 20

    on_link("grpc", scenario, NEAR)


@pytest.mark.parametrize("opening", ["update", "settings"])
def test_a_stalled_grpc_message_continues_however_its_window_opens(opening):
    async def scenario(link):
        peer = await Peer.open("tcp://far:7000", auto_window_update=False)
        peer.engine.set_local_window_size(16 * MIB)
        codec = codec_of(Shelf, "export")
        stream = peer.start(codec.path, framed(codec.encode_request((MIB,))))
        peer.flush()
        await asyncio.sleep(1)
        assert not peer.streams[stream].ended.is_set()
        if opening == "update":
            peer.engine.set_local_window_size(2 * MIB, stream_id=stream)
        else:
            peer.engine.update_settings({ngh2.Setting.INITIAL_WINDOW_SIZE: 2 * MIB})
        assert (await asyncio.wait_for(peer.response(stream), 5)).code == "OK"
        peer.close()

    on_link("grpc", scenario, NEAR)


def test_turns_let_large_items_use_the_whole_of_a_fixed_window():
    async def scenario(link):
        return await link.duration_s(read_all(link.stub.download(20, 256 * KIB)))

    assert on_link("grpc", scenario, connection=FIXED) < 24 * ROUND_TRIP_S


@pytest.mark.parametrize("method", ["export", "store"])
def test_large_grpc_messages_finish_one_after_another(method):
    async def scenario(link):
        argument = 2_000_000 if method == "export" else bytes(2_000_000)
        calls = [link.duration_s(getattr(link.stub, method)(argument)) for _ in range(10)]
        return await asyncio.gather(*calls)

    durations_s = sorted(on_link("grpc", scenario, SLOW))
    assert durations_s[4] < 0.75 * durations_s[9]


@pytest.mark.parametrize("count", [8, 32])
@pytest.mark.parametrize("window_bytes", [64 * KIB, MIB])
def test_a_grpc_call_is_answered_if_downloads_use_up_the_window_of_the_connection(window_bytes, count):
    async def scenario(link):
        peer = await Peer.open("tcp://far:7000", settings={ngh2.Setting.INITIAL_WINDOW_SIZE: 4 * MIB})
        peer.engine.set_local_window_size(window_bytes)
        download, store = codec_of(Shelf, "download"), codec_of(Shelf, "store")
        request = framed(download.encode_request((100_000, 32 * KIB, False)))
        downloads = [peer.start(download.path, request) for _ in range(count)]
        peer.flush()
        await asyncio.sleep(1)
        async with asyncio.timeout(3 * ROUND_TRIP_S):
            assert (await peer.response(peer.start(store.path, framed(b"")))).code == "OK"
        await asyncio.sleep(count / 8)
        assert all(peer.streams[stream].body for stream in downloads)
        peer.close()

    on_link("grpc", scenario)


@pytest.mark.parametrize("is_concurrent", [False, True])
def test_one_way_grpc_calls_keep_their_order(is_concurrent):
    async def scenario(link):
        calls = [link.stub.note(number, bytes(10 if number % 2 else 300 * KIB)) for number in range(8)]
        if is_concurrent:
            await asyncio.gather(*calls)
        else:
            for call in calls:
                await call
        await asyncio.sleep(5)
        return link.shelf.notes

    assert on_link("grpc", scenario, SLOW, ConnectionLimits(window_bytes=MIB)) == [*range(8)]


def test_a_large_request_keeps_its_data_while_its_headers_are_queued():
    engine = ngh2.Connection(ngh2.Role.CLIENT)
    engine.initiate_connection()
    head = {b":method": b"POST", b":scheme": b"http", b":authority": b"far", b":path": b"/"}
    stream = engine.send_request([*head.items()])
    turns = Turns(engine)
    turns.add_last(stream, bytes(MIB), ())
    for _ in range(3):
        turns.submit_next(256 * KIB)
    assert engine.queued_body_size(stream) + turns.size_of(stream) == MIB
    assert not turns.stalled


@pytest.mark.parametrize("size", [100_000, 256 * KIB + 1, 300_000, 2 * MIB + 1000, 2_120_000])
def test_awaited_one_way_calls_keep_their_order_if_their_end_must_wait_for_the_window(size):
    async def scenario(link):
        for number in range(6):
            await link.stub.note(number, bytes(10 if number % 2 else size))
        await asyncio.sleep(5)
        return link.shelf.notes

    assert on_link("grpc", scenario, NEAR) == [*range(6)]


def test_a_window_of_one_byte_costs_the_server_few_turns():
    streams, window_bytes = 20, 4096

    async def scenario(link):
        settings = {ngh2.Setting.INITIAL_WINDOW_SIZE: window_bytes}
        peer = await Peer.open("tcp://far:7000", settings=settings, auto_window_update=False)
        peer.engine.set_local_window_size(streams * window_bytes + 1)
        codec = codec_of(Shelf, "export")
        with mock.patch.object(Turns, "submit_next", autospec=True, side_effect=Turns.submit_next) as turn:
            for _ in range(streams):
                peer.start(codec.path, framed(codec.encode_request((300_000,))))
            peer.flush()
            await asyncio.sleep(1)
        assert [len(each.body) for each in peer.streams.values()] == [window_bytes] * streams
        assert turn.call_count < 100
        peer.close()

    on_link("grpc", scenario, NEAR)


@pytest.mark.parametrize("direction", ["upload", "download"])
def test_concurrent_streams_of_large_items_need_the_receivers_memory_for_few_of_them(direction):
    async def scenario(link):
        receiver = link.server._resources if direction == "upload" else link.connection
        receiver.budget.limit = 12 * MIB
        await asyncio.gather(*(link.transfer(direction, read_all, 2, 3_000_000) for _ in range(12)))
        assert link.used_bytes == 0

    on_link("grpc", scenario, SLOW)


@both_directions
def test_a_complete_item_does_not_count_toward_the_receivers_memory(direction):
    async def scenario(link):
        receiver = link.server._resources if direction == "upload" else link.connection
        used_bytes = []

        async def reader(content):
            await anext(content)
            used_bytes.append(receiver.budget.used)

        await link.transfer(direction, reader, 3, MIB)
        return used_bytes

    assert on_link("grpc", scenario, NEAR) == [0]


def test_an_upload_that_ends_in_the_middle_of_an_item_returns_its_memory():
    async def scenario(link):
        async with running(link.transfer("upload", read_all, 1, 8 * MIB)):
            await asyncio.sleep(0.5)
            assert link.used_bytes > MIB
        await asyncio.sleep(5)
        assert link.used_bytes == 0

    on_link("grpc", scenario, SLOW)


@pytest.mark.parametrize("is_stream", [False, True], ids=["replies", "streams"])
def test_a_stream_of_smaller_items_passes_large_messages(is_stream):
    async def scenario(link):
        def fetch():
            return read_all(link.stub.download(10, 4 * MIB)) if is_stream else link.stub.export(4 * MIB)

        async def fetch_many():
            await asyncio.gather(*(fetch() for _ in range(8)))

        async with running(fetch_many()):
            await asyncio.sleep(0.5)
            return await link.duration_s(read_all(link.stub.download(3, 600_000)))

    assert on_link("grpc", scenario, SLOW) < 4


def test_a_large_reply_arrives_beside_paused_downloads():
    async def scenario(link):
        downloads = [link.stub.download(3, MIB) for _ in range(40)]
        for each in downloads:
            await anext(each)
        async with asyncio.timeout(5):
            assert await link.stub.export(MIB) == bytes(MIB)

    on_link("grpc", scenario, NEAR)


class RecordingEngine:
    """Wraps ngh2, and records the size of the data that it has written with a limit."""

    def __init__(self, engine):
        self.engine, self.limited_bytes = engine, 0

    def __getattr__(self, name):
        return getattr(self.engine, name)

    def data_to_send(self, limit):
        data = self.engine.data_to_send(limit)
        if limit is not None:
            self.limited_bytes += len(data)
        return data


def test_turns_are_written_without_the_copy_that_a_limit_causes():
    async def scenario(link):
        session = link.connection.session
        session._engine = engine = RecordingEngine(session._engine)
        await link.stub.store(bytes(4 * MIB))
        return engine.limited_bytes

    assert on_link("grpc", scenario, NEAR) < 64 * KIB


def test_a_series_of_large_one_way_calls_does_not_wait_for_round_trips():
    async def scenario(link):
        async def send():
            for number in range(7):  # as many as fit in the window
                await link.stub.note(number, bytes(300_000))

        assert await link.duration_s(send()) < 2 * ROUND_TRIP_S
        await asyncio.sleep(5)
        return link.shelf.notes

    assert on_link("grpc", scenario) == [*range(7)]


@pytest.mark.parametrize(("timeout_s", "most_s"), [(1, 0.5), (60, 1)])
@virtual_time
async def test_small_one_way_calls_are_sent_although_the_rest_of_a_large_one_is_stuck(timeout_s, most_s):
    async with scripted(lambda *_: None, timeout_s=timeout_s) as (client, peers):
        await client.ready(Lab)
        peers[0].engine.set_local_window_size(MIB)
        peers[0].flush()
        with mock.patch.object(peers[0], "flush"):  # so that no window is returned
            began = now()
            for size in (90_000, 1, 1, 1):
                await client.stub(Lab).note(bytes(size))
            assert now() - began == pytest.approx(most_s)
            await asyncio.sleep(0.1)
            assert [each.ended.is_set() for each in peers[0].streams.values()] == [False, True, True, True]
        peers[0].flush()
        await asyncio.sleep(0.1)
        for stream in list(peers[0].streams):
            peers[0].respond(stream, RESPONSE, framed(b""), OK)


@pytest.mark.parametrize("conditions", [NEAR, FAR, SLOW], ids=["near", "far", "slow"])
def test_awaited_one_way_calls_of_random_sizes_keep_their_order(conditions):
    rng = seeded_rng()

    async def scenario(link):
        for number in range(40):
            size = rng.choice([0, 64 * KIB, 256 * KIB, 256 * KIB, 2 * MIB]) + rng.randrange(-20, 70_000)
            await link.stub.note(number, bytes(abs(size)))
        await asyncio.sleep(10)
        return link.shelf.notes

    assert on_link("grpc", scenario, conditions) == [*range(40)]
