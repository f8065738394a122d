"""Active-active replication: timestamps, merging in any order and lost writes."""

from __future__ import annotations

import random
from collections.abc import AsyncIterator

import pytest

from examples.replication.active_active.clock import ClockAhead, HybridClock, Stamp
from examples.replication.active_active.data import Change, Data, Write
from examples.replication.active_active.disk import ChangeStore
from examples.replication.active_active.node import Node
from rpcfw.storage import FileStorage
from rpcfw.testing import simulate
from tests.sim.replication.active_active import scenario

NAMES = ("a", "b", "c")


def test_timestamps_follow_the_wall_clock_and_observed_timestamps():
    clock = HybridClock("a")
    assert [clock.stamp(now) for now in (5, 5, 4, 7)] == [
        Stamp(5, 0, "a"), Stamp(5, 1, "a"), Stamp(5, 2, "a"), Stamp(7, 0, "a"),
    ]  # fmt: skip
    clock.see(Stamp(9, 3, "b"), now_ms=8)
    assert clock.stamp(8) == Stamp(9, 4, "a") > Stamp(9, 3, "b")
    with pytest.raises(
        ClockAhead, match="a timestamp from b is 61 s ahead; synchronize the clocks of both servers"
    ):
        clock.see(Stamp(61_008, 0, "b"), now_ms=8)
    assert clock.stamp(8) == Stamp(9, 5, "a")


def tell(to: Data, sender: Data, rng: random.Random) -> None:
    """Send the changes that `to` lacks, sometimes reordered and incomplete."""
    changes = sender.beyond(to.known)
    if changes and rng.random() < 0.3:
        changes = rng.sample(changes[:-1], rng.randrange(len(changes)))
    for change in changes:
        to.merge(change)


def test_servers_converge_in_any_delivery_order_and_report_lost_writes():
    for seed in range(150):
        print(f"seed {seed}")
        rng = random.Random(seed)
        servers = {name: Data(name) for name in NAMES}
        clocks = {name: HybridClock(name) for name in NAMES}
        writes: list[Write] = []
        total = 0
        for now in range(rng.randrange(60)):
            data = servers[rng.choice(NAMES)]
            if rng.random() < 0.3:
                name = rng.choice(NAMES)
                writes.append(servers[name].write("motto", f"{now}", clocks[name].stamp(now)))
            elif rng.random() < 0.5:
                amount = rng.randint(-3, 5)
                total += amount
                data.add("likes", amount)
            else:
                tell(data, servers[rng.choice(NAMES)], rng)
                for write in writes:
                    if write.value == data.value("motto"):
                        clocks[data.server].see(write.stamp, now)
        for _ in range(2):
            for name in NAMES:
                for other in NAMES:
                    for change in servers[other].beyond(servers[name].known):
                        servers[name].merge(change)
        last = max(writes, key=lambda write: write.stamp, default=None)
        lost = [write for data in servers.values() for write in data.lost]
        for data in servers.values():
            assert data.has_same(servers["a"])
            assert data.total("likes") == total
            assert data.value("motto") == (last and last.value)
        for write in writes:
            assert write is last or write in lost or any(later.has_seen(write) for later in writes)


def test_a_restarted_server_continues_counting_where_it_was():
    data = Data("a")
    changes = [data.add("likes", 2), data.add("likes", 3)]
    restarted = Data("a")
    for change in changes:
        restarted.restore(change)
    assert restarted.add("likes", 1).number == 3
    assert restarted.total("likes") == 6


async def test_a_write_of_the_future_waits_for_its_time_and_holds_up_no_other(tmp_path, caplog):
    now_s = 0.0
    other = Data("b")
    other.write("motto", "tea", Stamp(90_000, 0, "b"))
    other.write("colour", "red", Stamp(5, 0, "b"))

    async def changes() -> AsyncIterator[Change]:
        for change in other.beyond(node.data.known):
            yield change

    async with FileStorage(tmp_path) as storage:
        node = Node("a", await ChangeStore.open(storage), lambda: now_s)
        assert not await node.take(changes())
        assert (node.data.value("motto"), node.data.value("colour")) == (None, "red")
        assert "a timestamp from b is 90 s ahead" in caplog.text
        now_s = 60.0
        assert await node.take(changes())
        assert node.data.has_same(other)
        assert not other.beyond(node.data.known)


@pytest.mark.parametrize("seed", range(3))
def test_servers_agree_after_crashes_and_partitions(seed):
    simulate(scenario, seed=seed)
