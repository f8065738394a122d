"""Applies committed entries to a member's state machine and wakes the calls that wait for them.

A long log is applied over several event loop iterations, so that the member keeps responding while it catches up.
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
    """Applies committed Raft log entries to the user's state machine, and wakes the calls that wait for them.

    Args:
        node: the Raft node, used to find the current leader.
        machine: the user's state machine.
        options: limits on pending proposals.
        on_applied: called after entries have been applied.
        fail: called with a fatal error.

    Attributes:
        applied: index of the last applied entry.
        applied_bytes: bytes applied since the process started, used to trigger log compaction.
        proposals: calls that wait for a command to be applied.
        reads: calls that wait to read the state machine.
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
        self._context = contextvars.copy_context()  # do not inherit the context of a request
        self._backlog: deque[Entry] = deque()
        self._turn: asyncio.Handle | None = None

    def load(self, snapshot: Snapshot, state: bytes) -> None:
        """Replace the contents of the state machine with a snapshot received from the leader."""
        self._backlog.clear()
        self._machine.load(state)
        self.applied = snapshot.index
        self.proposals.give_up(f"{self._node.id} received a snapshot", last_index=self.applied)
        self.reads.on_applied(self.applied)

    def take(self, entries: Sequence[Entry]) -> None:
        """Apply committed entries. A large backlog is spread over several event loop iterations."""
        if self._backlog or len(entries) > _APPLIED_AT_ONCE:
            self._backlog += entries
            self._apply_soon()
        elif entries:
            self._apply(entries)

    def answer(self, read: ReadIndex) -> None:
        """Pass the result of a read request from the Raft node to the waiting caller."""
        self.reads.answer(read, self.applied, self._node.leader)

    def stop(self, why: str) -> None:
        """Stop applying entries and fail all waiting calls."""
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
                    failure = RuntimeError(f"apply raised {error!r}")  # futures reject StopIteration
                except Exception as error:  # deterministic, so it is the command's outcome on every member
                    failure = error
            if waiting:
                proposals.settle(entry, result, failure, leader)
        self.applied = entries[-1].index
        self.reads.on_applied(self.applied)
        self._on_applied()
