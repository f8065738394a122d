"""Records the checksums of a replicated service in its log, compares its state, and takes snapshots.

Members can differ in their state although all their results have been equal. To detect that, the leader logs
`CompareState` entries, at which every member computes a checksum of one part of its state. A pass is a series of
parts that covers the whole state. It is spread over time, so that it takes only a small share of the CPU.
"""

import asyncio
import contextlib
import math
from typing import NamedTuple

from rpcfw._core.text.logs import get_logger
from rpcfw.errors import Code, RpcError
from rpcfw.raft.member import Member
from rpcfw.raft.services.agreement import OutcomeAgreement
from rpcfw.raft.services.roster import Roster
from rpcfw.raft.services.saving import BUSY_SHARE, IDLE_SHARE, Saved, Saver
from rpcfw.raft.services.state_machine import CompareState, RecordChecksums, ServiceMachine

logger = get_logger("rpcfw_raft")

_TICK_S = 0.1
_PART_S, _PART_VALUES = 0.01, 10_000
"""The intended duration and size of one part."""
_MAX_PARTS = 256
_CONFIRM_TICKS = 3
"""How long a member waits for the log to confirm its checksums before it asks the other voters."""
_ROLLBACK_S = 3600.0
"""How long a member that was rolled back postpones snapshots, in case the newer version returns; see `_keeps_log`."""


class _Events(NamedTuple):
    """Counts the events after which the members' states may differ, so that another pass is needed."""

    commands_run: int
    term: int
    member_starts: int


