"""Coordinators that replace each other: branches obey the latest one alone."""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest

import rpcfw
from examples.transactions import contract, fence, lease, log
from examples.transactions.active_transactions import ActiveTransactions
from examples.transactions.contract import Aborted, Epoch, EpochOver, Refused
from examples.transactions.coordinator import Coordinator
from examples.transactions.database import SqliteDatabase, Tables, database_at
from examples.transactions.fence import Fenced
from examples.transactions.lease import LEASE_S, Lease
from examples.transactions.log import DatabaseLog
from examples.transactions.machine import Event, Message, State
from examples.transactions.messenger import Messenger
from examples.transactions.participant import BranchDatabase, Participant
from examples.transactions.replica import Replica
from examples.transactions.replicated_log import ReplicatedLog
from examples.transactions.schemes.tcc import Tcc
from examples.transactions.shop import coordinated_tcc as tcc
from examples.transactions.shop import two_phase
from examples.transactions.shop.servers import open_database
from rpcfw.crash_points import HOST, crash_point
from rpcfw.testing import Simulation, simulate
from rpcfw.testing.sqlite import connect
from tests.examples.transactions.database_servers import SERVERS, DatabaseServer
from tests.sim.transactions.shop import URLS, World

pytestmark = pytest.mark.scenarios

CANCEL = "tcc-1", "a", "tcc.Stock/reserve", "cancel"


