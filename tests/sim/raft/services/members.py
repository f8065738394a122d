"""The servers of the simulated service, and what an operator or a fault can do to one of them."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import logging

import rpcfw
from rpcfw import raft
from rpcfw.health import Health, Status
from rpcfw.testing import Host, SimStorage, Simulation
from tests.sim.raft.services.tickets import Build, service_of

logger = logging.getLogger("scenario")

_LIMITS = rpcfw.Limits(block_threshold_s=None)


class Member:
    """One host and its server. The host stays powered while the server is down, so that its disk is accessible.

    Attributes:
        build: what the server runs from its next start.
        exit: the error that ended the server since its last start.
        may_exit_with: the errors that the current fault justifies. Any other error fails the run.
    """

    def __init__(
        self, simulation: Simulation, name: str, names: list[str], options: raft.MemberOptions
    ) -> None:
        self.name, self.address = name, f"tcp://{name}:7000"
        self.build = Build(name)
        self.exit: Exception | None = None
        self.may_exit_with: tuple[type[Exception], ...] = ()
        self._peers = [f"tcp://{each}:7000" for each in names]
        self._simulation, self._options = simulation, options
        self._host = simulation.host(name)
        self._stopping = asyncio.Event()
        self._running: asyncio.Future[None] | None = None

    def __repr__(self) -> str:
        return f"{self.name} ({self.exit!r})" if self.exit else self.name

    @property
    def is_running(self) -> bool:
        """Whether the server is starting or serving."""
        return self._running is not None and not self._running.done() and not self._stopping.is_set()

    def start(self, *, join: bool = False) -> None:
        """Start the server, with its original peers unless `join` is set."""
        self._note(f"starts {self.build}")
        self.exit, self._stopping = None, asyncio.Event()
        self._running = self._host.run(lambda host: self._serve(host, join))

    def kill(self) -> None:
        """Cut the power, which is `kill -9` and the loss of unsynced data."""
        self._note("is killed")
        self._host.crash()
        self._host.call(lambda: asyncio.sleep(0))

    async def stop(self, *, gracefully: bool) -> None:
        """Stop the server."""
        if gracefully and self._running is not None:
            self._note("shuts down")
            self._stopping.set()
            await asyncio.wait([self._running], timeout=30)
            assert self._running.done(), f"{self.name} does not shut down"
        else:
            self.kill()

    def replace(self, build: Build) -> None:
        """Move the member to a new machine with an empty disk, without starting it."""
        self.kill()
        self._note("is wiped")
        self.build = dataclasses.replace(build, machine=self.build.machine + "'")
        for name in self._host.disk.listdir():
            self._host.disk.remove(name)
        self._host.disk.fsync_dir()

    async def restore(self, backup: bytes) -> None:
        """Fill the empty disk from a backup."""
        await self._host.call(lambda: raft.restore(SimStorage(self._host.disk), backup, self._peers))

    def flip_bit(self) -> None:
        """Damage the last command in the journal, its last record, or any byte of the journal or a snapshot."""
        rng, disk = self._simulation.rng, self._host.disk
        place = rng.choice(("command", "command", "tail", "anywhere"))
        logs = [name for name in disk.listdir() if name.startswith("log-")]
        states = [name for name in disk.listdir() if name.startswith("state-")]
        name = rng.choice(logs + states) if place == "anywhere" else max(logs)
        with disk.open(name) as file:
            if data := file.read():
                at = rng.randrange(0 if place == "anywhere" else max(0, len(data) - 30), len(data))
                if place == "command" and b"sell" in data:
                    at = data.rindex(b"sell")
                self._note(f"has a flipped bit in {name}, at byte {at} of {len(data)}")
                file.pwrite(bytes([data[at] ^ 1 << rng.randrange(8)]), at)
                file.fsync()

    async def status(self) -> raft.Status | None:
        """Return the member's status, or None if it does not answer."""
        with contextlib.suppress(rpcfw.RpcError):
            async with self.connect() as client:
                return await client.stub(raft.Admin).status()
        return None

    async def is_ready(self) -> bool:
        """Return whether the member passes its health check."""
        with contextlib.suppress(rpcfw.RpcError):
            async with self.connect() as client:
                return await client.stub(Health).check() is Status.SERVING
        return False

    def connect(self) -> rpcfw.Client:
        """Return a client that calls only this member, and only once."""
        return rpcfw.connect(self.address, retry=None, timeout_s=0.4)

    async def _serve(self, host: Host, join: bool) -> None:
        async def close_on_request() -> None:
            await self._stopping.wait()
            with contextlib.suppress(Exception):  # `wait_closed` raises it too
                await server.close()

        try:
            async with raft.serve(
                service_of(self.build),
                self.address,
                data=SimStorage(host.disk),
                peers=() if join else self._peers,
                join=join,
                options=self._options,
                listen="tcp://0.0.0.0:7000",
                limits=_LIMITS,
                grace_s=0.2,
            ) as server:
                closing = asyncio.create_task(close_on_request())
                await server.wait_closed()
            assert self._stopping.is_set(), "the server ended without an error"
            await closing
        except Exception as error:
            self._note(f"exits with {error!r}")
            self.exit = error
            if not isinstance(error, self.may_exit_with):
                raise AssertionError(f"unjustified exit: {self}") from error

    def _note(self, text: str) -> None:
        logger.info("%s %s", self.name, text)
        self._simulation.record(text, self.name)
