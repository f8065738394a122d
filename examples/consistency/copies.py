"""What the lessons share: copies of notes on simulated hosts. The primary numbers all writes, the replicas follow late.

How late is a matter of the network between them, so `start` says how long it takes from the primary to each replica.
"""

from __future__ import annotations

import asyncio
import dataclasses
from collections.abc import AsyncIterator, Awaitable, Callable

import rpcfw
from rpcfw.testing import Conditions, Host, Simulation


@dataclasses.dataclass(frozen=True, slots=True)
class Note:
    """A text under a name.

    Attributes:
        version: which write it was; the first one is 1.
        after: the version that its author had seen.
    """

    name: str
    text: str
    version: int
    after: int = 0


@rpcfw.service("examples.Notes")
class Copy:
    """One copy of all notes."""

    def __init__(self) -> None:
        self.notes: dict[str, Note] = {}
        self.log: list[Note] = []
        self._grown = asyncio.Condition()

    @rpcfw.idempotent
    async def read(self, name: str) -> Note:
        """What this copy has now, which at a replica may be old."""
        return self.notes.get(name, Note(name, "", 0))

    async def write(self, name: str, text: str) -> int:
        """At the primary only. Returns the version."""
        version = self.version + 1
        await self.add(Note(name, text, version, version_seen(rpcfw.current_call())))
        return version

    async def changes(self, after: int | None = None) -> AsyncIterator[Note]:
        """All writes after this version and those to come; without one, only those to come."""
        after = self.version if after is None else after
        while True:
            for note in [note for note in self.log if note.version > after]:
                yield note
                after = note.version
            await self.reach(after + 1)

    @rpcfw.idempotent
    async def reach(self, version: int) -> None:
        """Returns when this copy has that version."""
        async with self._grown:
            await self._grown.wait_for(lambda: self.version >= version)

    @property
    def version(self) -> int:
        """Of the latest write that this copy has."""
        return self.log[-1].version if self.log else 0

    @rpcfw.local
    async def add(self, note: Note) -> None:
        """Make the next write visible here."""
        self.log.append(note)
        self.notes[note.name] = note
        async with self._grown:
            self._grown.notify_all()


def version_seen(call: rpcfw.Call) -> int:
    """The version that a caller has seen, from the metadata `seen`; 0 without it."""
    text = call.metadata.get("seen", "0")
    if not isinstance(text, str) or not text.isdecimal() or len(text) > 18:
        raise rpcfw.RpcError(rpcfw.Code.INVALID_ARGUMENT, f"seen={text!r} is no version: send a number")
    return int(text)


async def follow(copy: Copy, primary: Copy, ready: Callable[[Note], Awaitable[None]] | None = None) -> None:
    """Take over each write of the primary, in its order, and when it is `ready`.

    After a lost link it goes on where it was.
    """
    while True:
        try:
            async for note in primary.changes(after=copy.version):
                if ready is not None:
                    await ready(note)
                await copy.add(note)
        except rpcfw.RpcError:
            await asyncio.sleep(0.1)


def url(host: str) -> str:
    """Where a host serves its copy."""
    return f"tcp://{host}:7000"


Following = Callable[[Copy, Copy], Awaitable[None]]


async def start(
    simulation: Simulation,
    delays_s: dict[str, float],
    *,
    primary: str = "primary",
    middleware: Callable[[Copy], rpcfw.Middleware] | None = None,
    **following: Following,
) -> dict[str, Copy]:
    """Start a primary and replicas. Returns the copies, to look at.

    Args:
        simulation: where.
        delays_s: of the replicas, by name.
        primary: its name.
        middleware: stands before the methods of each copy.
        following: how a replica of that name follows the primary, if not by `follow`.
    """
    copies = {name: Copy() for name in (primary, *delays_s)}

    async def serve(host: Host) -> None:
        copy = copies[host.name]
        wraps = [middleware(copy)] if middleware else []
        async with rpcfw.serve(copy, listen=url("0.0.0.0"), middleware=wraps) as server:
            if host.name == primary:
                await server.wait_closed()
            async with rpcfw.connect(url(primary)) as client:
                await following.get(host.name, follow)(copy, client.stub(Copy))

    for name in copies:
        if name in delays_s:
            simulation.network.set(primary, name, Conditions(latency_s=delays_s[name]), both=False)
        simulation.host(name, serve)
    await asyncio.sleep(10 * max(delays_s.values()))  # until they follow
    return copies
