"""Flow control windows grow on a distant link, and the transfers of a gRPC connection take turns."""

import asyncio
import contextlib
import copy
import dataclasses
import gc
from collections.abc import AsyncIterator
from unittest import mock

import ngh2
import pytest

import rpcfw
from rpcfw import ConnectionLimits, ConnectionOptions, Limits
from rpcfw._core.limits import has_growing_windows
from rpcfw._protocols.grpc.http2.turns import Turns
from rpcfw.config import Options
from rpcfw.grpc import Grpc
from rpcfw.testing import Conditions, simulate
from rpcfw.testing._network import tcp
from tests.protocols.grpc.raw import Peer, codec_of, framed
from tests.seed import seeded_rng

KIB, MIB = 1024, 1024 * 1024
ROUND_TRIP_S = 0.1
FAR = Conditions(latency_s=ROUND_TRIP_S / 2, bandwidth_bytes_s=25_000_000)
NEAR = Conditions(latency_s=0.001, bandwidth_bytes_s=25_000_000)
SLOW = Conditions(latency_s=0.001, bandwidth_bytes_s=5_000_000)
FIXED = ConnectionLimits(window_bytes=256 * KIB)

both_protocols = pytest.mark.parametrize("scheme", ["tcp", "grpc"])
both_directions = pytest.mark.parametrize("direction", ["download", "upload"])


@rpcfw.service("tests.distance.Shelf")
class Shelf:
    def __init__(self):
        self.produced_bytes = 0
        self.reader = None
        self.notes = []

    async def download(self, items: int, item_bytes: int, fails: bool = False) -> AsyncIterator[bytes]:
        for number in range(items):
            self.produced_bytes += item_bytes
            yield bytes([number % 256]) * item_bytes
        if fails:
            raise rpcfw.RpcError(rpcfw.Code.ABORTED, "the producer failed")

    async def upload(self, content: AsyncIterator[bytes]) -> None:
        await self.reader(content)

    async def export(self, size: int) -> bytes:
        return bytes(size)

    async def store(self, data: bytes) -> None: ...

    @rpcfw.method(oneway=True)
    async def note(self, number: int, data: bytes) -> None:
        self.notes.append(number)


class Link:
    """A client and a server in a simulation."""

    def __init__(self, simulation, server, shelf, client):
        self.simulation, self.server, self.shelf, self.client = simulation, server, shelf, client
        self.stub = client.stub(Shelf)
        (self.connection,) = client.channels[0].connections

    @property
    def now(self):
        return self.simulation.elapsed_s

    @property
    def used_bytes(self):
        """The memory that both sides have reserved."""
        session = self.connection.session
        budget = getattr(session, "budget", None) or self.connection.budget
        return budget.used + self.server._resources.budget.used

    async def transfer(self, direction, reader, items=100_000, item_bytes=32 * KIB, fails=False):
        """Send a stream to `reader`, which runs on the receiving side."""
        if direction == "download":
            await reader(self.stub.download(items, item_bytes, fails))
        else:
            self.shelf.reader = reader
            await self.stub.upload(self.shelf.download(items, item_bytes, fails))

    async def duration_s(self, awaitable):
        began = self.now
        await awaitable
        return self.now - began


def on_link(scheme, scenario, conditions=FAR, connection=None, max_memory_bytes=512 * MIB):
    """Simulate `scenario(link)`, and return its result."""
    connection, shelf, servers = connection or ConnectionLimits(), Shelf(), []

    async def serve(host):
        limits = Limits(connection=connection, max_memory_bytes=max_memory_bytes)
        protocols = [Grpc(reflection=False)]
        async with rpcfw.serve(shelf, listen="tcp://far:7000", limits=limits, protocols=protocols) as server:
            servers.append(server)
            await server.wait_closed()

    async def main(simulation):
        simulation.host("far", serve)
        await asyncio.sleep(1)
        options = ConnectionOptions(settings=connection, max_memory_bytes=max_memory_bytes)
        async with rpcfw.connect(
            f"{scheme}://far:7000", options=options, timeout_s=600, retry=None
        ) as client:
            await client.ready(Shelf)
            return await scenario(Link(simulation, servers[0], shelf, client))

    # The simulated kernel does not tune its buffers, whose usual size would limit a distant link.
    size = tcp.SEND_BUFFER_BYTES if conditions is SLOW else 16 * MIB
    with mock.patch.multiple(tcp, SEND_BUFFER_BYTES=size, RECEIVE_BUFFER_BYTES=size):
        return simulate(main, seed=1, permute=False, conditions=conditions)


