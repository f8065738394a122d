"""A replicated store of notes that the lessons share. The primary numbers all writes, and the replicas lag behind.

The lag comes from the simulated network. Pass the latency from the primary to each replica to `start`.
"""

import asyncio
import dataclasses
from collections.abc import AsyncIterator, Awaitable, Callable

import rpcfw
from rpcfw.testing import Conditions, Host, Simulation


@dataclasses.dataclass(frozen=True, slots=True)
class Note:
    """A named text.

    Attributes:
        version: the sequence number of the write, starting at 1.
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
        """Return this copy's version of a note, which may be stale on a replica."""
        return self.notes.get(name, Note(name, "", 0))

    async def write(self, name: str, text: str) -> int:
        """Write a note and return its version. Only call this on the primary."""
        version = self.version + 1
        await self.add(Note(name, text, version, version_seen(rpcfw.current_call())))
        return version

    @rpcfw.method(subscription=True)
    async def changes(self, after: int | None = None) -> AsyncIterator[Note]:
        """Stream all writes after the given version, or only future writes if it is None."""
        after = self.version if after is None else after
        while True:
            for note in [note for note in self.log if note.version > after]:
                yield note
                after = note.version
            await self.reach(after + 1)

    @rpcfw.idempotent
    async def reach(self, version: int) -> None:
        """Wait until this copy has the given version."""
        async with self._grown:
            await self._grown.wait_for(lambda: self.version >= version)

    @property
    def version(self) -> int:
        """The version of the latest write in this copy."""
        return self.log[-1].version if self.log else 0

    @rpcfw.local
    async def add(self, note: Note) -> None:
        """Apply the next write to this copy."""
        self.log.append(note)
        self.notes[note.name] = note
        async with self._grown:
            self._grown.notify_all()


def version_seen(call: rpcfw.Call) -> int:
    """Return the version in the call's `seen` metadata, or 0 if there is none."""
    text = call.metadata.get("seen", "0")
    if not isinstance(text, str) or not text.isdecimal() or len(text) > 18:
        raise rpcfw.RpcError(
            rpcfw.Code.INVALID_ARGUMENT, f"seen={text!r} is not a valid version: send a number"
        )
    return int(text)


async def follow(copy: Copy, primary: Copy, ready: Callable[[Note], Awaitable[None]] | None = None) -> None:
    """Apply the primary's writes in order, waiting for `ready` before each one.

    After a connection failure, resume from the last applied version.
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
    """Return the URL of a host's copy."""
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
    """Start a primary and its replicas, and return their copies for inspection.

    Args:
        simulation: the simulation to run them in.
        delays_s: the latency from the primary to each replica, by name.
        primary: the name of the primary.
        middleware: a function that creates server middleware for each copy.
        following: functions to use instead of `follow`, by replica name.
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
    await asyncio.sleep(10 * max(delays_s.values()))  # let the replicas connect
    return copies