@pytest.mark.parametrize("is_checked", [True, False], ids=["checked", "not checked"])
async def test_a_late_command_of_an_old_coordinator_is_rejected_also_after_a_restart(
    is_checked: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    if not is_checked:
        monkeypatch.setattr(fence, "check", lambda *_: None)
    refusals = []
    for epoch in (Epoch("log", 2), Epoch("log", 1), Epoch("another", 1), None):
        database = await open_database("stock", tmp_path / "stock.db")
        branches = BranchDatabase(database)
        stock: Any = tcc.Stock(branches)
        participant = Participant(branches, stock)
        try:
            await participant.act(*CANCEL, epoch)
        except EpochOver as error:
            refusals.append((epoch, error.latest))
        await database.close()
    assert refusals == ([(Epoch("log", 1), 2)] if is_checked else [])


async def test_an_epoch_is_remembered_even_if_its_first_command_is_rejected(tmp_path: Path) -> None:
    database = await open_database("stock", tmp_path / "stock.db")
    branches = BranchDatabase(database)
    participant = Participant(branches, tcc.Stock(branches))
    with pytest.raises(Refused, match="never called"):
        await participant.act("tcc-1", "a", "tcc.Stock/reserve", "confirm", Epoch("log", 2))
    with pytest.raises(EpochOver):
        await participant.act(*CANCEL, Epoch("log", 1))
    await database.close()


class Preparing(SqliteDatabase):
    """It can do more than others."""

    size = 3

    async def finish(self, name: str, *, commit: bool) -> str:
        return f"{name} {commit}"


async def test_every_database_operation_rejects_an_old_coordinator(tmp_path: Path) -> None:
    database = Preparing(tmp_path / "stock.db", [fence.TABLE])
    new, old = (Fenced(database, Epoch("log", number)) for number in (2, 1))
    assert (await new.finish("a", commit=True), new.size) == ("a True", 3)
    for late in (old.finish("a", commit=False), old.hold(), old.transact(lambda _: None)):
        with pytest.raises(EpochOver):
            await late
    assert not hasattr(new, "prepare")
    await database.close()


@pytest.mark.slow_cases
@pytest.mark.parametrize("is_decided", [False, True], ids=["before the decision", "after the decision"])
def test_another_coordinator_continues_where_one_has_died(
    is_decided: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def buy(simulation: Simulation) -> None:
        world = World(simulation, coordinators=["c1", "c2", "c3"])
        write, died = ReplicatedLog.write, []

        async def die_at_decision(self: ReplicatedLog, changes: Sequence[tuple[State, Event | None]]) -> None:
            is_decision = not died and any(state.outcome == "committed" for state, _ in changes)
            if is_decided or not is_decision:
                await write(self, changes)
            if is_decision:
                died.append(HOST.get().name)
                simulation.crash_at(died[0], "here")
                crash_point("here")

        monkeypatch.setattr(ReplicatedLog, "write", die_at_decision)
        async with rpcfw.connect(URLS["orders"]) as client:
            orders = client.stub(two_phase.Orders)
            if is_decided:
                world.told.bought.add(await orders.place_order("ada", "tea", 2))
            else:
                with pytest.raises(Aborted):
                    await orders.place_order("ada", "tea", 2)
            assert died
            world.told.bought.add(await orders.place_order("ben", "tea", 2))
        async with world.coordinator() as client:
            for number in world.told.bought:
                await client.stub(contract.Coordinator).status(number, until_over=True)
        world.check()

    simulate(buy)


def test_a_partition_in_the_middle_of_a_commit_splits_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    async def buy(simulation: Simulation) -> None:
        world = World(simulation, coordinators=["c1", "c2", "c3"])
        write, cut_off = ReplicatedLog.write, []

        async def cut_off_at_decision(
            self: ReplicatedLog, changes: Sequence[tuple[State, Event | None]]
        ) -> None:
            if not cut_off and any(state.outcome == "committed" for state, _ in changes):
                cut_off.extend([HOST.get().name, "stock"])
                simulation.partition(cut_off, [name for name in world.hosts if name not in cut_off])
            await write(self, changes)

        monkeypatch.setattr(ReplicatedLog, "write", cut_off_at_decision)
        async with rpcfw.connect(URLS["orders"]) as client:
            with pytest.raises(Aborted):  # by the majority, whose leader did not receive the votes
                await client.stub(two_phase.Orders).place_order("ada", "tea", 2)
        assert world.rows("stock", "SELECT is_prepared FROM redo_records") == [(1,)]
        simulation.heal()
        async with world.coordinator() as client:
            while await client.stub(contract.Coordinator).unfinished():
                await asyncio.sleep(0.1)
        world.check()

    simulate(buy)


def test_a_replica_passes_on_each_method_of_a_coordinator() -> None:
    assert rpcfw.spec_of(contract.Coordinator).methods.keys() <= vars(Replica).keys()


@pytest.fixture(params=["sqlite", *SERVERS])
def place(request: pytest.FixtureRequest, tmp_path: Path) -> str:
    """A database of each kind, for several coordinators."""
    if request.param == "sqlite":
        return str(tmp_path / "log.db")
    server: DatabaseServer = request.getfixturevalue(request.param)
    return server.new_url()


async def test_of_two_coordinators_on_a_log_the_later_one_knows_all_that_the_other_has_written(
    place: str,
) -> None:
    databases = [database_at(place, log.TABLES) for _ in range(2)]
    old, new = (Coordinator(DatabaseLog(database), {}, [Tcc]) for database in databases)
    begun: set[str] = set()
    is_busy = asyncio.Event()

    async def begin() -> None:
        for number in itertools.count():
            await old.begin(f"tcc-{number}", 60.0)
            begun.add(f"tcc-{number}")
            if number == 3:
                is_busy.set()

    async with old:
        beginning = asyncio.create_task(begin())
        await is_busy.wait()
        async with new:
            with pytest.raises(rpcfw.RpcError, match="taken over"):
                await beginning
            assert {(await new.status(gid)).outcome for gid in begun} == {"open"}
            with pytest.raises(rpcfw.RpcError, match="taken over"):
                await old.decide("tcc-1", True)
            assert await new.decide("tcc-1", False) == "aborted"
    for database in databases:
        await database.close()


async def test_a_log_is_taken_over_from_a_coordinator_that_never_stops_writing(place: str) -> None:
    databases = [database_at(place, log.TABLES) for _ in range(2)]
    old, new = map(DatabaseLog, databases)
    await old.start()
    is_busy = asyncio.Event()

    async def write() -> None:
        while True:
            held = await databases[0].hold()
            is_current = await held.run(
                lambda t: t.run("UPDATE logs SET writes = writes + 1 WHERE epoch = 1")
            )
            is_busy.set()
            await asyncio.sleep(0.02)
            await held.commit()
            if not is_current or "://" not in place:  # SQLite has no queue for its lock
                return

    async with asyncio.TaskGroup() as writers:
        for _ in range(3):
            writers.create_task(write())
        await is_busy.wait()
        epoch, _ = await new.start()
    assert epoch.number == 2
    for database in databases:
        await database.close()


def test_a_coordinator_takes_the_lease_when_its_holder_is_silent() -> None:
    async def elect(simulation: Simulation) -> None:
        shared = simulation.host("database").disk
        leases: dict[str, Lease] = {}

        def opened(path: str | Path) -> Any:
            return connect(shared, str(path))

        async def hold(host: Any) -> None:
            database = SqliteDatabase("shared.db", [lease.TABLE], opened)
            async with Lease(database, f"tcp://{host.name}:1") as leases[host.name]:
                await asyncio.Event().wait()

        for name in ("a", "b"):
            simulation.host(name, hold)
            await asyncio.sleep(0.1)
        assert [each.is_won for each in leases.values()] == [True, False]
        with pytest.raises(rpcfw.Redirect, match="tcp://a:1"):
            await leases["b"].check()
        await asyncio.sleep(10 * LEASE_S)
        assert [each.is_won for each in leases.values()] == [True, False]
        simulation.pause("a")
        await asyncio.sleep(2 * LEASE_S)
        assert [each.is_won for each in leases.values()] == [False, True]
        simulation.resume("a")
        await asyncio.sleep(LEASE_S)
        with pytest.raises(rpcfw.Redirect, match="tcp://b:1"):
            await leases["a"].check()

    simulate(elect)


@pytest.mark.slow_cases
@pytest.mark.parametrize("is_checked", [True, False], ids=["checked", "not checked"])
def test_participants_reject_a_paused_leader_after_its_successor(
    is_checked: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    check, act = fence.check, Messenger._act
    obeyed: dict[str, list[int]] = {}
    stopped: list[str] = []

    def note(tables: Tables, epoch: Epoch) -> None:
        if is_checked:
            check(tables, epoch)
        obeyed.setdefault(HOST.get().name, []).append(epoch.number)

    async def buy(simulation: Simulation) -> None:
        world = World(simulation, coordinators=["c1", "c2", "c3"])

        async def stand_still(
            self: Messenger, message: Message, active: ActiveTransactions, timeout_s: float
        ) -> str:
            if not stopped:
                stopped.append(HOST.get().name)
                simulation.pause(stopped[0])
                await asyncio.sleep(0)
            return await act(self, message, active, timeout_s)

        monkeypatch.setattr(fence, "check", note)
        monkeypatch.setattr(Messenger, "_act", stand_still)
        async with rpcfw.connect(URLS["orders"]) as client:
            for _ in range(3):
                world.told.bought.add(await client.stub(tcc.Orders).place_order("ada", "tea", 2))
                await asyncio.sleep(1.0)
                if len(stopped) == 1:
                    simulation.resume(stopped[0])
                    await asyncio.sleep(1.0)
                    stopped.clear()
        world.check()

    simulate(buy)
    assert max(map(max, obeyed.values())) > 3
    assert all(epochs == sorted(epochs) for epochs in obeyed.values()) is is_checked
