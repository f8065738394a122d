"""Applies committed entries to the state machine of one member, and wakes the calls that wait for them.

A long log is applied in turns of the loop, so that a member which starts with one answers the others meanwhile.
"""

from __future__ import annotations

import asyncio
import contextvars
from collections import deque
from collections.abc import Callable, Sequence
from typing import Any

from rpcfw.raft.core import Entry, Node, ReadIndex, Snapshot
from rpcfw.raft.machine import StateMachine, UnknownCommand
from rpcfw.raft.member_options import MemberOptions
from rpcfw.raft.pending_reads import PendingReads
from rpcfw.raft.proposals import Proposals

_ENTRY_BYTES = 32
_APPLIED_AT_ONCE = 500


class Application:
    """A state machine that follows the log.

    Args:
        node: says who leads.
        machine: the user's.
        options: bounds on waiting calls.
        on_applied: is called when entries have been applied.
        fail: is given a fatal error.

    Attributes:
        applied: the last entry that the machine has applied.
        applied_bytes: what was applied in this life; what compacts the log counts from here.
        proposals: calls that wait for a command.
        reads: calls that wait to read the machine.
    """

    def __init__(
        self,
        node: Node,
        machine: StateMachine,
        options: MemberOptions,
        on_applied: Callable[[], None],
        fail: Callable[[BaseException], None],
    ) -> None:
        self.applied = node.log.snapshot.index
        self.applied_bytes = 0
        self.proposals = Proposals(options)
        self.reads = PendingReads()
        self._node = node
        self._machine = machine
        self._on_applied = on_applied
        self._fail = fail
        self._context = contextvars.copy_context()  # not that of a call being served
        self._backlog: deque[Entry] = deque()
        self._turn: asyncio.Handle | None = None

    def load(self, snapshot: Snapshot, state: bytes) -> None:
        """Go on from a snapshot of the leader."""
        self._backlog.clear()
        self._machine.load(state)
        self.applied = snapshot.index
        self.proposals.give_up(f"{self._node.id} was given a snapshot", last_index=self.applied)
        self.reads.on_applied(self.applied)

    def take(self, entries: Sequence[Entry]) -> None:
        """Apply entries that are committed, or begin to."""
        if self._backlog or len(entries) > _APPLIED_AT_ONCE:
            self._backlog += entries
            self._apply_soon()
        elif entries:
            self._apply(entries)

    def answer(self, read: ReadIndex) -> None:
        """The node has answered a read."""
        self.reads.answer(read, self.applied, self._node.leader)

    def stop(self, why: str) -> None:
        """Apply nothing more, and tell all who wait."""
        if self._turn is not None:
            self._turn.cancel()
        self.proposals.give_up(why)
        self.reads.give_up(why)

    def _apply_soon(self) -> None:
        if self._turn is None:
            loop = asyncio.get_running_loop()
            self._turn = loop.call_soon(self._apply_backlog, context=self._context)

    def _apply_backlog(self) -> None:
        self._turn = None
        count = min(len(self._backlog), _APPLIED_AT_ONCE)
        if count:
            try:
                self._apply([self._backlog.popleft() for _ in range(count)])
            except Exception as error:
                self._fail(error)
                return
        if self._backlog:
            self._apply_soon()

    def _apply(self, entries: Sequence[Entry]) -> None:
        apply, proposals, leader = self._machine.apply, self.proposals, self._node.leader
        waiting = proposals.waiting
        for entry in entries:
            result: Any = None
            failure: Exception | None = None
            if entry.data is not None:
                self.applied_bytes += len(entry.data) + _ENTRY_BYTES
                try:
                    result = apply(entry.data)
                except (MemoryError, UnknownCommand):
                    raise
                except StopIteration as error:
                    failure = RuntimeError(f"apply raised {error!r}")  # no future takes that one
                except Exception as error:  # the same at every member: it is the command's outcome
                    failure = error
            if waiting:
                proposals.settle(entry, result, failure, leader)
        self.applied = entries[-1].index
        self.reads.on_applied(self.applied)
        self._on_applied()
