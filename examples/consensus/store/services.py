"""The service implementations of a server, built on its Raft member and state machine."""

import asyncio
import contextlib
from collections.abc import AsyncIterator
from typing import Any

import rpcfw
from examples.consensus.store.commands import (
    AnyCommand,
    Append,
    CompareAndSet,
    Delete,
    End,
    Grant,
    Put,
    Refusal,
    encode,
)
from examples.consensus.store.contract import (
    PAGE_BYTES,
    PAGE_ENTRIES,
    ChangesGone,
    LeaseEnded,
    LeaseService,
    LockLost,
    News,
    Page,
    ServersService,
    ServerStatus,
    StoreService,
    TooLarge,
    Writer,
)
from examples.consensus.store.lease_clock import LeaseClock
from examples.consensus.store.machine import MAX_BYTES, MAX_LEASES, MAX_VALUE_BYTES, Entry, StoreMachine
from examples.consensus.store.watchers import Watchers
from rpcfw.raft import Member, Sessions

BUSY_S = 0.05
PROGRESS_S = 1.0
"""How often an idle watcher is sent the current revision, so that it can resume on another server."""


async def propose(member: Member, command: bytes) -> Any:
    """Propose a command. If too many are in progress, ask the client to retry."""
    try:
        return await member.propose(command)
    except rpcfw.RpcError as error:
        if error.executed is False and error.code is rpcfw.Code.RESOURCE_EXHAUSTED:
            raise rpcfw.Redirect(message=error.message, retry_after_s=BUSY_S) from None
        raise


async def write(member: Member, writer: Writer, command: AnyCommand) -> int:
    """Apply a command at most once and return its result. A rejection is raised as the matching service error."""
    result = await propose(member, Sessions.once(writer.session, writer.number, encode(command)))
    if isinstance(result, int):
        return result
    match Refusal(result):
        case Refusal.NOT_HELD:
            raise LockLost(getattr(command, "token", 0))
        case Refusal.NO_LEASE:
            raise LeaseEnded(getattr(command, "lease", 0))
        case Refusal.TOO_LONG:
            raise TooLarge(f"the value would have more than {MAX_VALUE_BYTES} bytes")
        case Refusal.FULL if isinstance(command, Grant):
            raise TooLarge(f"there are {MAX_LEASES} leases already; wait until some have ended")
        case Refusal.FULL:
            raise TooLarge(f"the store would have more than {MAX_BYTES} bytes: delete something first")


class KeyValueStore(StoreService):
    """The key-value service. Reads are linearizable unless `stale` is set."""

    def __init__(self, member: Member, machine: StoreMachine, watchers: Watchers) -> None:
        self._member = member
        self._machine = machine
        self._watchers = watchers

    async def get(self, key: str, stale: bool = False) -> Entry | None:
        await (self._member.read_stale() if stale else self._member.read())
        return self._machine.entries.get(key)

    async def scan(self, prefix: str = "", after: str = "", stale: bool = False) -> Page:
        await (self._member.read_stale() if stale else self._member.read())
        entries: list[Entry] = []
        size = 0
        for entry in self._machine.scan(prefix, after):
            size += len(entry.value)
            if entries and (len(entries) == PAGE_ENTRIES or size > PAGE_BYTES):
                return Page(entries, self._machine.revision, is_last=False)
            entries.append(entry)
        return Page(entries, self._machine.revision)

    async def open_session(self) -> int:
        session: int = await propose(self._member, Sessions.OPEN)
        return session

    async def put(self, writer: Writer, key: str, value: bytes, lease: int = 0, token: int = 0) -> int:
        return await write(self._member, writer, Put(key, value, lease, token))

    async def append(self, writer: Writer, key: str, value: bytes, token: int = 0) -> int:
        return await write(self._member, writer, Append(key, value, token))

    async def compare_and_set(
        self, writer: Writer, key: str, revision: int, value: bytes | None, lease: int = 0, token: int = 0
    ) -> int:
        command = CompareAndSet(key, revision, value, lease, token)
        return await write(self._member, writer, command)

    async def delete(self, writer: Writer, key: str, token: int = 0) -> int:
        return await write(self._member, writer, Delete(key, token))

    async def watch(self, key: str, is_prefix: bool = False, after: int | None = None) -> AsyncIterator[News]:
        member, machine = self._member, self._machine
        await member.read()
        known = told = machine.revision if after is None else after
        matches = (lambda name: name.startswith(key)) if is_prefix else key.__eq__
        with self._watchers.watching(key, is_prefix) as changed:
            yield News([], told)
            while True:
                changed.clear()
                if not machine.changes.after <= known <= machine.revision:
                    raise ChangesGone(known, machine.changes.after)
                changes, known = machine.changes.since(known, matches)
                if changes:
                    yield News(changes, told := known)
                    continue
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(PROGRESS_S):
                        await changed.wait()
                if member.status.leader != member.status.address:
                    await member.read()  # redirects the watcher to the new leader
                if not changed.is_set():  # no later change matched this watcher
                    known = machine.revision
                    if known > told:
                        yield News([], told := known)

    async def status(self) -> ServerStatus:
        status, machine = self._member.status, self._machine
        return ServerStatus(
            status.address,
            status.role,
            status.term,
            status.leader,
            status.commit,
            status.applied,
            [*status.voters],
            revision=machine.revision,
            keys=len(machine.entries),
            bytes_used=machine.bytes_used,
            leases=len(machine.leases),
        )


class Leases(LeaseService):
    """Leases and locks."""

    def __init__(self, member: Member, machine: StoreMachine, clock: LeaseClock) -> None:
        self._member = member
        self._machine = machine
        self._clock = clock
        self._waiting: dict[int, set[asyncio.Event]] = {}
        machine.on_turn = self._has_turn

    def _has_turn(self, lease: int) -> None:
        for turn in self._waiting.get(lease, ()):
            turn.set()

    async def grant(self, writer: Writer, ttl_s: float, lock: str = "") -> int:
        return await write(self._member, writer, Grant(ttl_s, lock))

    async def keep(self, lease: int, wait_s: float = 0.0) -> bool:
        heard_at = asyncio.get_running_loop().time()
        await self._member.read()
        self._clock.renew(lease, heard_at)
        if wait_s and self._machine.leases[lease].lock and not self._machine.holds(lease):
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(wait_s):
                    await self._turn(lease)
        return self._machine.holds(lease)

    async def _turn(self, lease: int) -> None:
        """Wait until a lease acquires its lock or ends."""
        turn = asyncio.Event()
        self._waiting.setdefault(lease, set()).add(turn)
        try:
            await turn.wait()
        finally:
            self._waiting[lease].discard(turn)
            if not self._waiting[lease]:
                del self._waiting[lease]

    async def end(self, lease: int) -> None:
        await propose(self._member, Sessions.plain(encode(End(lease))))


class Servers(ServersService):
    """The members of the cluster."""

    def __init__(self, member: Member) -> None:
        self._member = member
        # A change takes several steps, which must not interleave with those of another change.
        self._changing = asyncio.Lock()

    async def change(self, servers: list[str]) -> None:
        async with self._changing:
            await self._member.change_members(servers)

    async def add(self, server: str) -> None:
        async with self._changing:
            await self._member.change_members({*self._member.status.voters, server})
