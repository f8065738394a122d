"""Prepared XA transactions under database and coordinator failures."""

from __future__ import annotations

import asyncio
import contextlib
import threading
from collections.abc import AsyncIterator, Callable, Iterator
from pathlib import Path
from typing import Any

import pymysql
import pytest

import rpcfw
from examples.transactions import guard, redo
from examples.transactions.contract import Refused
from examples.transactions.database import Database, ServerDatabase, Tables, Xid, database_at
from examples.transactions.database import mariadb as mariadb_module
from examples.transactions.database import postgresql as postgresql_module
from examples.transactions.guard import Closed
from examples.transactions.scheme import Action, Resource
from examples.transactions.schemes.xa import Recovery, Xa, resource_manager, xa
from tests.examples.transactions.database_servers import SERVERS, DatabaseServer, Mariadb, Postgresql
from tests.registry.servers import owned

SCHEMA = [
    guard.TABLE,
    redo.TABLE,
    "CREATE TABLE IF NOT EXISTS stock (sku VARCHAR(10) PRIMARY KEY, pieces INTEGER)",
]


@rpcfw.service("test.Stock")
class Stock:
    """For the specification of its method."""

    @xa
    @rpcfw.idempotent
    async def take(self, pieces: int) -> int:
        """Take some."""
        return pieces


TAKE = rpcfw.spec_of(Stock).methods["take"]


class Branch:
    """One branch on a database, with what a service and a coordinator do to it."""

    def __init__(self, database: Database, gid: str = "xa-1", branch: str = "b") -> None:
        self._resource = Resource(database)
        self._action = Action(gid, branch, TAKE, arguments=(3,))

    async def call(self, work: Callable[[Tables], Any] | None = None) -> Any:
        """The branch's own call, which takes 3 pieces."""

        def take(tables: Tables) -> int:
            tables.run("UPDATE stock SET pieces = pieces - 3 WHERE sku = 'tea'")
            return 3

        return await Xa().run(self._action, self._resource, work or take)

    async def told(self, action: str) -> None:
        """Deliver an action from the coordinator to the branch."""
        told = Action(self._action.gid, self._action.branch, TAKE, action)
        await Xa().act(told, self._resource, None)


async def pieces(database: Database) -> int:
    [(left,)] = await database.transact(lambda tables: tables.rows("SELECT pieces FROM stock"))
    return int(left)


@contextlib.asynccontextmanager
async def stocked(url: str) -> AsyncIterator[ServerDatabase]:
    """A database with ten pieces of tea. Nothing is prepared there in the end."""
    database: Any = database_at(url, SCHEMA)
    await database.transact(lambda tables: tables.add("stock", sku="tea", pieces=10))
    yield database
    assert await resource_manager(database).prepared() == set()
    await database.close()


@pytest.fixture(params=["sqlite", *SERVERS])
def url(request: pytest.FixtureRequest, tmp_path: Path) -> str:
    """A new database of each kind."""
    if request.param == "sqlite":
        return str(tmp_path / "stock.db")
    running: DatabaseServer = request.getfixturevalue(request.param)
    return running.new_url()


async def test_a_branch_waits_for_its_outcome_and_has_it_once(url: str) -> None:
    async with stocked(url) as database:
        for action, left in ("rollback", 10), ("commit", 7):
            branch = Branch(database, f"xa-{action}")
            assert await branch.call() == 3
            await branch.told(action)
            await branch.told(action)  # a duplicate
            assert await pieces(database) == left
        assert await branch.call() == 3  # a duplicate, which gets the same result
        assert await resource_manager(database).prepared() == set()
        assert await pieces(database) == 7
        with pytest.raises(Refused, match="committed already"):
            await branch.told("rollback")


async def test_a_call_that_comes_after_its_rollback_has_no_effect(url: str) -> None:
    async with stocked(url) as database:
        branch = Branch(database)
        await branch.told("rollback")
        with pytest.raises(Closed):
            await branch.call()
        assert await pieces(database) == 10
        with pytest.raises(Refused, match="nothing prepared"):
            await Branch(database, "xa-2").told("commit")


