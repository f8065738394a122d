"""The store on simulated hosts: what its clients see while leaders crash, hang and are cut off."""

from __future__ import annotations

import asyncio
import contextlib
import functools

import pytest

import rpcfw
from examples.consensus.store import changes as changes_module
from examples.consensus.store import server as server_module
from examples.consensus.store import sessions as sessions_module
from examples.consensus.store.client import OutcomeUnknown, Store
from examples.consensus.store.contract import ChangesGone, LockLost
from examples.consensus.store.server import serving
from rpcfw.raft import Member, MemberOptions, Sessions
from rpcfw.testing import (
    Host,
    SimStorage,
    Simulation,
    simulate,
)
from tests.examples.consensus.store_cluster import NAMES, SERVERS, connect, leader_of

pytestmark = pytest.mark.scenarios


def test_a_crash_of_the_leader_during_writes_costs_no_write_and_doubles_none():
    async def scenario(simulation: Simulation) -> None:
        async with connect(simulation) as store:
            leader = await leader_of(store)
            async with asyncio.TaskGroup() as tasks:
                for number in range(100):
                    tasks.create_task(store.append("log", b"%d," % number))
                    await asyncio.sleep(0.002)
                    if number == 50:
                        simulation.hosts[leader].crash()
            written = (await store.get("log") or b"").split(b",")[:-1]
            assert sorted(map(int, written)) == list(range(100))
            assert simulation.elapsed_s < 3

    simulate(scenario)


@pytest.mark.parametrize(
    "trouble", ["pause", *(pytest.param(name, marks=pytest.mark.slow) for name in ("crash", "partition"))]
)
def test_writes_resume_soon_after_the_leader_becomes_silent(trouble):
    async def scenario(simulation: Simulation) -> None:
        async with connect(simulation) as store:
            await store.put("first", b"")
            leader = await leader_of(store)
            if trouble == "partition":
                simulation.partition(leader, [name for name in NAMES if name != leader])
            else:
                getattr(simulation.hosts[leader], trouble)()
            began = simulation.elapsed_s
            await asyncio.gather(*(store.append("log", b"1") for _ in range(64)))
            assert simulation.elapsed_s - began < 2.5
            assert await store.get("log") == b"1" * 64

    simulate(scenario)


def test_writes_rejected_by_a_busy_leader_are_retried(monkeypatch):
    options = MemberOptions(max_pending=4)
    monkeypatch.setattr(server_module, "Member", functools.partial(Member, options=options))

    async def scenario(simulation: Simulation) -> None:
        async with connect(simulation) as store:
            await asyncio.gather(*(store.append("log", b"1") for _ in range(64)))
            assert await store.get("log") == b"1" * 64

    simulate(scenario)


def test_only_stale_reads_succeed_without_a_majority():
    async def scenario(simulation: Simulation) -> None:
        async with connect(simulation, timeout_s=2.0) as store:
            await store.put("a", b"1")
            await asyncio.sleep(0.1)  # until the followers have it, too
            leader = await leader_of(store)
            for name in [leader, next(name for name in NAMES if name != leader)]:
                simulation.hosts[name].crash()
            with pytest.raises(rpcfw.RpcError):
                await store.get("a")
            assert await store.get("a", stale=True) == b"1"

    simulate(scenario)


def test_a_restarted_member_without_a_leader_rejects_stale_reads():
    async def scenario(simulation: Simulation) -> None:
        async with connect(simulation, timeout_s=10.0) as store:
            await store.put("a", b"1")
            for name in NAMES:
                simulation.hosts[name].crash()
            simulation.hosts[NAMES[0]].restart()
            await asyncio.sleep(3)
            with pytest.raises(rpcfw.RpcError):
                await store.get("a", stale=True)

    simulate(scenario)


def test_a_graceful_leader_shutdown_hands_over_without_an_election_timeout():
    async def scenario(simulation: Simulation) -> None:
        ending = {name: asyncio.Event() for name in NAMES}

        async def serve(host: Host) -> None:
            storage, listen = SimStorage(host.disk), "tcp://0.0.0.0:7000"
            async with serving(f"tcp://{host.name}:7000", SERVERS, storage, listen=listen):
                await ending[host.name].wait()

        for name in NAMES:
            simulation.host(name, serve)
        async with connect(simulation) as store:
            await store.put("a", b"0")  # the first command of a cluster waits for every voter
            leader = await leader_of(store)
            began = simulation.elapsed_s
            ending[leader].set()
            while simulation.elapsed_s < began + 0.3:
                called = simulation.elapsed_s
                await store.put("a", b"1")
                assert simulation.elapsed_s - called < 0.1
            assert await leader_of(store) != leader

    simulate(scenario)


# -------------------------------------------------------------------------------------------------------- watching


@pytest.mark.parametrize(
    "leave",
    [pytest.param(Host.crash, id="crash"), pytest.param(Host.pause, id="pause", marks=pytest.mark.slow)],
)
def test_a_watch_continues_at_the_next_leader_without_gap_or_repetition(leave):
    async def scenario(simulation: Simulation) -> None:
        async with connect(simulation) as store, store.watch(prefix="n/") as changes:
            leader = await leader_of(store)
            revisions = []
            for number in range(60):
                revisions.append(await store.put(f"n/{number % 5}", b"%d" % number))
                if number == 20:
                    leave(simulation.hosts[leader])
                await store.put("other", b"")
            seen = [await anext(changes) for _ in range(60)]
            assert [(change.revision, change.value) for change in seen] == [
                (revision, b"%d" % number) for number, revision in enumerate(revisions)
            ]

    simulate(scenario)


