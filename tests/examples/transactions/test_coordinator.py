"""The coordinator with a log in memory, and participants that are no services."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from pathlib import Path

import pytest

import rpcfw
from examples.transactions import log
from examples.transactions.contract import Epoch, EpochOver, HistoryEntry
from examples.transactions.coordinator import Coordinator
from examples.transactions.database import SqliteDatabase
from examples.transactions.machine import Abandon, Branch, Decide, Enlist, Event, State, tell
from examples.transactions.messenger import MOST_MESSAGES
from examples.transactions.schemes.tcc import Tcc


class Memory:
    """A log that lasts as long as the test."""

    def __init__(self, states: Sequence[State]) -> None:
        self.states = {state.gid: state for state in states}
        self.epoch = 0

    async def start(self) -> tuple[Epoch, list[State]]:
        self.epoch += 1
        return Epoch("log", self.epoch), [state for state in self.states.values() if not state.is_over]

    async def write(self, changes: Sequence[tuple[State, Event | None]]) -> None:
        self.states.update({state.gid: state for state, _ in changes})

    async def read(self, gid: str) -> State | None:
        return self.states.get(gid)

    async def history(self, gid: str) -> list[HistoryEntry]:
        return []

    async def prune(self, keep_s: float) -> bool:
        return False


class Slow:
    """Branches that take a turn of the loop, and count how many do so at once."""

    def __init__(self) -> None:
        self.now = self.most = 0

    async def act(self, gid: str, branch: str, method: str, action: str, epoch: Epoch | None = None) -> None:
        self.now += 1
        self.most = max(self.most, self.now)
        await asyncio.sleep(0)
        self.now -= 1


async def test_a_starting_coordinator_finishes_logged_transactions_at_a_bounded_rate() -> None:
    branches = Branch("a", "shop.Stock/reserve"), Branch("b", "shop.Stock/reserve")
    log = Memory(
        [tell(State(f"tcc-{number}", 5.0, branches=branches), "cancel", "aborted") for number in range(200)]
    )
    slow = Slow()
    async with Coordinator(log, {"shop.Stock": slow}, [Tcc]) as coordinator:
        for gid in log.states:
            await coordinator.status(gid, until_over=True)
    assert all(state.is_over for state in log.states.values())
    assert slow.most == MOST_MESSAGES


class Gone:
    """Branches whose server never comes back."""

    def __init__(self) -> None:
        self.asked = asyncio.Event()

    async def act(self, gid: str, branch: str, method: str, action: str, epoch: Epoch | None = None) -> None:
        self.asked.set()
        raise rpcfw.RpcError(rpcfw.Code.UNAVAILABLE, "gone")


async def test_an_abandoned_transaction_keeps_its_reason_until_it_is_pruned(tmp_path: Path) -> None:
    now = 1_000.0
    database = SqliteDatabase(tmp_path / "log.db", log.TABLES)
    kept = log.DatabaseLog(database, now=lambda: now)
    gone = Gone()
    async with Coordinator(kept, {"shop.Stock": gone}, [Tcc]) as coordinator:
        await coordinator.begin("tcc-1", 5.0)
        await coordinator.enlist("tcc-1", "a", "shop.Stock/reserve")
        with pytest.raises(rpcfw.RpcError, match="not decided yet"):
            await coordinator.abandon("tcc-1", "too early")
        await coordinator.decide("tcc-1", True)
        await gone.asked.wait()
        assert not (await coordinator.status("tcc-1")).is_over
        await coordinator.abandon("tcc-1", "the warehouse has burnt down")
        status = await coordinator.status("tcc-1", until_over=True)
        assert status.troubles == {"shop.Stock/reserve": "abandoned: the warehouse has burnt down"}
        assert [entry.event for entry in await coordinator.history("tcc-1")] == [
            None,
            Enlist("a", "shop.Stock/reserve"),
            Decide(True),
            Abandon("the warehouse has burnt down"),
        ]
        await coordinator.begin("tcc-2", 5.0)
    now += 61.0
    assert not await kept.prune(60.0)
    assert (await kept.read("tcc-1"), await kept.history("tcc-1")) == (None, [])
    assert await kept.read("tcc-2")  # it is not over
    await database.close()


class Flaky(Memory):
    """A log whose writes fail after all was written, like a database whose reply to a COMMIT is lost."""

    fails = False

    async def write(self, changes: Sequence[tuple[State, Event | None]]) -> None:
        await super().write(changes)
        if self.fails:
            raise OSError("the connection is lost")


async def test_a_log_write_that_took_effect_despite_an_error_is_not_decided_again() -> None:
    log, slow = Flaky([]), Slow()
    async with Coordinator(log, {"shop.Stock": slow}, [Tcc]) as coordinator:
        await coordinator.begin("tcc-1", 5.0)
        await coordinator.enlist("tcc-1", "a", "shop.Stock/reserve")
        log.fails = True
        with pytest.raises(rpcfw.RpcError, match="cannot be written"):
            await coordinator.decide("tcc-1", True)
        log.fails = False
        assert await coordinator.decide("tcc-1", False) == "committed"
        assert (await coordinator.status("tcc-1", until_over=True)).troubles == {}
        assert slow.most == 1


class Fence:
    """Branches that have heard of a later coordinator."""

    async def act(self, gid: str, branch: str, method: str, action: str, epoch: Epoch | None = None) -> None:
        assert epoch == Epoch("log", 1)
        raise EpochOver(2)


async def test_a_coordinator_that_branches_reject_stops_and_notifies_all_waiters() -> None:
    log = Memory([])
    async with Coordinator(log, {"shop.Stock": Fence()}, [Tcc]) as coordinator:
        await coordinator.begin("tcc-1", 5.0)
        await coordinator.enlist("tcc-1", "a", "shop.Stock/reserve")
        await coordinator.decide("tcc-1", True)
        with pytest.raises(rpcfw.RpcError, match="taken over"):
            await coordinator.status("tcc-1", until_over=True)
        assert coordinator.has_stopped


async def test_a_branch_that_a_commit_could_not_reach_is_rejected_before_it_is_called() -> None:
    log = Memory([State("tcc-1", 5.0)])
    async with Coordinator(log, {"shop.Stock": Slow()}, [Tcc]) as coordinator:
        with pytest.raises(rpcfw.RpcError, match=r"no participant for bank\.Accounts: add it .* shop\.Stock"):
            await coordinator.enlist("tcc-1", "a", "bank.Accounts/hold")
        await coordinator.enlist("tcc-1", "b", "shop.Stock/reserve")
    assert [branch.name for branch in log.states["tcc-1"].branches] == ["b"]