async def test_a_rollback_that_has_overtaken_its_call_is_repeated(
    server: DatabaseServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(postgresql_module, "LOCK_TIMEOUT_S", 0.1)
    monkeypatch.setitem(mariadb_module.SETTINGS, "innodb_lock_wait_timeout", "0")
    async with stocked(server.new_url()) as database:
        begun, may_end = asyncio.Event(), threading.Event()
        loop = asyncio.get_running_loop()

        def slow(tables: Tables) -> None:
            tables.run("UPDATE stock SET pieces = 0")
            loop.call_soon_threadsafe(begun.set)
            may_end.wait(30.0)

        branch = Branch(database)
        calling = asyncio.create_task(branch.call(slow))
        await begun.wait()
        with pytest.raises(rpcfw.RpcError, match="has held a lock") as locked:
            await branch.told("rollback")
        assert locked.value.code is rpcfw.Code.DEADLINE_EXCEEDED  # so the coordinator retries
        may_end.set()
        await calling
        await branch.told("rollback")
        assert await pieces(database) == 10


async def test_prepared_branches_survive_a_kill_of_the_database(server: DatabaseServer) -> None:
    async with stocked(server.new_url()) as database:
        kept, dropped = Branch(database, "xa-kept"), Branch(database, "xa-dropped")
        await kept.call()
        await dropped.call(lambda tables: tables.add("stock", sku="coffee", pieces=1))
        server.kill()
        await server.start()
        assert await database.prepared() == {Xid("xa-kept", "b"), Xid("xa-dropped", "b")}
        await kept.told("commit")
        await dropped.told("rollback")
        assert await pieces(database) == 7


async def test_a_branch_is_not_done_while_its_owner_is_connected(mariadb: Mariadb) -> None:
    async with stocked(mariadb.new_url()) as database:
        database._timeout_s = 0.05
        with mariadb.connect() as owner, owner.cursor() as cursor:
            xid = f"X'{b'xa-1'.hex()}', X'{b'b'.hex()}', 7266"
            for statement in f"XA START {xid}", f"XA END {xid}", f"XA PREPARE {xid}":
                cursor.execute(statement)
            with pytest.raises(pymysql.OperationalError, match="XAER_NOTA"), mariadb.connect() as other:
                other.cursor().execute(f"XA COMMIT {xid}")
            with pytest.raises(rpcfw.RpcError, match="connection that is still open") as failure:
                await Branch(database).told("commit")
            assert failure.value.code is rpcfw.Code.UNAVAILABLE  # so the coordinator retries
        database._timeout_s = 5.0
        assert await database.finish(Xid("xa-1", "b"), commit=False)
        assert not await database.finish(Xid("xa-1", "b"), commit=False)


async def test_work_that_has_swallowed_a_failure_is_not_prepared(postgresql: Postgresql) -> None:
    async with stocked(postgresql.new_url()) as database:

        def swallow(tables: Tables) -> None:
            tables.run("UPDATE stock SET pieces = 0")
            with contextlib.suppress(Exception):
                tables.run("UPDATE nothing SET a = 1")

        with pytest.raises(RuntimeError, match="one of its statements failed"):
            await Branch(database).call(swallow)
        assert await pieces(database) == 10


@pytest.fixture(scope="module")
def unprepared() -> Iterator[Postgresql]:
    """PostgreSQL as it comes."""
    with owned(Postgresql("--max_prepared_transactions=0")) as server:
        asyncio.run(server.start())
        yield server


@pytest.mark.integration
async def test_a_default_postgresql_is_reported_with_the_required_setting(unprepared: Postgresql) -> None:
    async with stocked(unprepared.new_url()) as database:
        branch = Branch(database)
        with pytest.raises(
            rpcfw.RpcError, match=r"set max_prepared_transactions in postgresql\.conf"
        ) as failure:
            await branch.call()
        assert failure.value.code is rpcfw.Code.FAILED_PRECONDITION
        await branch.told("rollback")
        assert await pieces(database) == 10


async def test_names_that_xa_does_not_take_are_rejected(tmp_path: Path) -> None:
    async with stocked(str(tmp_path / "db")) as database:
        for gid in "xa-" + 62 * "a", "xa-é":
            with pytest.raises(rpcfw.RpcError, match="64 ASCII characters"):
                await Branch(database, gid).call()


async def test_branches_that_were_abandoned_end_when_the_coordinator_is_asked(server: DatabaseServer) -> None:
    async with stocked(server.new_url()) as database:

        class Decided:
            async def outcome(self, gid: str) -> str:
                return "committed" if gid == "xa-1" else "aborted"

        await Branch(database).call()
        await Branch(database, "xa-2").call(lambda tables: tables.add("stock", sku="coffee", pieces=1))
        recovery = Recovery(database, Decided())  # type: ignore[arg-type]
        assert await recovery._find() == {"xa-1", "xa-2"}
        for gid in "xa-1", "xa-2":
            await recovery._ask(gid)
        assert await pieces(database) == 7