async def read(content, items):
    for _ in range(items):
        await anext(content)


async def read_all(content):
    async for _ in content:
        pass


@contextlib.asynccontextmanager
async def running(*coroutines):
    tasks = [asyncio.create_task(each) for each in coroutines]
    try:
        yield
        assert not any(task.done() for task in tasks)
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks)


@both_protocols
@both_directions
@pytest.mark.parametrize("item_bytes", [32 * KIB, MIB])
def test_a_stream_fills_a_distant_link(scheme, direction, item_bytes):
    async def scenario(link):
        rates = []

        async def reader(content):
            await read(content, 20 * MIB // item_bytes)
            rates.append(20 * MIB / await link.duration_s(read(content, 20 * MIB // item_bytes)))

        await link.transfer(direction, reader, 40 * MIB // item_bytes, item_bytes)
        return rates[0]

    assert on_link(scheme, scenario) > 0.9 * FAR.bandwidth_bytes_s


@both_protocols
@both_directions
@pytest.mark.parametrize("reason", ["near peer", "slow reader", "explicit window", "full budget"])
def test_a_window_keeps_its_size(scheme, direction, reason):
    async def scenario(link):
        leads = []
        if reason == "full budget":
            link.server._resources.budget.take(200 * MIB)
            (getattr(link.connection, "budget", None) or link.connection.session.budget).take(200 * MIB)

        async def reader(content):
            for _ in range(150):
                await anext(content)
                if reason == "slow reader":
                    await asyncio.sleep(0.1)
            await asyncio.sleep(2)
            leads.append(link.shelf.produced_bytes - 150 * 32 * KIB)

        await link.transfer(direction, reader)
        return leads[0]

    conditions = NEAR if reason == "near peer" else FAR
    lead = on_link(scheme, scenario, conditions, FIXED if reason == "explicit window" else None)
    assert lead <= 3 * 256 * KIB


@both_protocols
@pytest.mark.parametrize(("max_memory_bytes", "most"), [(8 * MIB, 2 * MIB), (512 * MIB, 32 * MIB)])
def test_growth_is_limited_by_the_budget_and_for_each_connection(scheme, max_memory_bytes, most):
    async def scenario(link):
        stalled = asyncio.Queue()

        async def reader(content):
            await read(content, 16 * MIB // (60 * KIB))
            stalled.put_nowait(None)
            await asyncio.Event().wait()

        async with running(*(link.transfer("upload", reader, 400, 60 * KIB) for _ in range(6))):
            for _ in range(6):
                await stalled.get()
            return link.used_bytes

    used = on_link(scheme, scenario, Conditions(latency_s=0.05), max_memory_bytes=max_memory_bytes)
    assert most / 2 < used <= most


@both_protocols
def test_large_items_use_the_memory_of_the_growth(scheme):
    async def scenario(link):
        async def reader(content):
            await read(content, 100)
            grown_bytes = link.connection.session.grown_bytes
            await asyncio.sleep(2)
            client_bytes = link.used_bytes - link.server._resources.budget.used
            assert MIB < grown_bytes <= client_bytes <= grown_bytes + 512 * KIB

        await link.transfer("download", reader, item_bytes=128 * KIB)

    on_link(scheme, scenario)


def test_a_large_grpc_reply_needs_few_round_trips_and_no_further_memory():
    async def scenario(link):
        took_s = await link.duration_s(link.stub.export(15_000_000))
        assert link.used_bytes == 0
        return took_s

    assert on_link("grpc", scenario) < 15 * ROUND_TRIP_S
    assert on_link("grpc", scenario, max_memory_bytes=15_100_000) < 60 * ROUND_TRIP_S


def test_a_repeated_large_grpc_reply_starts_with_a_wide_window():
    async def scenario(link):
        sizes = [1_000_000, 1_000_000, 10, 1_000_000]
        round_trips = [await link.duration_s(link.stub.export(size)) / ROUND_TRIP_S for size in sizes]
        assert link.used_bytes == 0
        return round_trips

    first, second, _, after_a_small_one = on_link("grpc", scenario)
    assert second < 1.5 < 2.5 < min(first, after_a_small_one)
    assert min(on_link("grpc", scenario, connection=FIXED)[:2]) > 4


ENDINGS = [
    "finished",
    "unread",
    "closed",
    "dropped",
    "cancelled",
    "producer fails",
    "reader fails",
    "disconnected",
]


@both_protocols
@both_directions
def test_the_budget_is_whole_however_a_stream_ends(scheme, direction):
    rng = seeded_rng()

    async def scenario(link):
        kept = []
        for ending in [*rng.sample(ENDINGS[:-1], k=len(ENDINGS) - 1), "disconnected"]:
            item_bytes = rng.choice([20 * KIB, 100 * KIB, 400 * KIB])
            first_items = rng.randrange(3 * MIB, 4 * MIB) // item_bytes
            has_grown = asyncio.get_running_loop().create_future()

            async def reader(content, ending=ending, first_items=first_items, has_grown=has_grown):
                await read(content, first_items)
                has_grown.set_result(link.used_bytes > 0)
                if ending == "reader fails":
                    raise rpcfw.RpcError(rpcfw.Code.ABORTED, "the reader failed")
                if ending == "closed":
                    await content.aclose()
                elif ending == "unread":
                    await asyncio.sleep(2)
                elif ending != "dropped":
                    if ending != "cancelled":
                        kept.append(content)
                    await read_all(content)

            is_endless = ending in ("closed", "dropped", "cancelled", "disconnected")
            items = 100_000 if is_endless else first_items + 2 * MIB // item_bytes
            task = asyncio.create_task(
                link.transfer(direction, reader, items, item_bytes, ending == "producer fails")
            )
            assert await has_grown, ending
            if ending == "cancelled":
                task.cancel()
            elif ending == "disconnected":
                link.connection.session.abort("the link was cut")
            await asyncio.gather(task, return_exceptions=True)
            del task
            await asyncio.sleep(0)
            gc.collect(1)
            await asyncio.sleep(5)
            assert link.used_bytes == link.connection.session.grown_bytes == 0, ending

    on_link(scheme, scenario)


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


@pytest.mark.parametrize("window_bytes", [64 * KIB, MIB])
def test_a_grpc_call_is_answered_if_downloads_use_up_the_window_of_the_connection(window_bytes):
    async def scenario(link):
        peer = await Peer.open("tcp://far:7000", settings={ngh2.Setting.INITIAL_WINDOW_SIZE: 4 * MIB})
        peer.engine.set_local_window_size(window_bytes)
        download, store = codec_of(Shelf, "download"), codec_of(Shelf, "store")
        request = framed(download.encode_request((100_000, 32 * KIB, False)))
        downloads = [peer.start(download.path, request) for _ in range(8)]
        peer.flush()
        await asyncio.sleep(1)
        async with asyncio.timeout(3 * ROUND_TRIP_S):
            assert (await peer.response(peer.start(store.path, framed(b"")))).code == "OK"
        await asyncio.sleep(1)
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


def test_only_the_default_window_grows_and_copies_keep_that():
    default = ConnectionLimits()
    copies = dataclasses.replace(default, max_streams=5), copy.deepcopy(default)
    assert all(map(has_growing_windows, [default, *copies]))
    for given, grows in [({"max_streams": 5}, True), ({"window_bytes": 256 * KIB}, False)]:
        configured = Options(server={"limits": {"connection": given}}).server.limits.build()
        assert has_growing_windows(configured.connection) == grows
    assert default.window_bytes == FIXED.window_bytes
    assert not has_growing_windows(FIXED)
    assert not has_growing_windows(dataclasses.replace(default, window_bytes=256 * KIB))


def test_a_large_request_keeps_its_data_while_its_headers_are_queued():
    engine = ngh2.Connection(ngh2.Role.CLIENT)
    engine.initiate_connection()
    head = {b":method": b"POST", b":scheme": b"http", b":authority": b"far", b":path": b"/"}
    stream = engine.send_request([*head.items()])
    turns = Turns(engine)
    turns.add(stream, bytes(MIB), ())
    for _ in range(3):
        turns.submit_next(256 * KIB)
    assert engine.queued_body_size(stream) + turns.size_of(stream) == MIB
    assert not turns.stalled
