"""The store is linearizable under faults, and the checker fails if its safeguards are removed."""

from __future__ import annotations

import asyncio
import contextlib
import functools
from collections.abc import Callable, Coroutine
from typing import Any

import pytest

import rpcfw
from examples.consensus.store import server
from examples.consensus.store.client import OutcomeUnknown, Store
from examples.consensus.store.contract import LockLost
from examples.consensus.store.machine import Entry
from examples.consensus.store.model import StoreKey
from rpcfw.raft import Member, MemberOptions, Sessions
from rpcfw.testing import (
    History,
    Schedule,
    Simulation,
    check_linearizable,
    random_schedule,
    simulate,
)
from tests.examples.consensus.store_cluster import NAMES, connect, leader_of

pytestmark = pytest.mark.scenarios


async def do(history: History, client: str, store: Store, op: str, key: str, *args: Any) -> Any:
    """Run one operation and record its outcome. An error means no effect, unless reported as unknown."""
    operation = history.begin(client, op, key, args)
    method = store.entry if op == "get" else getattr(store, op)
    try:
        result = await method(key, *(arg.encode() if isinstance(arg, str) else arg for arg in args))
    except OutcomeUnknown:
        operation.unknown()
    except rpcfw.RpcError as error:
        operation.fail(error)
    else:
        operation.ok([result.value.decode(), result.revision] if isinstance(result, Entry) else result)
        return result


async def use(simulation: Simulation, name: str, history: History) -> None:
    """Run random operations on two keys."""
    rng = simulation.rng
    revisions = {"a": 0, "b": 0}
    async with connect(simulation, timeout_s=2.0) as store:
        for number in range(15):
            await asyncio.sleep(rng.expovariate(4.0))
            key, text = rng.choice("ab"), f"{name}.{number} "
            op = rng.choice(["get", "get", "put", "append", "compare_and_set", "delete"])
            args = {"put": [text], "append": [text], "compare_and_set": [revisions[key], text]}.get(op, [])
            found = await do(history, name, store, op, key, *args)
            if op == "get":
                revisions[key] = found.revision if found else 0


def random_faults(simulation: Simulation) -> Schedule:
    """Return four seconds of server crashes, hangs and network faults."""
    rng, hosts = simulation.rng, [*NAMES, "c1", "c2"]
    crashes = random_schedule(rng, NAMES, 4.0, kinds=["crash", "pause"], mean_gap_s=1.5)
    cuts = random_schedule(rng, hosts, 4.0, kinds=["partition", "one_way", "slow"], mean_gap_s=1.5)
    return Schedule((*crashes, *cuts))


async def three_clients(simulation: Simulation) -> History:
    history = History()
    async with connect(simulation) as store:
        await store.get("a")
    nemesis = simulation.inject(random_faults(simulation))
    async with asyncio.TaskGroup() as tasks:
        for name in ("c1", "c2", "c3"):
            working = simulation.host(name).call(lambda name=name: use(simulation, name, history))
            tasks.create_task(asyncio.wait_for(working, 3600.0))
    await nemesis
    return history


@pytest.mark.parametrize("seed", range(20))
def test_histories_are_linearizable_under_server_and_network_faults(seed, monkeypatch):
    if seed % 2 == 0:  # with a snapshot after every few writes
        options = MemberOptions(compact_after_bytes=600, keep_entries=2)
        monkeypatch.setattr(server, "Member", functools.partial(Member, options=options))
    verdict = check_linearizable(simulate(three_clients, seed=seed), StoreKey())
    assert verdict, str(verdict)


async def lock_users(simulation: Simulation) -> int:
    """Let three clients contend for a lock while servers fail. Return the number of acquisitions."""
    rng = simulation.rng
    holders: list[str] = []
    tokens: list[int] = []
    async with connect(simulation) as store:
        await store.get("a")
    for name, rate in zip(NAMES, (0.95, 1.0, 1.05), strict=True):
        simulation.drift(name, rate)

    async def hold(name: str) -> None:
        async with connect(simulation, timeout_s=3.0) as store:
            while simulation.elapsed_s < 6.0:
                with contextlib.suppress(rpcfw.RpcError, LockLost):
                    async with store.lock("l", ttl_s=1.0) as lock:
                        holders.append(name)
                        tokens.append(lock.token)
                        try:
                            await asyncio.sleep(rng.random() * 2.0)
                        finally:
                            assert holders == [name]
                            holders.remove(name)

    nemesis = simulation.inject(random_faults(simulation))
    async with asyncio.TaskGroup() as tasks:
        for name in ("c1", "c2", "c3"):
            tasks.create_task(
                asyncio.wait_for(simulation.host(name).call(lambda name=name: hold(name)), 3600.0)
            )
    await nemesis
    assert tokens == sorted(set(tokens))
    return len(tokens)


@pytest.mark.parametrize("seed", range(20))
def test_a_lock_has_one_holder_under_server_and_network_faults(seed):
    assert simulate(lock_users, seed=seed) > 1


async def old_leader(simulation: Simulation) -> History:
    """A client reaches none but a leader that is cut off, and has been replaced."""
    history = History()
    async with connect(simulation) as store:
        await do(history, "c1", store, "put", "a", "1")
        leader = await leader_of(store)

        async def read() -> None:
            async with connect(simulation, timeout_s=2.0) as cut_off:
                await do(history, "c2", cut_off, "get", "a")

        simulation.partition([leader, "c2"], [*(name for name in NAMES if name != leader), "test"])
        await do(history, "c1", store, "put", "a", "2")
        await simulation.host("c2").call(read)
    return history


async def lost_reply(simulation: Simulation) -> History:
    """A write takes effect, but its reply gets lost, and it is sent again."""
    history = History()
    async with connect(simulation) as store:
        await do(history, "c1", store, "put", "a", "1")
        simulation.partition(await leader_of(store), "test", one_way=True)
        writing = asyncio.create_task(do(history, "c1", store, "append", "a", "2"))
        await asyncio.sleep(2.0)
        simulation.heal()
        await writing
        await do(history, "c1", store, "get", "a")
    return history


def read_locally(monkeypatch: pytest.MonkeyPatch) -> None:
    async def read(member: Member) -> None:
        pass

    monkeypatch.setattr(Member, "read", read)


def forget_writes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(
        Sessions, "once", staticmethod(lambda client, number, command: Sessions.plain(command))
    )


@pytest.mark.parametrize(("scenario", "mutate"), [(old_leader, read_locally), (lost_reply, forget_writes)])
def test_the_checker_finds_local_reads_and_writes_that_are_repeated(
    scenario: Callable[[Simulation], Coroutine[Any, Any, History]],
    mutate: Callable[[pytest.MonkeyPatch], None],
    monkeypatch: pytest.MonkeyPatch,
):
    verdict = check_linearizable(simulate(scenario), StoreKey())
    assert verdict, str(verdict)
    mutate(monkeypatch)
    assert not check_linearizable(simulate(scenario), StoreKey())
