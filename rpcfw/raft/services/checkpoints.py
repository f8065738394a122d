"""Records the checksums of a replicated service in its log, compares its state, and takes snapshots."""

from __future__ import annotations

import asyncio
import math

from rpcfw.errors import Code, RpcError
from rpcfw.raft.member import Member
from rpcfw.raft.services.agreement import Agreement
from rpcfw.raft.services.roster import Roster
from rpcfw.raft.services.saving import BUSY_SHARE, IDLE_SHARE, Saved, Saver
from rpcfw.raft.services.state_machine import CompareState, Record, ServiceMachine

_TICK_S = 0.1
_PART_S, _PART_VALUES, _MAX_PARTS = 0.01, 10_000, 256
_ROLLBACK_S = 3600.0


class Checkpoints:
    """The periodic work of a member."""

    def __init__(
        self, member: Member, machine: ServiceMachine, roster: Roster, agreement: Agreement, saver: Saver
    ) -> None:
        self._saver = saver
        self._machine, self._roster, self._agreement = machine, roster, agreement
        self._driver, self._snapshots, _ = member._running
        self._interval_s = member._options.compare_state_s
        self._snapshots.save = self._save
        self._loop = asyncio.get_running_loop()
        self._started_at = machine.attributes.clock()
        self._posted = 0, 0  # the term and index of this leader's last entry
        self._part = self._parts = 0
        self._covered: tuple[int, ...] = ()  # the events before the current pass over the state
        self._stepped_at, self._spent_s, self._commands = -math.inf, 0.0, 0
        self._has_tried = False

    async def run(self) -> None:
        """Do the work that is due, ten times per second."""
        machine, ledger, driver = self._machine, self._machine.ledger, self._driver
        earlier = [0] * 3
        while True:
            await asyncio.sleep(_TICK_S)
            machine.clock.follow(machine.time)
            earlier.append(ledger.last)
            if ledger.confirmed < earlier.pop(0):  # usually, the leader's records have confirmed it by now
                self._agreement.request()
            if not driver.application.is_current or driver.failed.done() or driver.monitor.problem:
                continue
            node, applied = driver.node, driver.application.applied
            is_leading = node.takes_commands and node.log.term_at(applied) == node.term
            if (
                is_leading
                and (machine.applied or self._is_founded)
                and machine.commands
                and (node.term, applied) >= self._posted
            ):
                self._lead()
            is_first = ledger.recorded and not (node.log.snapshot.index or self._has_tried)
            is_outdated = machine.attributes.is_outdated and applied > node.log.snapshot.index
            if (is_first or is_outdated) and not self._keeps_log:
                self._snapshots.begin()

    @property
    def _keeps_log(self) -> bool:
        """Whether only the log has recent changes of a removed attribute, as after a crash and a rollback."""
        machine = self._machine
        return machine.attributes.clock() - _ROLLBACK_S < machine.unmaintained_at < self._started_at

    @property
    def _is_founded(self) -> bool:
        """Whether every member of a new cluster has its first entry, and understands those that follow."""
        matches = self._driver.node.matches
        return all(matches.get(each) and each in self._roster.profiles for each in self._roster.others)

    def _lead(self) -> None:
        machine, ledger, now = self._machine, self._machine.ledger, self._loop.time()
        if ledger.confirmed > (start := ledger.unrecorded):
            self._post(Record(start, ledger.between(start, ledger.confirmed)))
        if ledger.confirmed < ledger.last:
            self._agreement.request()
        share = IDLE_SHARE if machine.commands_run == self._commands else BUSY_SHARE
        events = machine.commands_run, self._driver.node.term, self._roster.starts
        if self._covered[1:2] != events[1:2]:  # the earlier comparisons were another leader's
            self._spent_s, self._part = machine.comparing_s, self._parts
        self._commands = machine.commands_run
        if not self._interval_s:
            return
        awaited_pass = self._agreement.awaited_pass
        is_urgent = awaited_pass > machine.last_complete_pass
        if not is_urgent and now < self._stepped_at + (machine.comparing_s - self._spent_s) / share:
            return
        if self._part == self._parts or awaited_pass > machine.passes_begun:
            if not is_urgent and events == self._covered and now < self._stepped_at + self._interval_s:
                return
            parts = max(machine.pass_s / _PART_S, machine.attributes.size() / _PART_VALUES)
            self._covered, self._part, self._parts = events, 0, min(int(parts) + 1, _MAX_PARTS)
        keys = machine.recent_keys() if self._parts > 1 else []
        for at, name in enumerate(machine.attributes.types):
            columns = [*machine.attributes.columns(name)]
            self._post(CompareState(name, self._part, self._parts, not (at or self._part), columns, keys))
        self._part, self._stepped_at, self._spent_s = self._part + 1, now, machine.comparing_s

    def _post(self, request: Record | CompareState) -> None:
        entry = self._driver.node.propose(self._machine.entry_for(request))
        self._posted = entry.term, entry.index
        self._driver.schedule()

    async def finish(self) -> None:
        """Take a snapshot before the member stops, so that the next version of the code replays nothing."""
        self._saver.is_stopping = True
        self._driver.monitor.is_stopping = True
        self._agreement.give_up("this member is stopping")
        if (self._machine.commands_run or self._machine.attributes.is_outdated) and not self._keeps_log:
            await self._snapshots.compact()
            if error := self._driver.application.snapshot_error:
                self._driver.monitor.fail_stop(
                    f"{self._driver.node.id} stopped without a snapshot: {error}. Its log is complete, so restart it "
                    "with code that gives the logged commands the same results"
                )

    async def _save(self) -> Saved | None:
        """Return the state for a snapshot, or None if the log must be kept instead."""
        attributes = self._machine.attributes
        if not self._agreement.may_save:
            return None
        self._has_tried = True
        attributes.is_outdated = False
        saved = None
        try:
            saved = await self._saver.save()
            if not self._saver.is_stopping:
                await self._agreement.verify()
            if self._agreement.may_save:
                return saved
        except RpcError as error:
            if saved is None and error.code is Code.FAILED_PRECONDITION:  # another attempt would fail too
                return None
        self._has_tried = False
        attributes.is_outdated = True
        return None
