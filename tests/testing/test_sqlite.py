"""SQLite on a simulated disk: power loss, locking and compatibility with `sqlite3`."""

from __future__ import annotations

import asyncio
import contextlib
import gc
import random
import sqlite3
import weakref
from collections.abc import Callable
from typing import Any

import apsw
import pytest

import rpcfw
from rpcfw.testing import Disk, DiskConditions, DiskOperation, Host, Simulation, simulate
from rpcfw.testing.sqlite import DiskVFS, connect

WAL = "PRAGMA journal_mode=wal; PRAGMA synchronous=full"


class _PowerFails(Exception):
    """Raised in the middle of a commit."""


def lost_commits(settings: str, losses: int, seed: int) -> int:
    """Insert until the power fails, again and again; how many inserts were acknowledged and are gone."""
    rng, disk = random.Random(seed), Disk(random.Random(seed))
    lost = acknowledged = 0
    for _ in range(losses):
        database = connect(disk, "orders.db")
        database.executescript(settings)
        database.execute("CREATE TABLE IF NOT EXISTS orders (number INTEGER PRIMARY KEY, note)")
        assert database.execute("PRAGMA integrity_check").fetchall() == [("ok",)]
        numbers = [number for (number,) in database.execute("SELECT number FROM orders ORDER BY number")]
        assert numbers == [*range(len(numbers))]
        lost += max(0, acknowledged - len(numbers))
        acknowledged = len(numbers)
        left = iter(range(rng.randrange(30)))

        def count(operation: DiskOperation, left: Any = left) -> None:
            if next(left, None) is None:
                raise _PowerFails

        disk.hook = count
        with pytest.raises(_PowerFails):
            while True:
                database.execute(
                    "INSERT INTO orders VALUES (?, ?)", (acknowledged, "x" * rng.randrange(1000))
                )
                acknowledged += 1
        disk.hook = None
        disk.crash()
    return lost


@pytest.mark.slow_cases
@pytest.mark.parametrize("settings", [WAL, "PRAGMA synchronous=extra"])
def test_no_acknowledged_commit_is_lost_in_hundreds_of_power_losses(settings: str) -> None:
    assert lost_commits(settings, 150, seed=1) == 0


def test_commits_that_are_not_synced_are_lost() -> None:
    assert lost_commits(WAL.replace("full", "normal"), 20, seed=2) > 0
    # With a rollback journal FULL is not enough: the journal's removal, which commits, is not synced.
    assert lost_commits("PRAGMA synchronous=full", 30, seed=1) > 0
    with pytest.raises((AssertionError, sqlite3.DatabaseError)):
        assert lost_commits("PRAGMA synchronous=off", 10, seed=1) == 0


@rpcfw.service
class Orders:
    """Written as for production, where it gets a connection of sqlite3."""

    def __init__(self, database: Any) -> None:
        self._database = database

    async def add(self, note: str) -> int:
        with self._database:
            self._database.execute("BEGIN IMMEDIATE")
            return self._database.execute("INSERT INTO orders (note) VALUES (?)", (note,)).lastrowid

    @rpcfw.idempotent
    async def notes(self) -> list[str]:
        return [note for (note,) in self._database.execute("SELECT note FROM orders ORDER BY number")]


async def serve(host: Host) -> None:
    database = connect(host.disk, "orders.db")
    database.executescript(f"{WAL}; CREATE TABLE IF NOT EXISTS orders (number INTEGER PRIMARY KEY, note)")
    async with rpcfw.serve(Orders(database), listen="tcp://0.0.0.0:7000") as server:
        await server.wait_closed()


def test_connections_dropped_by_a_crash_cause_no_warning(capfd: pytest.CaptureFixture[str]) -> None:
    async def scenario(simulation: Simulation) -> None:
        host = simulation.host("shop", serve)
        for _ in range(3):
            await asyncio.sleep(1.0)
            host.crash()
            host.restart()

    simulate(scenario)
    assert capfd.readouterr().err == ""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("point", "outcomes"),
    [("sqlite write orders.db-wal", {1}), ("sqlite sync orders.db-wal", {1, 2})],
)
def test_a_host_crashes_in_the_middle_of_a_commit(point: str, outcomes: set[int]) -> None:
    async def scenario(simulation: Simulation) -> int:
        host = simulation.host("shop", serve)
        async with rpcfw.connect("tcp://shop:7000", timeout_s=1.0) as client:
            orders = client.stub(Orders)
            assert await orders.add("first") == 1
            crashed = host.crash_at(point)
            with pytest.raises(rpcfw.RpcError):
                await orders.add("second")
            assert crashed.done()
            host.restart()
            notes = await orders.notes()
            assert notes == ["first", "second"][: len(notes)]
            return len(notes)

    assert {simulate(scenario, seed=seed) for seed in range(12)} == outcomes


