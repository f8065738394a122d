"""One member of a replicated service: what a program uses of this package."""

from __future__ import annotations

import asyncio
import inspect
import random
from collections.abc import AsyncIterator, Callable, Iterable
from contextlib import AsyncExitStack
from dataclasses import dataclass, replace
from types import TracebackType
from typing import Any, Self

import rpcfw
from rpcfw.raft import membership
from rpcfw.raft.contract import Peer, PeerReply
from rpcfw.raft.core import (
    AppendEntries,
    Heartbeat,
    InstallSnapshot,
    Message,
    Node,
    RequestVote,
    Stored,
    TimeoutNow,
)
from rpcfw.raft.driver import Driver
from rpcfw.raft.journal import Journal
from rpcfw.raft.machine import StateMachine
from rpcfw.raft.member_options import MemberOptions
from rpcfw.raft.peers import Peers
from rpcfw.raft.snapshots import Snapshots
from rpcfw.storage import FileStorage, Storage


@dataclass(frozen=True, slots=True)
class Status:
    """The state of a member.

    Attributes:
        address: its own.
        role: leader, follower, candidate, pre-candidate, or removed from the cluster.
        term: the latest that it has seen.
        leader: of this term, if it knows one.
        commit: the last entry that it knows to be committed.
        applied: the last one that its state machine has.
        voters: whose majority decides.
        learners: who receives the log, and does not vote.
    """

    address: str
    role: str
    term: int
    leader: str | None
    commit: int
    applied: int
    voters: tuple[str, ...]
    learners: tuple[str, ...]


class Member:
    """Keeps a state machine the same as those of the other members. It lives while its server serves.

        member = Member("tcp://10.0.0.1:7001", machine, FileStorage("n1"), voters=voters)
        rpcfw.serve(member.service, MyService(member, machine), lifespan=member, listen="tcp://10.0.0.1:7001")

    Args:
        address: where the other members, and clients, reach its server. It is the member's name, and stays.
        machine: changed by `propose` alone; read it after `read`.
        storage: for this member alone; closed at the end where it is a `FileStorage`.
        voters: of a new cluster, the same for each of them, this one included. Without any, a member without a journal
            waits until a leader adds it. A journal knows better, and they are not looked at.
        connect: makes the clients of other members; `functools.partial(rpcfw.connect, middleware=[...])` logs in.
        options: see `MemberOptions`.

    Attributes:
        service: what the other members call; serve it beside your own.
    """

    def __init__(  # what a member is made of, one each
        self,
        address: str,
        machine: StateMachine,
        storage: Storage,
        *,
        voters: Iterable[str] = (),
        connect: Callable[..., rpcfw.Client] = rpcfw.connect,
        options: MemberOptions | None = None,
    ) -> None:
        if inspect.iscoroutinefunction(machine.apply):
            raise TypeError(
                f"{type(machine).__name__}.apply is a coroutine function: write a plain def, which waits for nothing"
            )
        self._address = address
        self._machine = machine
        self._storage = storage
        self._voters = _checked(address, voters)
        self._connect = connect
        self._options = options or MemberOptions()
        self._stack = AsyncExitStack()
        self._parts: tuple[Driver, Snapshots, Peers] | None = None
        self.service = PeerService(self)

    # ------------------------------------------------------------------------------------------------- to use it

    async def propose(self, command: bytes) -> Any:
        """Have every member apply a command. Gives what `machine.apply` returned here, or raises what that raised.

        Raises:
            Redirect: this member is not the leader. The command has not run.
            RpcError: with `executed` None, the command may take effect or not.
        """
        return await self._driver.propose(command)

    async def read(self) -> None:
        """Wait until `machine` has every command that had taken effect when this was called.

        Raises:
            Redirect: this member is not the leader.
        """
        await self._driver.read()

    @property
    def status(self) -> Status:
        """Its present state."""
        driver = self._driver
        node, configuration = driver.node, driver.node.log.configuration
        return Status(
            self._address,
            "removed" if driver.is_removed else node.role.value,
            node.term,
            node.leader,
            node.commit,
            driver.application.applied,
            configuration.voters,
            configuration.learners,
        )

    async def backup(self) -> bytes:
        """The state of this member, which may be a little late, for `restore`. Any member can tell it."""
        self._driver  # noqa: B018  # raises where there is none yet
        return self._machine.save()

    async def change_members(self, voters: Iterable[str], learners: Iterable[str] = ()) -> None:
        """Change the cluster to these members, while it goes on. Returns when the change has taken effect.

        A new one has to be running, without voters of its own; it gets the log first.

        Raises:
            Redirect: this member is not the leader.
            RpcError: FAILED_PRECONDITION when it cannot be done; the message says why.
        """
        driver, _, peers = self._running
        voters, learners = [*voters], [*learners]
        await membership.check_new(driver, peers, {*voters, *learners})
        await membership.change_members(driver, voters, learners)

    async def transfer(self, address: str) -> None:
        """Let another voter lead. Returns when it does.

        Raises:
            Redirect: this member is not the leader.
            RpcError: FAILED_PRECONDITION when it cannot lead; UNAVAILABLE when it did not take over.
        """
        await membership.transfer(self._driver, address)

    async def hand_over(self) -> None:
        """Let another voter lead, if this member does: ``server.before_drain(member.hand_over)``.

        It does so at its end as well, when its server takes no calls any more.
        """
        await membership.hand_over(self._driver)

    # -------------------------------------------------------------------------------------------------- its life

    @property
    def _running(self) -> tuple[Driver, Snapshots, Peers]:
        if self._parts is None:
            message = f"{self._address} is not open: give it to the server, serve(..., lifespan=member)"
            raise rpcfw.RpcError(rpcfw.Code.UNAVAILABLE, message, executed=False)
        return self._parts

    @property
    def _driver(self) -> Driver:
        return self._running[0]

    async def __aenter__(self) -> Self:
        async with AsyncExitStack() as stack:
            if isinstance(self._storage, FileStorage):
                stack.push_async_callback(self._storage.close)
            first = Stored.first(*self._voters) if self._voters else Stored()
            journal, stored = await Journal.open(self._storage, first)
            stack.push_async_callback(journal.close)
            state = await journal.load_state(stored.snapshot)
            if state is not None:
                self._machine.load(state)
            make_rng = getattr(
                asyncio.get_running_loop(), "new_rng", random.Random
            )  # a simulation has its own
            node = Node(self._address, stored, make_rng(), self._options.protocol)
            peers = Peers(self._connect, self._deliver)
            stack.push_async_callback(peers.close)
            driver = Driver(node, journal, self._machine, self._send, self._on_applied, self._options)
            snapshots = Snapshots(driver, journal, self._machine, peers, self._options)
            stack.push_async_callback(snapshots.close)
            tasks = await stack.enter_async_context(asyncio.TaskGroup())
            tasks.create_task(_raised_by(driver.failed))
            self._parts = driver, snapshots, peers
            driver.start()
            self._stack = stack.pop_all()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        try:
            if kind is None:
                await self.hand_over()
        finally:
            self._driver.stop(f"{self._address} has stopped")
        try:
            await self._stack.__aexit__(kind, error, trace)
        except BaseExceptionGroup as group:
            reason = group.exceptions[0]
            raise reason from reason.__cause__

    def _send(self, to: str, message: Message) -> None:
        _, snapshots, peers = self._running
        if isinstance(message, InstallSnapshot):
            snapshots.send(to, message)
        else:
            peers.send(to, message)

    def _deliver(self, answer: PeerReply) -> None:
        self._driver.take(answer)

    def _on_applied(self) -> None:
        self._running[1].on_applied()


