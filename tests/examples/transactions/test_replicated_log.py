"""The replicated log, with a fake member that applies commands at once and sometimes loses the reply."""

from __future__ import annotations

from typing import Any

import pytest
from msgspec.structs import replace

import rpcfw
from examples.transactions import replicated_log
from examples.transactions.contract import HistoryEntry
from examples.transactions.log import Superseded
from examples.transactions.machine import Branch, Decide, Enlist, Event, State
from examples.transactions.replicated_log import LogMachine, ReplicatedLog
from rpcfw.raft import UnknownCommand


class Alone:
    """A member without others. It loses each second answer."""

    def __init__(self, machine: LogMachine) -> None:
        self.machine = machine
        self.proposed = 0

    async def propose(self, command: bytes) -> Any:
        result = self.machine.apply(command)
        self.proposed += 1
        if self.proposed % 2:
            raise rpcfw.RpcError(rpcfw.Code.UNAVAILABLE, "it may have taken effect", {"outcome": "unknown"})
        return result


def new_log(machine: LogMachine, now: float = 1000.0) -> ReplicatedLog:
    return ReplicatedLog(Alone(machine), machine, lambda: now)  # type: ignore[arg-type]


OPEN, OVER = State("tcc-1", 5.0), State("tcc-2", 5.0, outcome="committed")
BEGUN: list[tuple[State, Event | None]] = [(OPEN, None), (OPEN, Enlist("a", "shop.Stock/take"))]


@pytest.fixture(autouse=True)
def quick(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(replicated_log, "PAUSE_S", 0.0)


async def test_a_write_whose_answer_is_lost_is_kept_once_and_survives_a_snapshot(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(replicated_log, "MOST_BYTES", 1)  # each change in a command of its own
    machine = LogMachine()
    log = new_log(machine)
    epoch, unfinished = await log.start()
    assert unfinished == []
    await log.write([*BEGUN, (OVER, None), (OVER, Decide(True))])
    again = LogMachine()
    again.load(machine.save())
    for kept in (log, new_log(again)):
        assert await kept.read("tcc-1") == OPEN
        assert await kept.read("tcc-2") == OVER
        assert await kept.read("tcc-3") is None
        assert await kept.history("tcc-1") == [HistoryEntry(1000, event) for _, event in BEGUN]
        assert await kept.history("tcc-2") == [HistoryEntry(1000, None), HistoryEntry(1000, Decide(True))]
    following, unfinished = await new_log(again).start()
    assert (following.log, unfinished) == (epoch.log, [OPEN])
    assert following.number > epoch.number


async def test_a_replaced_coordinator_cannot_write_or_restart() -> None:
    machine = LogMachine()
    old, new = new_log(machine), new_log(machine)
    await old.start()
    await new.start()
    with pytest.raises(Superseded):
        await old.write(BEGUN)
    with pytest.raises(Superseded):
        await old.start()
    assert await new.read("tcc-1") is None


async def test_only_long_finished_transactions_are_pruned() -> None:
    machine = LogMachine()
    log = new_log(machine)
    await log.start()
    await log.write([(OPEN, None), (OVER, None)])
    assert not await new_log(machine, 1060.0).prune(60.0)
    assert await log.read("tcc-2") == OVER
    assert not await new_log(machine, 1061.0).prune(60.0)
    assert await log.read("tcc-2") is None
    assert await log.read("tcc-1") == OPEN


async def test_a_snapshot_keeps_the_outcomes_and_problems_of_old_transactions(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(replicated_log, "WHOLE", 1)
    monkeypatch.setattr(replicated_log, "SHORTENED_AT_ONCE", 1)
    machine = LogMachine()
    log = new_log(machine)
    await log.start()
    stuck = Branch("b", "shop.Stock/take", trouble="abandoned: by hand")
    first = State("tcc-2", 5.0, "confirm", "committed", (Branch("a", "shop.Stock/take"), stuck), owner="ada")
    second = replace(first, gid="tcc-3")
    for state in (first, second):
        await log.write([(state, None), (state, Decide(True))])
    again = LogMachine()
    again.load(machine.save())
    kept = new_log(again, 1061.0)
    assert await kept.read("tcc-2") == replace(first, branches=(stuck,))
    assert await kept.history("tcc-2") == [HistoryEntry(1000, Decide(True))]
    assert await kept.read("tcc-3") == second
    assert len(await kept.history("tcc-3")) == 2
    await kept.start()
    assert not await kept.prune(60.0)
    assert [await kept.read(gid) for gid in ("tcc-2", "tcc-3")] == [None, None]


def test_a_member_ends_at_a_command_of_a_newer_version() -> None:
    with pytest.raises(UnknownCommand, match="update this one"):
        LogMachine().apply(b"\x92\x09\x01")
