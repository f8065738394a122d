"""Flow control windows grow on a distant link."""

import asyncio
import copy
import dataclasses
import gc
import json
from collections.abc import AsyncIterator

import pytest

import rpcfw
from rpcfw import ConnectionLimits
from rpcfw.config import Options
from rpcfw.testing import Conditions
from tests.protocols.simulated_link import (
    FAR,
    FIXED,
    KIB,
    MIB,
    NEAR,
    ROUND_TRIP_S,
    both_directions,
    both_protocols,
    on_link,
    read,
    read_all,
    running,
)
from tests.seed import seeded_rng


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


def test_the_default_window_stays_unset_in_copies_and_in_the_configuration():
    default = ConnectionLimits()
    saved = ConnectionLimits(**json.loads(json.dumps(dataclasses.asdict(default))))
    copies = dataclasses.replace(default, max_streams=5), copy.deepcopy(default), saved
    assert [each.window_bytes for each in copies] == [None] * 3
    for given in ({"max_streams": 5}, {"window_bytes": 256 * KIB}):
        configured = Options(server={"limits": {"connection": given}}).server.limits.build()
        assert configured.connection.window_bytes == given.get("window_bytes")
    assert default.initial_window_bytes == FIXED.window_bytes


@both_protocols
@both_directions
def test_a_producer_is_at_most_two_windows_ahead_over_grpc_and_one_natively(scheme, direction):
    async def scenario(link):
        leads = []

        async def reader(content):
            read_items = 0
            for items in (2000, 1, 100, 1):
                await read(content, items)
                await asyncio.sleep(2)
                read_items += items
                leads.append(link.shelf.produced_bytes - read_items * 32 * KIB)

        await link.transfer(direction, reader)
        return max(leads)

    windows = 2 if scheme == "grpc" else 1
    assert 4 * MIB < on_link(scheme, scenario) <= windows * 8 * MIB + 256 * KIB


@rpcfw.service("tests.distance.Row")
class Row(rpcfw.Remote):
    async def read(self) -> None: ...


@rpcfw.service("tests.distance.Table")
class Table:
    async def rows(self, padding: int) -> AsyncIterator[tuple[rpcfw.Ref[Row], bytes]]:
        while True:
            yield Row(), bytes(padding)

    async def pictures(self, progress: rpcfw.Ref[Row]) -> AsyncIterator[bytes]:
        while True:
            yield bytes(32 * KIB)


@pytest.mark.parametrize(("method", "grows"), [("rows", False), ("pictures", True)])
def test_a_window_keeps_its_size_only_if_the_items_contain_references(method, grows):
    async def scenario(link):
        table = link.client.stub(Table)
        items = table.rows(32 * KIB) if method == "rows" else table.pictures(Row())
        await read(items, 200)
        return link.connection.session.grown_bytes > 0

    assert on_link("tcp", scenario, other_services=[Table()]) == grows
