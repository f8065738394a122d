"""Runs a Raft node on an asyncio event loop, and handles its timers, disk writes and messages.

The node keeps running during a disk sync. Writes that accumulate in the meantime share the next sync.
"""

import asyncio
import contextvars
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Any

import rpcfw
from rpcfw._core.runtime.shielding import shielded
from rpcfw.raft.application import Application
from rpcfw.raft.audit import Audit
from rpcfw.raft.contract import PeerReply
from rpcfw.raft.core import (
    AppendReply,
    Heartbeat,
    HeartbeatReply,
    Message,
    Node,
    NotLeader,
    Ready,
    Role,
    VoteReply,
)
from rpcfw.raft.journal import Journal
from rpcfw.raft.machine import StateMachine
from rpcfw.raft.member_options import MemberOptions
from rpcfw.raft.monitor import Monitor
from rpcfw.raft.redirects import Redirects

TICK_S = 0.01
_EARLY = 0.1
"""The fraction of a tick by which a timer may fire early. Some event loops round to milliseconds."""
_SLOW_DISK_S = 1.0
"""The disk write time, in seconds, above which the leader steps down. A slow leader delays all commands."""
_HAND_OVER_S = 10.0
"""The interval between attempts to step down while a write is stuck."""
_FOUNDING_S = 1.0
"""How long the first commands of a new cluster wait for voters that have not started yet."""
_MAX_TERM_GAP = 2**32
"""The maximum amount by which a message's election term may exceed this node's term before it is rejected."""