class Checkpoints:
    """The periodic work of a member."""

    def __init__(
        self,
        member: Member,
        machine: ServiceMachine,
        roster: Roster,
        agreement: OutcomeAgreement,
        saver: Saver,
    ) -> None:
        self._saver = saver
        self._machine = machine
        self._roster = roster
        self._agreement = agreement
        self._driver, self._snapshots, _ = member._running
        self._interval_s = member._options.compare_state_s
        self._snapshots.save = self._save
        self._loop = asyncio.get_running_loop()
        self._started_at = machine.attributes.clock()
        self._last_control_entry = 0, 0  # its term and index
        # The next part to log, and the number of parts in the pass. They are equal if no pass is in progress.
        self._next_part = self._parts = 0
        self._events_before_pass: _Events | None = None
        self._part_logged_at = -math.inf
        self._comparing_s_before_part = 0.0
        # `machine.commands_run` at the previous tick as leader, which shows whether the service is idle.
        self._commands_seen = 0
        # Whether `run` should stop asking for the first snapshot. `_save` resets this if a retry may succeed.
        self._has_tried_snapshot = False

    async def run(self) -> None:
        """Do the work that is due, ten times per second."""
        machine = self._machine
        ledger = self._machine.ledger
        earlier = [0] * _CONFIRM_TICKS  # `ledger.last` at each of the previous ticks
        while True:
            tick_at = self._loop.time() + _TICK_S
            if self._is_pass_awaited:
                await self._hurry_pass(until=tick_at)
            await asyncio.sleep(max(0, tick_at - self._loop.time()))
            machine.clock.follow(machine.time)
            earlier.append(ledger.last)
            if ledger.confirmed < earlier.pop(0):
                self._agreement.request()
            if not self._is_state_usable:
                continue
            if self._may_log_control_entries:
                self._log_control_entries()
            if self._is_snapshot_due and not self._keeps_log:
                self._snapshots.begin()

    async def _hurry_pass(self, until: float) -> None:
        """Log each part of an awaited pass as soon as a majority has confirmed the previous one.

        A command therefore waits for at most one part.
        """
        application = self._driver.application
        with contextlib.suppress(TimeoutError, RpcError):  # the next tick continues the pass
            async with asyncio.timeout_at(until):
                while self._driver.node.takes_commands:
                    _, index = self._last_control_entry
                    await application.reads.wait_for(index, application.applied)
                    await self._agreement.wait()
                    if not (
                        self._is_pass_awaited and self._is_state_usable and self._may_log_control_entries
                    ):
                        return
                    self._log_control_entries()

    @property
    def _is_pass_awaited(self) -> bool:
        """Whether a backup or a snapshot waits for a pass over the state."""
        return bool(self._interval_s) and self._agreement.awaited_pass > self._machine.last_complete_pass

    @property
    def _is_state_usable(self) -> bool:
        driver = self._driver
        return driver.application.is_current and not driver.failed.done() and not driver.monitor.problem

    @property
    def _may_log_control_entries(self) -> bool:
        """Whether this member is the leader, and can log `RecordChecksums` and `CompareState` entries now."""
        node, applied = self._driver.node, self._driver.application.applied
        # Once a leader has applied an entry of its own term, it has applied those of all earlier leaders.
        if not (node.takes_commands and node.log.term_at(applied) == node.term):
            return False
        # Voters with empty disks can elect a leader while `Log.is_new` is true. A control entry makes it false, so a
        # new cluster must not log one before all members have caught up.
        if not (self._machine.applied or self._is_founded):
            return False
        # A control entry is encoded as an expired retry, which requires the name of a command.
        if not self._machine.commands:
            return False
        # Wait until the previous control entry has been applied.
        return (node.term, applied) >= self._last_control_entry

    @property
    def _is_snapshot_due(self) -> bool:
        """Whether a snapshot is needed although the log may still be short."""
        snapshot_index = self._driver.node.log.snapshot.index
        # Until the first snapshot, the state depends on the defaults in the code, so take it as soon as the log has
        # confirmed an entry.
        if snapshot_index == 0 and self._machine.ledger.recorded and not self._has_tried_snapshot:
            return True
        return self._machine.attributes.needs_snapshot and self._driver.application.applied > snapshot_index

    @property
    def _keeps_log(self) -> bool:
        """Whether a snapshot would lose recent changes of an attribute that this version lacks.

        Suppose that version 2 adds an attribute, and a member crashes and is rolled back to version 1. Version 1
        replays the log without updating the attribute, so version 2 needs that log when it is deployed again. The log
        is kept if the last affected command predates this process, and is less than `_ROLLBACK_S` old.
        """
        machine = self._machine
        return machine.attributes.clock() - _ROLLBACK_S < machine.missed_update_at < self._started_at

    @property
    def _is_founded(self) -> bool:
        """Whether every member of a new cluster has its first entry, and understands those that follow."""
        matches = self._driver.node.matches
        return all(matches.get(each) and each in self._roster.profiles for each in self._roster.others)

    def _log_control_entries(self) -> None:
        """Log the confirmed checksums, and the next part of the comparison if it is due."""
        machine = self._machine
        ledger = self._machine.ledger
        now = self._loop.time()
        if ledger.confirmed > (start := ledger.unrecorded_after):
            self._post(RecordChecksums(start, ledger.between(start, ledger.confirmed)))
        if ledger.confirmed < ledger.last:
            self._agreement.request()
        share = IDLE_SHARE if machine.commands_run == self._commands_seen else BUSY_SHARE
        events = _Events(machine.commands_run, self._driver.node.term, self._roster.starts)
        # A new leader starts a new pass, and does not count the time that the previous leader's passes took.
        if self._events_before_pass is None or self._events_before_pass.term != events.term:
            self._comparing_s_before_part = machine.comparing_s
            self._next_part = self._parts
        self._commands_seen = machine.commands_run
        if not self._interval_s:
            return
        awaited_pass = self._agreement.awaited_pass
        is_urgent = self._is_pass_awaited
        # Wait long enough after the previous part that comparisons take only `share` of the time.
        last_part_s = machine.comparing_s - self._comparing_s_before_part
        if not is_urgent and now < self._part_logged_at + last_part_s / share:
            return
        # Start a new pass if the previous one is complete, or if `verify_follower` is waiting for a new one.
        if self._next_part == self._parts or awaited_pass > machine.passes_begun:
            is_unchanged = events == self._events_before_pass
            if is_unchanged and not is_urgent and now < self._part_logged_at + self._interval_s:
                return
            parts = max(machine.pass_s / _PART_S, machine.attributes.size() / _PART_VALUES)
            self._events_before_pass = events
            self._next_part = 0
            self._parts = min(int(parts) + 1, _MAX_PARTS)
        # Each part also compares the recently changed items. That is unnecessary if the pass has only one part.
        keys = machine.recent_keys() if self._parts > 1 else []
        for at, name in enumerate(machine.attributes.types):
            columns = [*machine.attributes.columns(name)]
            is_first = at == 0 and self._next_part == 0
            self._post(CompareState(name, self._next_part, self._parts, is_first, columns, keys))
        self._next_part += 1
        self._part_logged_at = now
        self._comparing_s_before_part = machine.comparing_s

    def _post(self, request: RecordChecksums | CompareState) -> None:
        entry = self._driver.node.propose(self._machine.control_entry(request))
        self._last_control_entry = entry.term, entry.index
        self._driver.schedule()

    async def finish(self) -> None:
        """Take a snapshot before the member stops, so that the next version of the code replays nothing.

        Raises:
            RuntimeError: if the state cannot be saved.
        """
        self._saver.is_stopping = True
        self._driver.monitor.is_stopping = True
        self._agreement.give_up("this member is stopping")
        # A snapshot in progress has already cleared `needs_snapshot`, and stopping would cancel it.
        is_needed = self._machine.attributes.needs_snapshot or self._snapshots.is_compacting
        if (self._machine.commands_run or is_needed) and not self._keeps_log:
            try:
                await self._snapshots.compact()
            except asyncio.CancelledError:
                # The server cancels a lifespan that takes too long to exit, and then raises `TimeoutError`.
                self._report_missing_snapshot("it ran out of time, so consider a longer grace period")
                raise
            if error := self._driver.application.snapshot_error:
                raise RuntimeError(self._report_missing_snapshot(error))

    def _report_missing_snapshot(self, reason: str) -> str:
        """Log that this member stops without a snapshot, and return the message."""
        message = (
            f"{self._driver.node.id} stopped without a snapshot: {reason}. Its log is complete, so restart it "
            "with code that gives the logged commands the same results"
        )
        logger.error("%s", message)
        return message

    async def _save(self) -> Saved | None:
        """Return the state for a snapshot, or None if the log must be kept instead."""
        attributes = self._machine.attributes
        if not self._agreement.may_save:
            return None
        self._has_tried_snapshot = True
        attributes.needs_snapshot = False
        saved = None
        try:
            saved = await self._saver.save()
            if not self._saver.is_stopping:
                await self._agreement.verify()
            if self._agreement.may_save:
                return saved
        except RpcError as error:
            # The state cannot be stored, so another attempt would fail too. After any other failure, `run` retries.
            if saved is None and error.code is Code.FAILED_PRECONDITION:
                return None
        # Make `run` retry.
        self._has_tried_snapshot = False
        attributes.needs_snapshot = True
        return None