@pytest.mark.slow
@pytest.mark.parametrize("settings", [WAL, ""])
def test_a_connection_of_a_host_that_crashed_leaves_the_disk_alone(settings: str) -> None:
    disk = Disk(random.Random(1))
    old = connect(disk, "orders.db")
    old.executescript(f"{settings}; CREATE TABLE orders (note); PRAGMA cache_size=1")
    old.execute("BEGIN IMMEDIATE")
    old.executemany("INSERT INTO orders VALUES (?)", [("x" * 5_000,)] * 20)  # more than its cache holds
    disk.crash()
    new = connect(disk, "orders.db")
    new.executescript("CREATE TABLE IF NOT EXISTS orders (note); INSERT INTO orders VALUES ('new')")
    seen: list[DiskOperation] = []
    disk.hook = seen.append
    with pytest.raises(sqlite3.OperationalError, match="lost power after this database was opened"):
        old.rollback()
        old.execute("INSERT INTO orders VALUES ('ghost')")
    del old
    gc.collect()  # pytest fails the test if anything is raised here
    assert seen == []
    assert new.execute("SELECT note FROM orders").fetchall() == [("new",)]


def test_connections_lock_each_other_out_and_a_process_that_ended_does_not() -> None:
    async def hold(host: Host) -> None:
        database = connect(host.disk, "orders.db")
        database.executescript("CREATE TABLE IF NOT EXISTS orders (note); BEGIN IMMEDIATE")
        host_connections.append(database)
        await asyncio.Event().wait()

    host_connections: list[object] = []

    async def scenario(simulation: Simulation) -> None:
        host = simulation.host("shop", hold)
        await asyncio.sleep(1.0)
        other = connect(host.disk, "orders.db")
        assert other.execute("SELECT * FROM orders").fetchall() == []
        with pytest.raises(sqlite3.OperationalError) as busy:
            other.execute("INSERT INTO orders VALUES ('tea')")
        assert busy.value.sqlite_errorcode == sqlite3.SQLITE_BUSY
        await host.stop()
        other.execute("INSERT INTO orders VALUES ('tea')")

    simulate(scenario)


def test_ordinary_connections_of_apsw_use_the_disk_with_its_faults() -> None:
    disk = Disk(random.Random(1))
    vfs = DiskVFS(disk)
    database = apsw.Connection("orders.db", vfs=vfs.name)
    database.execute("CREATE TABLE orders (note)")
    assert disk.listdir() == ["orders.db"]
    disk.conditions = DiskConditions(capacity_bytes=20_000)
    with pytest.raises(apsw.FullError, match="No space left on device"):
        database.execute("INSERT INTO orders VALUES (zeroblob(50000))")
    disk.conditions = DiskConditions(failure=1.0)
    with pytest.raises(apsw.IOError, match=r"simulated \w+ failure"):
        database.execute("INSERT INTO orders VALUES (1)")


def transcript(connect: Callable[[], Any]) -> list[object]:
    """Return the results that a program observes from a database."""
    database = connect()
    said: list[object] = []
    for sql, parameters in (
        ("CREATE TABLE orders (number INTEGER PRIMARY KEY, note)", ()),
        ("INSERT INTO orders VALUES (:number, :note)", {"number": 7, "note": "tea"}),
        ("INSERT OR IGNORE INTO orders VALUES (?, ?)", (7, "milk")),
        ("INSERT INTO orders VALUES (?, ?)", (7, "milk")),
        ("SELECT * FROM orders", ()),
        ("UPDATE orders SET note = upper(note)", ()),
        ("SELECT * FROM nothing", ()),
        ("COMMIT", ()),
    ):
        try:
            cursor = database.execute(sql, parameters)
            said.append((cursor.rowcount, cursor.lastrowid, cursor.fetchone(), cursor.fetchall()))
        except sqlite3.Error as error:
            said.append((type(error), error.sqlite_errorcode))
    said.append(database.executemany("INSERT INTO orders VALUES (?, 'x')", [(8,), (9,)]).rowcount)
    for end in (None, KeyError()):
        try:
            with database:
                database.execute("BEGIN IMMEDIATE")
                database.execute("DELETE FROM orders WHERE number = (SELECT max(number) FROM orders)")
                assert database.in_transaction
                if end is not None:
                    raise end
        except KeyError:
            pass
        said.append((database.in_transaction, database.total_changes))
    said.append(database.execute("SELECT count(*) FROM orders").fetchone())
    database.close()
    with pytest.raises(sqlite3.ProgrammingError):
        database.execute("SELECT 1")  # it is closed
    with contextlib.closing(connect()) as another, pytest.raises(sqlite3.ProgrammingError):
        another.execute("SELECT ?")
    return said


def test_behavior_matches_the_standard_sqlite3_module() -> None:
    expected = transcript(lambda: sqlite3.connect(":memory:", isolation_level=None))
    assert transcript(lambda: connect(Disk(random.Random(1)), "orders.db")) == expected


@pytest.mark.usefixtures("small_heap")
def test_a_simulation_whose_hosts_have_databases_open_is_freed() -> None:
    async def scenario(sim: Simulation) -> None:
        databases = []

        async def main(host: Host) -> None:
            kept = connect(host.disk, "orders.db")
            databases.append(kept)
            kept.executescript(f"{WAL}; CREATE TABLE IF NOT EXISTS orders (number)")

        host = sim.host("shop")
        await host.run(main)
        await sim.crash("shop")
        await host.restart()

    left = []
    for seed in range(2):  # the next database cleans up after the crash
        simulation = Simulation(seed)
        simulation.run(scenario)
        left.append(weakref.ref(simulation))
        del simulation
        gc.collect()
    assert left[0]() is None