def test_a_watch_survives_a_restart_of_all_servers_and_can_resume_from_a_revision(monkeypatch):
    async def scenario(simulation: Simulation) -> None:
        async with connect(simulation) as store, store.watch("a") as changes:
            first = await store.put("a", b"1")
            for host in NAMES:
                simulation.hosts[host].crash()
            waiting = asyncio.create_task(anext(changes))
            await asyncio.sleep(30.0)
            assert (await waiting).revision == first
            for host in NAMES:
                simulation.hosts[host].restart()
            await store.put("a", b"2")
            assert (await anext(changes)).value == b"2"
            async with store.watch("a", after=first) as again:
                assert (await anext(again)).value == b"2"

    simulate(scenario)


def test_a_watch_that_is_too_late_or_too_slow_fails(monkeypatch):
    monkeypatch.setattr(changes_module, "MAX_CHANGES", 10)

    async def scenario(simulation: Simulation) -> None:
        async with connect(simulation) as store, store.watch("a") as slow:
            value = b"x" * 100_000  # so that few are in flight
            for _ in range(50):
                await store.put("a", value)
            with pytest.raises(ChangesGone, match="read the keys again and watch from their revision"):
                async for _ in slow:
                    await asyncio.sleep(0.1)
            with pytest.raises(ChangesGone):
                await anext(store.watch("a", after=1))
            page = await store.entries("a")
            async with store.watch("a", after=page.revision) as news:
                await store.delete("a")
                assert (await anext(news)).value is None

    simulate(scenario)


# ----------------------------------------------------------------------------------------------------------- locks


def test_a_holder_that_hangs_loses_its_lock_and_its_token_is_rejected():
    async def scenario(simulation: Simulation) -> None:
        told: list[str] = []

        async def hang() -> None:
            async with connect(simulation) as store:
                with pytest.raises(LockLost):
                    async with store.lock("l", ttl_s=3.0) as lock:
                        token.set_result(lock.token)
                        await asyncio.sleep(5.0)  # meanwhile the host hangs
                        told.append("never")
                with pytest.raises(LockLost):
                    await store.put("a", b"late", lock=lock)

        async with connect(simulation) as store:
            token: asyncio.Future[int] = asyncio.get_running_loop().create_future()
            holder = simulation.host("holder")
            hanging = holder.call(hang)
            first = await token
            holder.pause()
            async with store.lock("l", ttl_s=3.0) as lock:
                assert lock.token > first
                await store.put("a", b"1", lock=lock)
                holder.resume()
                await hanging
            assert await store.get("a") == b"1"
            assert told == []

    simulate(scenario)


def test_leases_survive_a_leader_change_and_expire_without_renewal():
    async def scenario(simulation: Simulation) -> None:
        async def work() -> None:
            async with connect(simulation) as store, store.lease(ttl_s=2.0) as lease:
                await store.put("workers/1", b"", lease=lease)
                await asyncio.sleep(3600.0)

        async with connect(simulation) as store, store.watch("workers/1") as changes:
            worker = simulation.host("worker")
            worker.call(work)
            assert (await anext(changes)).value == b""
            leader = simulation.hosts[await leader_of(store)]
            leader.crash()
            await asyncio.sleep(3.0)
            leader.restart()
            assert await store.get("workers/1") == b""
            worker.crash()
            crashed_at = simulation.elapsed_s
            assert (await anext(changes)).value is None
            assert 1.0 < simulation.elapsed_s - crashed_at < 3.0

    simulate(scenario)


def test_lock_waiters_are_served_in_order_even_if_one_cancels():
    async def scenario(simulation: Simulation) -> None:
        order: list[int] = []

        async def use(store: Store, number: int) -> None:
            async with store.lock("l") as lock:
                order.append(number)
                assert await store.compare_and_set("holder", 0, b"%d" % number, lock=lock)
                await asyncio.sleep(0.5)
                assert await store.delete("holder", lock=lock)

        async with connect(simulation) as store:
            tasks = []
            await store.get("l")
            for number in range(5):
                tasks.append(asyncio.create_task(use(store, number)))
                await asyncio.sleep(0.1)
            tasks[2].cancel()
            await asyncio.wait(tasks)
            assert order == [0, 1, 3, 4]
            assert simulation.elapsed_s < 4.0

    simulate(scenario)


def test_an_expired_session_is_reported_once_and_an_idle_client_starts_a_new_one(monkeypatch):
    monkeypatch.setattr(server_module, "Sessions", functools.partial(Sessions, max_bytes=1000))
    monkeypatch.setattr(sessions_module, "IDLE_S", 1.0)

    async def scenario(simulation: Simulation) -> None:
        async with connect(simulation) as store:
            for quiet_s, error in ((0.1, True), (2.0, False)):
                await store.put("a", b"1")
                for _ in range(5):
                    async with connect(simulation) as other:
                        await other.put("b", b"2")
                await asyncio.sleep(quiet_s)
                with pytest.raises(OutcomeUnknown) if error else contextlib.nullcontext():
                    await store.put("a", b"3")
                await store.put("a", b"4")

    simulate(scenario)
