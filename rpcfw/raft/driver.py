"""Brings time, disk and application to a node: what a `core.Ready` asks for is done here, on one loop.

Nobody waits for the disk: while one sync is under way the node goes on, and what has come together by its end shares
the next one.
"""

from __future__ import annotations

import asyncio
import contextvars
from collections.abc import Callable
from functools import partial
from typing import Any

import rpcfw
from rpcfw.raft.application import Application
from rpcfw.raft.contract import PeerReply
from rpcfw.raft.core import (
    AppendReply,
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
from rpcfw.raft.redirects import Redirects

TICK_S = 0.01
_EARLY = 0.1
"""The share of a tick by which timers may be early: some loops count milliseconds."""
_SLOW_DISK_S = 1.0
"""A leader whose disk takes longer for one write hands over, as it holds up all commands."""
_HAND_OVER_S = 10.0
_FOUNDING_S = 1.0
"""How long the first commands of a new cluster wait for voters that were not there yet."""
_MOST_TERMS = 2**32
"""A term that is further ahead than this is refused: no member can have missed that many elections."""


class Driver:
    """One node at work, from `start` to `stop`.

    Args:
        send: takes a message to another member; it may get lost.

    Attributes:
        application: the state machine, and the calls that wait for it.
        failed: gets the fatal error of this member.
        is_removed: the others have said that it does not belong to the cluster any more. It is quiet until one calls.
    """

    def __init__(  # what it joins, one each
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
        self._redirects = Redirects(node, options.protocol.heartbeat_ticks)
        self._loop = asyncio.get_running_loop()
        self._context = contextvars.copy_context()  # not that of a call being served
        self.failed: asyncio.Future[None] = self._loop.create_future()
        self._now = self._loop.time()
        self._timer: asyncio.TimerHandle | None = None
        self._due = self._now
        self._writes = 0
        self._disk_since = self._now  # the disk has been busy without an end of any write
        self._pumping: asyncio.Handle | None = None
        self._state = b""  # of the snapshot that is being stepped
        self._term_led = 0
        self._may_be_new = True

    # ----------------------------------------------------------------------------------------------------- time

    def start(self) -> None:
        """Let time pass."""
        self._now = self._loop.time()
        self._set_timer()

    def _tick(self) -> None:
        self._timer = None
        self._guard(self._catch_up)
        if self._writes and self._loop.time() - self._disk_since > _SLOW_DISK_S:
            self._disk_since += _HAND_OVER_S
            self.hand_over()
        self._pump()

    def _set_timer(self) -> None:
        """Wake up when the node has something to do by itself."""
        if self.is_removed:
            return
        due = self._now + self.node.quiet_ticks * TICK_S
        if self._timer is not None:
            if self._due <= due:
                return
            self._timer.cancel()
        self._due = due
        self._timer = self._loop.call_at(due, self._tick, context=self._context)

    def _catch_up(self) -> None:
        """Let the node know what time it is, before anything else: this process may have been stopped for a while.

        Otherwise a leader might answer reads by a lease that is long over, and a follower that has just heard its
        leader might take that for old.
        """
        now = self._loop.time()
        ticks = int((now - self._now) / TICK_S + _EARLY)
        if ticks > 0:
            self._now += ticks * TICK_S
            late = min(ticks, int((now - self._due) / TICK_S))
            if late > 1:
                self.node.skip(late)
                self._disk_since += late * TICK_S  # it may be done, and this process has not heard of it
                ticks -= late
            for _ in range(ticks):
                self.node.tick()

    # ------------------------------------------------------------------------------------------------- requests

    async def propose(self, command: bytes) -> Any:
        """Have a command replicated, and give what `apply` has returned."""
        if type(command) is not bytes:
            raise TypeError(
                f"a command is bytes, not {type(command).__name__}: encode it, as by json.dumps(...).encode()"
            )
        self._check()
        self.application.proposals.check(len(command))
        while True:
            if self._may_be_new and self.node.role is Role.LEADER:
                await self._meet_voters()
                self._check()
            try:
                entry = self.node.propose(command)
                break
            except NotLeader:
                self._guard(self._catch_up)
            await self._redirects.find()
            self._check()
        waiter = self.application.proposals.add(entry, len(command))
        self.schedule()
        return await waiter

    async def _meet_voters(self) -> None:
        """Let each voter of a new cluster have the beginning of the log before the first command.

        A voter without it may have lost its disk, for all that the others know. If this leader crashed before such a
        voter was heard, there might be too few to elect another one (see `core.recovery`).
        """
        node, until = self.node, self._loop.time() + _FOUNDING_S
        while node.role is Role.LEADER and node.log.is_new:
            if node.takes_commands:
                matches = node.matches
                if all(map(matches.get, node.log.configuration.voters)) or self._loop.time() >= until:
                    return
            await asyncio.sleep(TICK_S)
        self._may_be_new = node.log.is_new

    async def read(self) -> None:
        """Wait until the application may be read."""
        self._guard(self._catch_up)
        self._check()
        if self.node.role is not Role.LEADER:
            await self._redirects.find()
            self._check()
        ticket = self.node.read()
        waiter = self.application.reads.add(ticket)
        self.schedule()
        await waiter

    def _check(self) -> None:
        if self.failed.done():
            raise rpcfw.Redirect(message=f"{self.node.id} has stopped: ask another one", retry_after_s=0.1)

    def hand_over(self) -> None:
        """Ask the voter that has most of the log to take over, if this member leads."""
        node = self.node
        others = [voter for voter in node.log.configuration.voters if voter != node.id]
        if node.role is Role.LEADER and others:
            node.transfer(max(others, key=lambda voter: node.matches.get(voter, 0)))
            self.schedule()

    # ------------------------------------------------------------------------------------------------- messages

    async def answer(self, message: Message, state: bytes = b"") -> PeerReply:
        """Take a request of another member, and give the node's reply when that may be sent.

        Args:
            message: the request.
            state: of the application, with a snapshot.
        """
        self._check()
        if not self._may_be(message.term):
            why = f"term {message.term} cannot be, as {self.node.id} has seen {self.node.term}: see who sends this"
            raise rpcfw.RpcError(rpcfw.Code.INVALID_ARGUMENT, why)
        self.is_removed = False  # or nobody would ask
        self._state = state
        done = self._guard(self._step, message)
        self._state = b""
        if done is None:
            return _NO_ANSWER
        ready, written = done
        for _, reply in ready.messages:
            if type(reply) in _ANSWERS:
                return _ANSWERS[type(reply)](reply)
        for _, reply in ready.messages_after_sync:
            if type(reply) in _ANSWERS:
                await self._until_synced(written)
                return _ANSWERS[type(reply)](reply)
        return _NO_ANSWER

    async def _until_synced(self, written: asyncio.Future[None] | None) -> None:
        """Wait for the disk. The node waits for the same future, so a caller that has gone must not cancel it."""
        assert written is not None
        try:
            await asyncio.shield(written)
        except OSError as error:
            why = f"{self.node.id} has stopped, as its disk has failed"
            raise rpcfw.RpcError(rpcfw.Code.UNAVAILABLE, why) from error

    def _step(self, message: Message) -> tuple[Ready, asyncio.Future[None] | None] | None:
        self._catch_up()
        self.node.step(message)
        ready = self.node.ready()  # at once, so that a reply in it is that to this message
        self._set_timer()
        self._redirects.look()
        return None if ready is None else (ready, self._do(ready))

    def take(self, answer: PeerReply) -> None:
        """Take the reply to a message of this node."""
        if answer.removed_at and answer.removed_at >= self.node.log.configuration_index:
            self.is_removed = True
        reply = answer.append or answer.heartbeat or answer.vote
        if reply is not None and self._may_be(reply.term) and not self.failed.done():
            self._guard(self._take, reply)

    def _may_be(self, term: int) -> bool:
        """Whether there can be such a term. One that is too high to be followed by others would end all elections."""
        return term <= self.node.term + _MOST_TERMS

    def _take(self, reply: Message) -> None:
        self._catch_up()
        self.node.step(reply)
        self.schedule()

    def removed_at(self, member: str) -> int:
        """The committed entry since which another member is none any more; 0 where that cannot be told."""
        log = self.node.log
        if log.configuration_index > self.node.commit or member in log.configuration.members:
            return 0
        return log.configuration_index

    # ----------------------------------------------------------------------------------------------- what to do

    def schedule(self) -> None:
        """See what is to be done, once for all that happens in this turn of the loop."""
        if self._pumping is None:
            self._pumping = self._loop.call_soon(self._pump, context=self._context)

    def _pump(self) -> None:
        self._pumping = None
        if not self.failed.done():
            self._guard(self._do_all)

    def _do_all(self) -> None:
        while (ready := self.node.ready()) is not None:
            self._do(ready)
        self._set_timer()
        self._redirects.look()
        led, node = self._term_led, self.node
        self._term_led = node.term if node.role is Role.LEADER else 0
        if led and led != self._term_led and self.application.proposals.waiting:
            # the next leader mostly says soon what became of them
            delay_s = 4 * self._election_ticks * TICK_S
            why = f"{node.id} has lost the leadership"
            self._loop.call_later(delay_s, partial(self.application.proposals.give_up, why, last_term=led))

    def _do(self, ready: Ready) -> asyncio.Future[None] | None:
        """Do what the node asks for. The future is done when it is synced."""
        for to, message in ready.messages:
            if type(message) not in _ANSWERS:
                self._send(to, message)
        if ready.snapshot is not None:
            self.application.load(ready.snapshot, self._state)
        written = None
        if ready.must_sync or ready.messages_after_sync:
            if not self._writes:
                self._disk_since = self._loop.time()
            self._writes += 1
            written = self._journal.write(ready)
            written.add_done_callback(partial(self._synced, ready), context=self._context)
        self.application.take(ready.committed)
        for read in ready.reads:
            self.application.answer(read)
        return written

    def _synced(self, ready: Ready, written: asyncio.Future[None]) -> None:
        if written.cancelled() or self.failed.done():
            return
        self._writes -= 1
        self._disk_since = self._loop.time()
        error = written.exception()
        if error is not None:
            self.fail(error)
            return
        for to, message in ready.messages_after_sync:
            if type(message) not in _ANSWERS:
                self._send(to, message)
        self._guard(self.node.advance, ready)
        self.schedule()

    # --------------------------------------------------------------------------------------------------- the end

    def _guard(self, function: Callable[..., Any], *arguments: Any) -> Any:
        """Call a function whose errors are the end of this member."""
        try:
            return function(*arguments)
        except Exception as error:
            self.fail(error)

    def fail(self, error: BaseException) -> None:
        """End this member: from now on it promises nothing, as it may not be able to keep it."""
        if not self.failed.done():
            self.failed.set_exception(error)
            self.stop(f"{self.node.id} has stopped: {error}")

    def stop(self, why: str) -> None:
        """Let no more time pass, and tell all who wait."""
        self.failed.cancel()
        if self._timer is not None:
            self._timer.cancel()
        self.application.stop(why)
        self._redirects.release()


_NO_ANSWER = PeerReply()
_ANSWERS: dict[type, Callable[[Any], PeerReply]] = {
    VoteReply: lambda reply: PeerReply(vote=reply),
    AppendReply: lambda reply: PeerReply(append=reply),
    HeartbeatReply: lambda reply: PeerReply(heartbeat=reply),
}