class PeerService(Peer):
    """Passes what other members ask on to the node."""

    def __init__(self, member: Member) -> None:
        self._member = member

    async def request_vote(self, message: RequestVote) -> PeerReply:
        driver = self._member._driver
        answer = await driver.answer(message)
        return replace(answer, removed_at=driver.removed_at(message.sender))

    async def append_entries(self, message: AppendEntries) -> PeerReply:
        for index, entry in enumerate(message.entries, message.prev_index + 1):
            if entry.index != index or entry.term > message.term:
                why = (
                    f"entry {entry.index} of term {entry.term} cannot stand at {index} in term {message.term}"
                )
                raise rpcfw.RpcError(rpcfw.Code.INVALID_ARGUMENT, why)
        return await self._member._driver.answer(message)

    async def heartbeat(self, message: Heartbeat) -> PeerReply:
        return await self._member._driver.answer(message)

    async def install_snapshot(self, message: InstallSnapshot, state: AsyncIterator[bytes]) -> PeerReply:
        return await self._member._running[1].receive(message, state)

    async def timeout_now(self, message: TimeoutNow) -> PeerReply:
        return await self._member._driver.answer(message)

    async def members(self) -> list[str]:
        return sorted(self._member._driver.node.log.configuration.members)


async def _raised_by(failed: asyncio.Future[None]) -> None:
    await failed


def _checked(address: str, voters: Iterable[str]) -> tuple[str, ...]:
    """The voters, if they and the address are addresses."""
    found = tuple(sorted(set(voters)))
    for each in (address, *found):
        rpcfw.Endpoint.parse(each)
    if found and address not in found:
        raise ValueError(
            f"{address} is not among voters={list(found)}: a member that joins a running cluster starts without any"
        )
    return found
