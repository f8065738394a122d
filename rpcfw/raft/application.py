"""Applies committed entries to a member's state machine and wakes the calls that wait for them.

Entries are applied in short time slices, so that a burst of slow commands or a long log does not delay heartbeats.
"""

import asyncio
import contextlib
import contextvars
import time
import zlib
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import rpcfw
from rpcfw._core.text.logs import get_logger
from rpcfw.raft.core import Entry, Node, ReadIndex, Snapshot, StateReport
from rpcfw.raft.machine import Diverged, SelfCheckingMachine, StateMachine, UnknownCommand
from rpcfw.raft.member_options import MemberOptions
from rpcfw.raft.pending_reads import PendingReads
from rpcfw.raft.proposals import Proposals

logger = get_logger("rpcfw_raft")

# The approximate overhead of a log entry, which counts towards `compact_after_bytes`.
_ENTRY_BYTES = 32
_APPLIED_AT_ONCE = 500
_SLICE_S = 0.005
_MAX_RAISED = 256
"""The number of recent commands that raised an exception which a member reports to the others."""
_MAX_CHECKSUM_BYTES = 8 * 1024 * 1024
"""The largest state for which members compare checksums. Saving a larger one could delay heartbeats."""


class Application:
    """Applies committed Raft log entries to the user's state machine, and wakes the calls that wait for them.

    A member of a `@replicated` service can replace a wrong state with a copy from another member. `services.repair`
    does that through `pause`, `adopt` and `resume`, and sets the hooks `repairs` and `on_pause`. Members with a custom
    state machine never pause.

    Args:
        node: the Raft node, used to find the current leader.
        machine: the user's state machine.
        options: limits on pending proposals.
        on_applied: called after entries have been applied.
        fail: called with a fatal error.

    Attributes:
        applied: index of the last applied entry.
        applied_bytes: bytes applied since the process started, used to trigger log compaction.
        state_bytes: the size of the state when it was last saved or loaded.
        snapshot_error: the reason why the state could not be saved the last time, or an empty string.
        loads: the number of times that the state was replaced.
        backlog: the committed entries that have not been applied.
        proposals: calls that wait for a command to be applied.
        reads: calls that wait to read the state machine.
        repairs: returns whether a copy of another member's state can correct an error. If so, this member pauses
            instead of stopping.
        obstacle: the error that paused this member. If it came from an entry, `failed_at` is that entry's index.
        skips_until: the last entry that a copied state already reflects. Commands up to it are not run again.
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
        self.state_bytes = 0
        self.snapshot_error = ""
        self.loads = 0
        self._is_saving = False
        self.proposals = Proposals(options)
        self.reads = PendingReads()
        self.is_paused = False
        self.on_pause: Callable[[], None] = lambda: None
        self.repairs: Callable[[Exception], bool] = lambda _: False
        self.obstacle: Exception | None = None
        self.failed_at = self.skips_until = 0
        self._node = node
        self._machine = machine
        self._on_applied = on_applied
        self._fail = fail
        self._context = contextvars.copy_context()  # do not inherit the context of a request
        self.backlog: deque[Entry] = deque()
        self._next_slice: asyncio.Handle | None = None
        loop = asyncio.get_running_loop()
        # The clock of uvloop only counts whole milliseconds, and a simulation must not depend on real time.
        # Only simulated loops have `new_rng`.
        self.clock = loop.time if hasattr(loop, "new_rng") else time.monotonic
        self._is_service = isinstance(machine, SelfCheckingMachine)
        self._nonfatal_errors: tuple[type[Exception], ...]
        if self._is_service:
            # The machine of a `@replicated` service returns a command's error as a value, so any exception is fatal.
            self._nonfatal_errors = ()
        elif options.raises is None:
            self._nonfatal_errors = (Exception,)
        else:
            self._nonfatal_errors = (rpcfw.RpcError, *options.raises)
        # The indexes of the commands that raised an exception. The list is complete after entry `_tracked_after`.
        self._raised_indexes: deque[int] = deque()
        self._tracked_after = self.applied
        # The entry after which `Audit` requires a checksum of the state, or 0 if none was requested.
        self._checksum_at = 0
        self._checksum: int | None = None

    def load(self, snapshot: Snapshot, state: bytes) -> None:
        """Replace the contents of the state machine with a snapshot received from the leader."""
        self.backlog.clear()
        # A state that was copied from another member reflects the entries up to `skips_until`. Only load the snapshot
        # if it is newer.
        if snapshot.index > self.skips_until:
            self.adopt(snapshot.index, state)
        self.applied = self._tracked_after = snapshot.index
        self._raised_indexes.clear()
        self.reads.on_applied(self.applied)

    def adopt(self, index: int, state: bytes) -> None:
        """Replace the state with another member's, which was saved after the committed entry `index`.

        This member's log may not have reached that entry yet. `applied` therefore stays unchanged, and `_apply` skips
        the commands up to `index` as they arrive.
        """
        self._machine.load(state)
        self.loads += 1
        self.skips_until = index
        self.state_bytes = len(state)
        self.obstacle = None
        self.proposals.give_up(f"{self._node.id} received a snapshot", last_index=index)

    @property
    def is_current(self) -> bool:
        """Whether the state corresponds to entry `applied`, so that it can be saved under that index.

        This is False during a pause, in which the state may be replaced, and while a copied state is ahead of
        `applied`.
        """
        return not self.is_paused and self.applied >= self.skips_until

    def pause(self) -> None:
        """Stop applying entries until `resume` is called."""
        self.is_paused = True
        self.on_pause()

    def resume(self) -> None:
        """Continue to apply entries, unless an error prevents it."""
        self.is_paused = self.obstacle is not None
        if self._next_slice is None:
            self._apply_backlog()

    @contextlib.contextmanager
    def held(self) -> Iterator[None]:
        """Apply no entries during a `with` block, so that `services.saving` can serialize the state in a thread.

        Unlike `pause`, this does not stop the member from serving read calls.
        """
        self._is_saving = True
        try:
            yield
        finally:
            self._is_saving = False
            if self.backlog and self._next_slice is None:
                self._next_slice = asyncio.get_running_loop().call_soon(
                    self._apply_backlog, context=self._context
                )

    def obstruct(self, error: Exception) -> None:
        """Pause because the state is wrong, or stop the member if the state cannot be repaired."""
        self.obstacle = error
        self.pause()
        if not self.repairs(error):
            self._fail(error)

    def take(self, entries: Sequence[Entry]) -> None:
        """Apply committed entries. A large backlog is spread over several event loop iterations."""
        if entries:
            self.backlog += entries
            if self._next_slice is None and not (self.is_paused or self._is_saving):
                # This may run inside a call from the leader. In that call's context, a command's access rules would
                # treat the leader as the caller, so switch to this member's own context.
                self._context.copy().run(self._apply)

    def save(self) -> bytes:
        """Serialize the state machine."""
        state = self._machine.save()
        self.state_bytes = len(state)
        self.snapshot_error = ""
        return state

    def report(self, outvoted_at: int = 0) -> StateReport:
        """Return a summary of the state machine for comparison with other members."""
        raised = tuple(self._raised_indexes)
        return StateReport(
            self._tracked_after, self.applied, raised, self._checksum_at, self._checksum, outvoted_at
        )

    def request_checksum(self, index: int) -> None:
        """Compute a checksum of the state after the given entry, unless a later entry has been applied."""
        if index != self._checksum_at:
            self._checksum_at, self._checksum = index, None
            if index and index == self.applied:
                self._compute_checksum()

    def _compute_checksum(self) -> None:
        # A `@replicated` service compares its state in parts instead (see `services.checkpoints`).
        if self.state_bytes <= _MAX_CHECKSUM_BYTES and not self._is_service:
            try:
                self._checksum = zlib.crc32(self.save())
            except Exception as error:
                self.snapshot_error = f"save() raised {error!r}"
                logger.exception(
                    "save() failed on Raft member %s, which will stop at its next snapshot", self._node.id
                )

    def answer(self, read: ReadIndex) -> None:
        """Pass the result of a read request from the Raft node to the waiting caller."""
        self.reads.answer(read, self.applied, self._node.leader)

    def stop(self, why: str) -> None:
        """Stop applying entries and fail all waiting calls."""
        if self._next_slice is not None:
            self._next_slice.cancel()
        self.backlog.clear()
        self.proposals.give_up(why)
        self.reads.give_up(why)

    def _apply_backlog(self) -> None:
        self._next_slice = None
        try:
            if self.backlog and not (self.is_paused or self._is_saving):
                self._apply()
        except Exception as error:
            self._fail(error)

    def _apply(self) -> None:
        """Apply entries from the backlog for one time slice, and schedule the next slice."""
        apply = self._machine.apply
        proposals = self.proposals
        leader = self._node.leader
        waiting = proposals.waiting
        backlog = self.backlog
        clock = self.clock
        checksum_at = self._checksum_at
        until = clock() + _SLICE_S
        for _ in range(min(len(backlog), _APPLIED_AT_ONCE)):
            entry = backlog.popleft()
            result: Any = None
            failure: Exception | None = None
            if entry.data is not None and entry.index > self.skips_until:
                self.applied_bytes += len(entry.data) + _ENTRY_BYTES
                try:
                    result = apply(entry.data)
                except Exception as error:
                    if self.repairs(error):
                        backlog.appendleft(entry)
                        self.failed_at = entry.index
                        self.obstruct(error)
                        return
                    failure = self._as_outcome(error, entry.index)
            self.applied = entry.index
            if waiting:
                proposals.settle(entry, result, failure, leader)
            if entry.index == checksum_at:
                self._compute_checksum()
            if clock() > until:
                break
        if backlog:
            self._next_slice = asyncio.get_running_loop().call_soon(
                self._apply_backlog, context=self._context
            )
        self.reads.on_applied(self.applied)
        self._on_applied()

    def _as_outcome(self, error: Exception, index: int) -> Exception:
        """Return the exception for the proposer of a failed command, or raise it if it must stop the member."""
        # The three errors below are specific to this member. Other members may have applied the command successfully.
        is_outcome = isinstance(error, self._nonfatal_errors) and not isinstance(
            error, MemoryError | UnknownCommand | Diverged
        )
        if isinstance(error, StopIteration):
            error = RuntimeError(f"apply raised {error!r}")  # futures reject StopIteration
        if not is_outcome:
            error.add_note(f"while Raft member {self._node.id} applied entry {index}")
            raise error
        if len(self._raised_indexes) == _MAX_RAISED:
            self._tracked_after = self._raised_indexes.popleft()
        self._raised_indexes.append(index)
        return error
