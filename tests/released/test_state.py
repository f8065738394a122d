"""Today's servers open the files that a release stored, find all of their contents, and continue from them."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import shutil
import sqlite3
from pathlib import Path

import pytest

from examples.consensus.store import Entry, commands
from examples.consensus.store.machine import StoreMachine
from examples.transactions.contract import Coordinator
from examples.transactions.shop.servers import connect_to
from rpcfw import naming
from rpcfw.raft import Sessions, restore
from rpcfw.storage import FileStorage
from tests.released import state
from tests.released.releases import RELEASES


@pytest.fixture(
    params=[release for release in RELEASES if (release / "stored" / "raft").exists()],
    ids=lambda release: release.name,
)
def stored(request: pytest.FixtureRequest, tmp_path: Path) -> Path:
    """Return a writable copy of a release's stored files."""
    return shutil.copytree(request.param / "stored", tmp_path / "stored")


@pytest.mark.slow
async def test_raft_members_continue_from_their_snapshots_and_journals(stored: Path) -> None:
    words = [b"tea", b"milk", b"sugar", b"lemon", b"honey"]
    async with state.raft_cluster(stored / "raft") as (leader, machines):
        # The results of commands 1 and 2 are in the snapshot, and command 3 is in the journal.
        assert [await leader.propose(Sessions.once(1, number, b"retry")) for number in (1, 2, 3)] == [1, 2, 3]
        assert await leader.propose(Sessions.once(1, 4, b"honey")) == 5
        assert await leader.propose(Sessions.OPEN) == 2
        await state.until(lambda: all(len(machine.words) == len(words) for machine in machines))
        assert [machine.words for machine in machines] == [words] * 3
    async with state.raft_cluster(stored / "raft") as (leader, machines):
        await leader.read()
        assert machines[state.VOTERS.index(leader.status.address)].words == words


@pytest.mark.slow
async def test_a_replicated_registry_continues_from_its_folder(stored: Path) -> None:
    added = dataclasses.replace(state.REGISTRATION, service="shop.Stock")
    async with state.registry(stored / "registry") as (_, url):
        client = naming.NamingRegistry.from_url(url)
        try:
            async with client.bind("scanner", added):
                assert await naming.names(url) == {"printer": state.REGISTRATION, "scanner": added}
            async with contextlib.aclosing(client.watch("shop.Orders")) as snapshots:
                assert [*await anext(snapshots)] == [state.REGISTRATION]
        finally:
            await client.close()


def test_a_store_continues_from_its_snapshot(stored: Path) -> None:
    store = StoreMachine()
    sessions = Sessions(store)
    sessions.load((stored / "store" / "snapshot").read_bytes())

    def apply(number: int, command: commands.AnyCommand) -> object:
        return sessions.apply(Sessions.once(1, number, commands.encode(command)))

    assert apply(5, commands.Append("kept", b"3")) == 5  # a retry has no effect
    assert store.entries == {"leased": Entry("leased", b"1", 3, 1), "kept": Entry("kept", b"23", 5, 0)}
    assert [change.value for change in store.changes.kept] == [b"1", b"2", b"23"]
    assert store.holder("lock") == 1
    assert apply(6, commands.End(1)) == 1
    assert ([*store.entries], store.holder("lock")) == (["kept"], 2)


@pytest.mark.slow_cases
@pytest.mark.parametrize("commit", [True, False], ids=["commit", "abort"])
@pytest.mark.parametrize("log", ["sqlite", "journal", "snapshot"])
async def test_unfinished_transactions_are_completed(stored: Path, log: str, commit: bool) -> None:
    folder = stored / "transactions" / ("single" if log == "sqlite" else "replicated")
    for dump in folder.glob("*.sql"):
        with contextlib.closing(sqlite3.connect(dump.with_suffix(".db"))) as connection:
            connection.executescript(dump.read_text())
    if log == "snapshot":
        shutil.rmtree(folder / "coordinator")
        async with FileStorage(folder / "coordinator") as storage:
            await restore(storage, (folder / "snapshot").read_bytes(), [state.SOLE_VOTER])

    expected = {}
    async with (
        asyncio.timeout(30),
        state.shop(folder, is_replicated=log != "sqlite") as urls,
        connect_to(urls["coordinator"]) as client,
    ):
        coordinator = client.stub(Coordinator)
        for gid in state.TRANSACTIONS:
            is_open = gid.endswith("open")
            assert (await coordinator.status(gid)).outcome == ("open" if is_open else "committed")
            assert (await coordinator.history(gid))[1].event.method.endswith(state.TRANSACTIONS[gid])
            if is_open:
                await coordinator.decide(gid, commit)
            is_committed = commit or not is_open
            status = await coordinator.status(gid, until_over=True)
            assert (status.outcome, status.troubles) == ("committed" if is_committed else "aborted", {})
            expected[gid] = (8 if is_committed else 10, 0)
        assert await coordinator.unfinished() == []
    rows = state.query(
        folder / "stock.db", "SELECT sku, available, frozen FROM stock WHERE price_cents = 100"
    )
    assert {sku: (available, frozen) for sku, available, frozen in rows} == expected
    for table in ("undo_records", "redo_records"):
        assert state.query(folder / "stock.db", f"SELECT * FROM {table}") == []