class Driver:
    """Runs a Raft node on the event loop and performs its network and disk I/O.

    Args:
        send: sends a message to another member. Delivery is not guaranteed.

    Attributes:
        application: the state machine and the calls that wait for it.
        monitor: the member's logs, metrics and readiness.
        failed: a future that receives the member's fatal error.
        is_removed: whether a peer reported that this member was removed from the cluster. A removed member stays idle
            until another member contacts it.
    """

    def __init__(
        self,
        node: Node,
        journal: Journal,
        machine: StateMachine,
        send: Callable[[str, Message], None],
        on_applied: Callable[[], None],
        options: MemberOptions,
    ) -> None:
        self.node = node
        self.application = Application(node, machine, options, on_applied, self.fail)
        self.is_removed = False
        self._journal = journal
        self._send = send
        self._election_ticks = options.protocol.election_ticks
        self._redirects = Redirects(
            node,
            options.protocol.heartbeat_ticks,
            lambda: self.knows_removal,
            election_ticks=self._election_ticks,
        )
        self._loop = asyncio.get_running_loop()
        # Timers and callbacks run in this context, instead of the context of the request that schedules them.
        self._context = contextvars.copy_context()
        self.failed: asyncio.Future[None] = self._loop.create_future()
        self._node_time = self._loop.time()  # the time up to which the node has received its ticks
        self._audit = Audit(node, self.application, options.compare_state_s, self._node_time)
        self.monitor = Monitor(node, self.application, self._audit, self._node_time, self._election_ticks)
        self._timer: asyncio.TimerHandle | None = None
        self._timer_due = self._node_time
        self._pending_writes = 0
        self._disk_wait_since = self._node_time  # start of the current period without a completed write
        self._scheduled_pump: asyncio.Handle | None = None
        self._snapshot_state = b""  # application state of the snapshot being processed
        # The term in which this member was the leader at the last check, or 0. A change reveals a lost leadership.
        self._term_led = 0
        # False once the log is known not to be new, so that `propose` can skip `_wait_for_voters`.
        self._may_be_new = True

    # ----------------------------------------------------------------------------------------------------- time

    def start(self) -> None:
        """Start the timer that triggers the Raft node's elections and heartbeats."""
        self._node_time = self._loop.time()
        self._set_timer()

    def _tick(self) -> None:
        self._timer = None
        self._guard(self._advance_clock)
        if self._pending_writes and self._loop.time() - self._disk_wait_since > _SLOW_DISK_S:
            # Move the start forward, so that the same stuck write triggers the next attempt only after this interval.
            self._disk_wait_since += _HAND_OVER_S
            self.hand_over()
        self._audit.tick(self._node_time)
        if not self.is_removed:
            self.monitor.tick(self._node_time)
        self._pump()

    def _set_timer(self) -> None:
        """Schedule a wake-up for the node's next timeout."""
        if self.is_removed:
            self.monitor.set_ready(False)
            return
        due = self._node_time + self.node.quiet_ticks * TICK_S
        if self._timer is not None:
            if self._timer_due <= due:
                return
            self._timer.cancel()
        self._timer_due = due
        self._timer = self._loop.call_at(due, self._tick, context=self._context)

    def _advance_clock(self) -> None:
        """Advance the Raft node's clock to the current time. Call this before passing input to the node."""
        # If the process was paused, an outdated clock could make a leader serve reads after its lease has expired, or
        # make a follower time out right after receiving a heartbeat.
        now = self._loop.time()
        ticks = int((now - self._node_time) / TICK_S + _EARLY)
        if ticks > 0:
            self._node_time += ticks * TICK_S
            # If the timer is overdue by more than a tick, assume that the process was paused for that time.
            late = min(ticks, int((now - self._timer_due) / TICK_S))
            if late > 1:
                self.node.skip(late)
                self._disk_wait_since += late * TICK_S  # the write may have completed during the pause
                ticks -= late
            for _ in range(ticks):
                self.node.tick()

    # ------------------------------------------------------------------------------------------------- requests

    async def propose(self, command: bytes) -> Any:
        """Replicate a command and return the result of `apply`."""
        if type(command) is not bytes:
            raise TypeError(
                f"command must be bytes, not {type(command).__name__}; encode it, e.g. with json.dumps(...).encode()"
            )
        self._check_running()
        self.application.proposals.check(len(command))
        while True:
            if self._may_be_new and self.node.role is Role.LEADER:
                await self._wait_for_voters()
                self._check_running()
            try:
                entry = self.node.propose(command)
                break
            except NotLeader:
                self._guard(self._advance_clock)
            await self._redirects.find()
            self._check_running()
        waiter = self.application.proposals.add(entry, len(command))
        self.schedule()
        return await waiter

    async def _wait_for_voters(self) -> None:
        """Wait until all voters of a new cluster have received the first log entry."""
        # A voter without that entry is indistinguishable from a voter that lost its data. If the leader crashed before
        # sending the entry, too few voters might remain to elect a new leader (see `core.recovery`).
        node, until = self.node, self._loop.time() + _FOUNDING_S
        while node.role is Role.LEADER and node.log.is_new:
            if node.takes_commands:
                stored_indexes = node.matches
                all_have_entry = all(stored_indexes.get(voter) for voter in node.log.configuration.voters)
                if all_have_entry or self._loop.time() >= until:
                    return
            await asyncio.sleep(TICK_S)
        self._may_be_new = node.log.is_new

    async def read(self) -> None:
        """Wait until the state machine can serve a linearizable read."""
        self._guard(self._advance_clock)
        await self.lead()
        ticket = self.node.read()
        waiter = self.application.reads.add(ticket)
        self.schedule()
        await waiter

    async def lead(self) -> None:
        """Raise `Redirect` unless this member is the leader, or soon becomes it."""
        self._check_running()
        if self.node.role is not Role.LEADER:
            await self._redirects.find()
            self._check_running()

    def learn_commit(self, term: int, index: int) -> None:
        """Apply the entries that another member has applied, without waiting for the leader's next message."""
        self._check_running()
        if index > self.node.commit:
            self.node.learn_commit(term, index)
            # This runs inside a peer's call, whose context the node's work must not inherit.
            self._context.copy().run(self._guard, self._process_all)

    def _check_running(self) -> None:
        if self.failed.done():
            raise rpcfw.Redirect(message=f"{self.node.id} has stopped; try another member", retry_after_s=0.1)

    def hand_over(self) -> None:
        """Transfer leadership to the most up-to-date voter, if this member is the leader."""
        node = self.node
        others = [voter for voter in node.log.configuration.voters if voter != node.id]
        if node.role is Role.LEADER and others:
            node.transfer(max(others, key=lambda voter: node.matches.get(voter, 0)))
            self.schedule()

    # ------------------------------------------------------------------------------------------------- messages

    async def answer(self, message: Message, state: bytes = b"") -> PeerReply:
        """Process a request from another member, and return the reply once it is safe to send.

        Args:
            message: the request.
            state: the application state, if the request is a snapshot.
        """
        self._check_running()
        if not self._is_plausible_term(message.term):
            why = f"invalid Raft term {message.term}: too far ahead of {self.node.id}'s current term {self.node.term}"
            raise rpcfw.RpcError(rpcfw.Code.INVALID_ARGUMENT, why)
        self.is_removed = False  # only members are sent requests
        self._snapshot_state = state
        done = self._guard(self._step_request, message)
        self._snapshot_state = b""
        if done is None:
            return _NO_REPLY
        ready, written = done
        for _, reply in ready.messages:
            if type(reply) is HeartbeatReply and type(message) is Heartbeat and message.report is not None:
                report = self._guard(self._audit.answer, message.report)
                return PeerReply(heartbeat=replace(reply, report=report))
            if type(reply) in _REPLY_WRAPPERS:
                return _REPLY_WRAPPERS[type(reply)](reply)
        for _, reply in ready.messages_after_sync:
            if type(reply) in _REPLY_WRAPPERS:
                await self._until_synced(written)
                return _REPLY_WRAPPERS[type(reply)](reply)
        return _NO_REPLY

    async def _until_synced(self, written: asyncio.Future[None] | None) -> None:
        """Wait until a write is synced to disk. The write is shielded from cancellation."""
        assert written is not None
        try:
            await shielded(written)
        except OSError as error:
            why = f"{self.node.id} has stopped because its disk failed"
            raise rpcfw.RpcError(rpcfw.Code.UNAVAILABLE, why) from error

    def _step_request(self, message: Message) -> tuple[Ready, asyncio.Future[None] | None] | None:
        self._advance_clock()
        self.node.step(message)
        ready = self.node.ready()  # called immediately, so any reply in it belongs to this message
        self._set_timer()
        # If the leader has changed, wake the calls that wait for a leader, and log the change.
        self._redirects.look()
        self.monitor.look()
        return None if ready is None else (ready, self._process_ready(ready))

    def take(self, answer: PeerReply) -> None:
        """Process the reply to a message that this node sent."""
        # Ignore a removal that is older than this member's latest membership, which may have added it again.
        if answer.removed_at and answer.removed_at >= self.node.log.configuration_index:
            self.is_removed = True
        reply = answer.append or answer.heartbeat or answer.vote
        if reply is not None and self._is_plausible_term(reply.term) and not self.failed.done():
            self._guard(self._step_reply, reply)

    def _is_plausible_term(self, term: int) -> bool:
        """Return False if a peer's election term is implausibly far ahead of this node's term.

        Accepting a term close to the maximum integer value would prevent further elections.
        """
        return term <= self.node.term + _MAX_TERM_GAP

    def _step_reply(self, reply: Message) -> None:
        self._advance_clock()
        self.node.step(reply)
        if type(reply) is HeartbeatReply and reply.report is not None and self.node.role is Role.LEADER:
            self._audit.compare(reply.sender, reply.report)
        self.schedule()

    @property
    def knows_removal(self) -> bool:
        """Whether this member knows that it was removed from the cluster, from a peer or from its own log."""
        node = self.node
        members = node.log.configuration.members
        if self.is_removed:
            return True
        # A member that is joining also sees memberships without itself, but it follows another member.
        is_excluded = bool(members) and node.id not in members and node.log.configuration_index <= node.commit
        return is_excluded and node.leader in (None, node.id)

    def removed_at(self, member: str) -> int:
        """Return a log index that proves that `member` has been removed from the cluster, or 0 if there is none."""
        # This is the index of the latest membership entry, provided that it is committed and excludes the member.
        log = self.node.log
        members = log.configuration.members  # empty if this member has not learned the membership yet
        if not members or member in members or log.configuration_index > self.node.commit:
            return 0
        return log.configuration_index

    # ----------------------------------------------------------------------------------------------- pending work

    def schedule(self) -> None:
        """Schedule the Raft node's pending writes and messages, at most once per event loop iteration."""
        if self._scheduled_pump is None:
            self._scheduled_pump = self._loop.call_soon(self._pump, context=self._context)

    def _pump(self) -> None:
        self._scheduled_pump = None
        if not self.failed.done():
            self._guard(self._process_all)

    def _process_all(self) -> None:
        while (ready := self.node.ready()) is not None:
            self._process_ready(ready)
        self._set_timer()
        self._redirects.look()
        self.monitor.look()
        led, node = self._term_led, self.node
        self._term_led = node.term if node.role is Role.LEADER else 0
        lost_leadership = led != 0 and led != self._term_led
        if lost_leadership and self.application.proposals.waiting:
            # The next leader usually commits or replaces these entries soon, so do not fail their calls yet. An
            # election timeout lasts up to twice `election_ticks`, so this delay allows for two of them.
            delay_s = 4 * self._election_ticks * TICK_S
            why = f"{node.id} is no longer the leader"
            self._loop.call_later(delay_s, partial(self.application.proposals.give_up, why, last_term=led))

    def _process_ready(self, ready: Ready) -> asyncio.Future[None] | None:
        """Carry out the writes, messages and commits that the Raft node requested.

        Returns a future for the disk sync, if one is needed.
        """
        for to, message in ready.messages:
            if type(message) is Heartbeat and to in self._audit.due:
                self._send(to, replace(message, report=self._audit.report_for(to)))
            elif type(message) not in _REPLY_WRAPPERS:
                self._send(to, message)
        if ready.snapshot is not None:
            self.application.load(ready.snapshot, self._snapshot_state)
        written = None
        if ready.must_sync or ready.messages_after_sync:
            if not self._pending_writes:
                self._disk_wait_since = self._loop.time()
            self._pending_writes += 1
            written = self._journal.write(ready)
            written.add_done_callback(partial(self._synced, ready), context=self._context)
        self.application.take(ready.committed)
        for read in ready.reads:
            self.application.answer(read)
        return written

    def _synced(self, ready: Ready, written: asyncio.Future[None]) -> None:
        if written.cancelled() or self.failed.done():
            return
        self._pending_writes -= 1
        self._disk_wait_since = self._loop.time()
        error = written.exception()
        if error is not None:
            self.fail(error)
            return
        for to, message in ready.messages_after_sync:
            if type(message) not in _REPLY_WRAPPERS:
                self._send(to, message)
        self._guard(self.node.advance, ready)
        self.schedule()

    # --------------------------------------------------------------------------------------------------- stopping

    def _guard(self, function: Callable[..., Any], *arguments: Any) -> Any:
        """Call a function and treat any exception as fatal for this member."""
        try:
            return function(*arguments)
        except Exception as error:
            self.fail(error)

    def fail(self, error: BaseException) -> None:
        """Stop this member after a fatal error, so that it never acknowledges data that it cannot persist."""
        if not self.failed.done():
            self.failed.set_exception(error)
            self.stop(f"{self.node.id} has stopped: {error}")

    def stop(self, why: str) -> None:
        """Cancel the timer and fail all waiting calls."""
        # `failed.done()` also means "stopped". After `fail`, this has no effect and the error is kept.
        self.failed.cancel()
        if self._timer is not None:
            self._timer.cancel()
        self.application.stop(why)
        self.monitor.set_ready(False)
        self._redirects.release()


_NO_REPLY = PeerReply()
# The messages that are replies. `Driver.answer` returns them as the result of the peer's call, so they are never sent
# as calls of their own.
_REPLY_WRAPPERS: dict[type, Callable[[Any], PeerReply]] = {
    VoteReply: lambda reply: PeerReply(vote=reply),
    AppendReply: lambda reply: PeerReply(append=reply),
    HeartbeatReply: lambda reply: PeerReply(heartbeat=reply),
}
