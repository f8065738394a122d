"""The `at` scheme: row locks at the coordinator and undoing changes."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import itertools
import random
import sqlite3
from collections.abc import AsyncIterator, Callable, Sequence
from typing import Any

import pytest

import rpcfw
from examples.transactions import guard, log, undo
from examples.transactions.context import Transactions
from examples.transactions.contract import Aborted, Coordinator, RowLocked, TooLate
from examples.transactions.coordinator import Coordinator as CoordinatorServer
from examples.transactions.database import Database, SqliteDatabase, Tables
from examples.transactions.log import DatabaseLog
from examples.transactions.row_locks import RowLocks
from examples.transactions.scheme import Action, Resource
from examples.transactions.schemes.at import At
from examples.transactions.shop import at as shop
from rpcfw.crash_points import crash_point
from rpcfw.testing import Simulation, simulate
from tests.sim.transactions.shop import URLS, World

pytestmark = pytest.mark.scenarios


@contextlib.asynccontextmanager
async def in_memory(schema: Sequence[str]) -> AsyncIterator[SqliteDatabase]:
    """A database that is closed at the end."""
    database = SqliteDatabase(":memory:", schema)
    try:
        yield database
    finally:
        await database.close()


async def test_rows_are_locked_together_and_in_the_order_of_asking() -> None:
    locks, done = RowLocks(), list[str]()

    async def acquire(gid: str, *rows: str) -> None:
        await locks.acquire(gid, rows, 5.0)
        done.append(gid)

    async with asyncio.TaskGroup() as tasks:
        await acquire("1", "a", "b")
        await acquire("1", "b", "c")  # its own
        for gid, rows in {"2": "bx", "3": "x", "4": "b", "5": "b"}.items():
            tasks.create_task(acquire(gid, *rows))
        await asyncio.sleep(0)
        await asyncio.sleep(0)
        assert done == ["1", "1", "3"]  # "2" has no "x" while it waits
        locks.release("1", {"b"})
        await acquire("6", "a", "c")
        locks.release("1")
        await asyncio.sleep(0)
        await asyncio.sleep(0)
        assert done[4:] == ["4"]
        locks.release("3")
        locks.release("4")
        await asyncio.sleep(0)
        await asyncio.sleep(0)
        assert done[5:] == ["2"]
        locks.release("2")
    locks.release("5")
    locks.release("6")
    assert not any(vars(locks).values())


async def test_a_deadlock_is_rejected_at_once_and_a_long_wait_after_its_time() -> None:
    locks = RowLocks()
    for gid in "123":
        await locks.acquire(gid, [gid], 5.0)
    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(locks.acquire("1", ["2"], 5.0))
        tasks.create_task(locks.acquire("2", ["3"], 5.0))
        await asyncio.sleep(0)
        with pytest.raises(RowLocked) as refused:
            await locks.acquire("3", ["new", "1"], 5.0)
        assert (refused.value.row, refused.value.gid) == ("1", "1")
        with pytest.raises(RowLocked):
            await locks.acquire("4", ["1"], 0.0)
        locks.release("3")
        await asyncio.sleep(0)
        locks.release("2")


class UnreachableParticipant:
    """A participant that cannot be reached."""

    async def act(self, *_: Any) -> None:
        raise rpcfw.RpcError(rpcfw.Code.UNAVAILABLE, "away")


async def test_rows_stay_locked_until_commit_or_undo_despite_coordinator_failures() -> None:
    participants: Any = {"shop.Stock": UnreachableParticipant()}
    async with in_memory(log.TABLES) as database:
        async with CoordinatorServer(DatabaseLog(database), participants, [At]) as coordinator:
            for gid, row in {"at-1": "a", "at-2": "b"}.items():
                await coordinator.begin(gid, 60.0)
                await coordinator.enlist(gid, "1", "shop.Stock/take")
                await coordinator.lock(gid, "1", [row], 1.0)
            with pytest.raises(TooLate):
                await coordinator.lock("at-2", "unknown", ["c"], 1.0)
            await coordinator.decide("at-2", False)
        async with CoordinatorServer(DatabaseLog(database), participants, [At]) as coordinator:
            await coordinator.begin("at-3", 60.0)
            await coordinator.enlist("at-3", "1", "shop.Stock/take")
            for row in "ab":
                with pytest.raises(RowLocked):
                    await coordinator.lock("at-3", "1", [row], 0.001)
            await coordinator.decide("at-1", True)
            await coordinator.abandon("at-2", "nobody is there to undo it")
            await coordinator.lock("at-3", "1", ["a", "b"], 0.001)
            with pytest.raises(TooLate):
                await coordinator.lock("at-1", "1", ["d"], 0.001)
            await coordinator.lock("at-3", "1", ["d"], 0.001)


METHOD = rpcfw.spec_of(shop.Accounts).methods["pay"]
SCHEMA = (
    undo.TABLE,
    guard.TABLE,
    "CREATE TABLE IF NOT EXISTS money (name VARCHAR(9) PRIMARY KEY, cents INTEGER)",
    "CREATE TABLE IF NOT EXISTS seats (guest VARCHAR(9) PRIMARY KEY, seat INTEGER UNIQUE, gid VARCHAR(9))",
)
Work = Callable[[Tables], Any]


class Bank:
    """A database with its branches, which are called without a network."""

    coordinator: CoordinatorServer

    def __init__(self, name: str, database: Database) -> None:
        self.name = name
        self.database = database
        self._numbers = itertools.count()

    async def work(self, gid: str, work: Work) -> Any:
        """Run a function as a branch."""
        branch = f"{self.name}-{next(self._numbers)}"
        await self.coordinator.enlist(gid, branch, f"{self.name}/work")
        resource = Resource(self.database, name=self.name, coordinator=self.coordinator)
        return await At().run(Action(gid, branch, METHOD), resource, work)

    async def act(self, gid: str, branch: str, method: str, action: str, epoch: Any = None) -> None:
        """See `Branches.act`."""
        await At().act(Action(gid, branch, METHOD, action), Resource(self.database), None)


@contextlib.asynccontextmanager
async def two_banks() -> AsyncIterator[list[Bank]]:
    """Banks and their coordinator, until all that they have begun is over. Then no undo record is left."""
    async with in_memory(SCHEMA) as east, in_memory(SCHEMA) as west, in_memory(log.TABLES) as written:
        banks = [Bank("east", east), Bank("west", west)]
        branches = {bank.name: bank for bank in banks}
        async with CoordinatorServer(DatabaseLog(written), branches, [At]) as coordinator:
            for bank in banks:
                bank.coordinator = coordinator
                await bank.database.transact(
                    lambda rows: rows.run("INSERT INTO money VALUES ('a', 100), ('b', 100)")
                )
            yield banks
            await asyncio.sleep(60.0)
            assert await coordinator.unfinished() == []
        for bank in banks:
            assert await bank.database.transact(lambda rows: rows.rows("SELECT * FROM undo_records")) == []


async def transact(
    rng: random.Random, gid: str, steps: list[tuple[Bank, Work]], commit: bool = True
) -> list[Any]:
    """Run the functions in a transaction. Return their results, or an empty list if it aborts."""
    coordinator, results = steps[0][0].coordinator, []
    await coordinator.begin(gid, 5.0)
    try:
        for bank, work in steps:
            results.append(await bank.work(gid, work))
            await asyncio.sleep(rng.random() / 100)
    except rpcfw.RpcError, sqlite3.IntegrityError:  # another one has the lock, or the seat
        commit = False
    await coordinator.decide(gid, commit)
    return results if commit else []


@pytest.mark.parametrize(
    ("lock", "is_right"), [(" FOR UPDATE", True), ("", False)], ids=["locked", "not locked"]
)
def test_a_locked_read_never_sees_a_wrong_total(lock: str, is_right: bool) -> None:
    totals = set()

    def add_up(tables: Tables) -> int:
        [(cents,)] = tables.rows(f"SELECT SUM(cents) FROM money{lock}")
        return int(cents)

    async def use(simulation: Simulation) -> None:
        rng, numbers = simulation.rng, itertools.count()

        def add(cents: int) -> Work:
            name = rng.choice("ab")
            return lambda rows: rows.run("UPDATE money SET cents = cents + ? WHERE name = ?", cents, name)

        async def move() -> None:
            for _ in range(8):
                one, other = rng.sample(banks, 2)
                steps = [(one, add(-10)), (other, add(10))]
                await transact(rng, f"at-{next(numbers)}", steps, commit=rng.random() < 0.7)

        async def look() -> None:
            for _ in range(8):
                if found := await transact(rng, f"at-{next(numbers)}", [(bank, add_up) for bank in banks]):
                    totals.add(sum(found))
                await asyncio.sleep(rng.random() / 100)

        async with two_banks() as banks:
            await asyncio.gather(move(), move(), move(), look())

    simulate(use)
    assert totals
    assert (totals == {400}) is is_right


def test_opposite_orders_of_calls_do_not_end_in_a_deadlock() -> None:
    async def use(simulation: Simulation) -> None:
        def take(name: str) -> Work:
            return lambda rows: rows.run("UPDATE money SET cents = cents - 1 WHERE name = ?", name)

        async with two_banks() as [bank, _]:
            began = asyncio.get_running_loop().time()
            steps = [(bank, take("a")), (bank, take("b"))]
            done = await asyncio.gather(
                transact(simulation.rng, "at-1", steps), transact(simulation.rng, "at-2", steps[::-1])
            )
            assert sorted(map(len, done)) == [0, 2]
            assert asyncio.get_running_loop().time() - began < 0.5  # no call waited for a timeout

    simulate(use)


def test_random_concurrent_transactions_leave_only_committed_changes() -> None:
    async def use(simulation: Simulation) -> None:
        rng, committed = simulation.rng, set()

        def change(gid: str) -> Work:
            guest, seat = rng.choice("abcde"), rng.randrange(6)
            statement, values = rng.choice(
                [
                    ("INSERT INTO seats VALUES (?, ?, ?) ON CONFLICT DO NOTHING", (guest, seat, gid)),
                    ("UPDATE seats SET seat = ?, gid = ? WHERE guest = ?", (seat, gid, guest)),
                    ("DELETE FROM seats WHERE seat = ?", (seat,)),
                ]
            )
            return lambda rows: rows.run(statement, *values)

        async def play(name: str) -> None:
            for number in range(12):
                gid = f"at-{name}{number}"
                steps = [(banks[0], change(gid)) for _ in range(rng.randint(1, 3))]
                if await transact(rng, gid, steps, commit=rng.random() < 0.5):
                    committed.add(gid)

        async with two_banks() as banks:
            await asyncio.gather(*map(play, "abcd"))
            await asyncio.sleep(60.0)
            left = await banks[0].database.transact(lambda rows: rows.rows("SELECT gid FROM seats"))
        assert {gid for (gid,) in left} <= committed

    for seed in range(3):
        simulate(use, seed=seed)


@pytest.mark.slow_cases
@pytest.mark.parametrize("ends_by", ["resume", "abandon"])
def test_a_row_that_an_outsider_has_changed_waits_for_an_operator(ends_by: str) -> None:
    async def buy(simulation: Simulation) -> None:
        world = World(simulation)
        await asyncio.sleep(1.0)  # the server locks its database at startup
        outsider = await world.database("stock")
        tea = "SELECT available FROM stock WHERE sku = 'tea'"
        async with rpcfw.connect(URLS["coordinator"]) as asked, rpcfw.connect(URLS["orders"]) as client:
            coordinator, orders = asked.stub(Coordinator), client.stub(shop.Orders)
            transaction = Transactions(coordinator)
            async with (
                rpcfw.connect(URLS["stock"], middleware=[transaction.enlist]) as stock,
                rpcfw.connect(URLS["accounts"], middleware=[transaction.enlist]) as accounts,
            ):
                with pytest.raises(Aborted):
                    async with transaction("at") as gid:
                        await accounts.stub(shop.Accounts).pay("ada", 600)
                        await stock.stub(shop.Stock).take("tea", 2)
                        await outsider.transact(lambda tables: tables.run("UPDATE stock SET available = 7"))
                        raise Aborted(gid, "changed my mind")
            await asyncio.sleep(10.0)
            [status] = await coordinator.unfinished()
            assert 'stock ["tea"] was changed by another writer' in status.troubles["at.Stock/take"]
            assert world.rows("stock", tea) == [(7,)]
            assert world.rows("accounts", "SELECT available FROM accounts WHERE owner = 'ada'") == [(10_000,)]
            with pytest.raises(Aborted, match=rf"stock.stock .* is locked by {gid}"):
                await orders.place_order("ben", "tea", 1)
            if ends_by == "resume":
                await outsider.transact(lambda tables: tables.run("UPDATE stock SET available = 30"))
            await getattr(coordinator, ends_by)(gid, "counted the tea")
            await coordinator.status(gid, until_over=True)
            await orders.place_order("ben", "tea", 1)
        assert world.rows("stock", tea) == [(29 if ends_by == "resume" else 6,)]
        await outsider.close()

    simulate(buy)


class UndoLater:
    """A database that writes undo records in a local transaction of their own."""

    def __init__(self, inner: Database) -> None:
        self._inner = inner

    async def transact(self, work: Callable[[Tables], Any]) -> Any:
        later: list[Any] = []

        class Others:
            def __init__(self, tables: Tables) -> None:
                self._tables, self.run, self.rows = tables, tables.run, tables.rows

            def add(self, table: str, **columns: Any) -> bool:
                if table == "undo_records":
                    later.append(columns)
                return table == "undo_records" or self._tables.add(table, **columns)

        result = await self._inner.transact(lambda tables: work(Others(tables)))
        crash_point("branch has worked")
        await self._inner.transact(lambda tables: [tables.add("undo_records", **one) for one in later])
        return result


@pytest.mark.slow_cases
@pytest.mark.parametrize("is_mutant", [False, True], ids=["at", "undo records apart"])
def test_a_crash_after_the_local_commit_is_undone(is_mutant: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    run = At.run

    async def mutant(self: At, action: Action, resource: Resource, work: Callable[[Tables], Any]) -> Any:
        later: Any = UndoLater(resource.database)
        return await run(self, action, dataclasses.replace(resource, database=later), work)

    async def buy(simulation: Simulation) -> None:
        world = World(simulation)
        async with rpcfw.connect(URLS["orders"]) as client:
            simulation.crash_at("stock", "branch has worked")
            with pytest.raises(rpcfw.RpcError, match="DEADLINE_EXCEEDED"):
                await client.stub(shop.Orders).place_order("ada", "tea", 2)
        await simulation.restart("stock")
        await world.settle()
        world.check()

    if is_mutant:
        monkeypatch.setattr(At, "run", mutant)
    with pytest.raises(AssertionError, match="28 available") if is_mutant else contextlib.nullcontext():
        simulate(buy)


async def test_rows_are_granted_to_waiters_in_name_order() -> None:
    locks, rows, got = RowLocks(), [f"stock.{number}" for number in range(9)], list[str]()

    async def wait(row: str) -> None:
        await locks.acquire(f"at-{row}", [row], 10.0)
        got.append(row)

    await locks.acquire("at-1", rows, 10.0)
    async with asyncio.TaskGroup() as group:
        for row in rows:
            group.create_task(wait(row))
        await asyncio.sleep(0)
        locks.release("at-1")
    assert got == rows
