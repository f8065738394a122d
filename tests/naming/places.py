"""Backends for the registry contract: real ``rpcfw registry`` processes and simulated hosts."""

from __future__ import annotations

import asyncio
import contextlib
import sys
from collections.abc import Sequence

import rpcfw
from rpcfw import Limits, naming
from rpcfw.naming import NamingRegistry, replicated
from rpcfw.registry import Registry
from rpcfw.testing import Host, SimStorage, Simulation
from rpcfw.testing._host import Main
from tests.registry.servers import RealServer

QUIET = Limits(block_threshold_s=None, busy_poll_turns=0, max_running=60_000, max_connections=20_000)


class RegistryProcess(RealServer):
    """``rpcfw registry`` in a process of its own. It keeps nothing."""

    def __init__(self, lease_s: float = 1.0) -> None:
        super().__init__()
        self._lease_s = lease_s

    def command(self) -> Sequence[str]:
        return (
            *(sys.executable, "-m", "rpcfw", "registry"),
            *("--listen", f"tcp://127.0.0.1:{self.port}", "--lease", str(self._lease_s)),
        )

    async def answers(self) -> bool:
        try:
            _, writer = await asyncio.open_connection("127.0.0.1", self.port)
        except OSError:
            return False
        writer.close()
        return True

    @property
    def url(self) -> str:
        return f"rpcfw://127.0.0.1:{self.port}"


class MemberProcess(RegistryProcess):
    """One of several ``rpcfw registry`` that agree; `peers` are all of them. It keeps its data."""

    def __init__(self, lease_s: float = 1.0) -> None:
        super().__init__(lease_s)
        self.peers: Sequence[MemberProcess] = ()

    def command(self) -> Sequence[str]:
        peers = ",".join(f"127.0.0.1:{peer.port}" for peer in self.peers)
        return (*super().command(), "--peers", peers, "--data", str(self.folder / "data"))


async def serve_names(host: Host, *, lease_s: float = 10.0) -> None:
    """Run a registry on a simulated host."""
    async with naming.serve("tcp://0.0.0.0:7400", lease_s=lease_s, limits=QUIET) as server:
        await server.wait_closed()


def serve_member(host: Host, peers: Sequence[str], *, lease_s: float = 10.0) -> rpcfw.Server:
    """One member of a replicated registry, on a simulated host that is among the peers."""
    return replicated.serve(
        "tcp://0.0.0.0:7400",
        peers=[f"tcp://{peer}:7400" for peer in peers],
        advertise=f"tcp://{host.name}:7400",
        data=SimStorage(host.disk),
        lease_s=lease_s,
        limits=QUIET,
    )


def member_of(peers: Sequence[str], *, lease_s: float = 10.0) -> Main:
    """Return the main function of a host that runs a registry member."""

    async def main(host: Host) -> None:
        async with serve_member(host, peers, lease_s=lease_s) as server:
            await server.wait_closed()

    return main


def relay_to(target: str) -> Main:
    """Return the main function of a host that forwards to another host's port 7400."""
    return lambda host: serve_relay(target)


async def serve_relay(target: str) -> None:
    """Pass bytes on."""

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        there: asyncio.StreamWriter | None = None
        try:
            back, there = await asyncio.open_connection(target, 7400)
            async with asyncio.TaskGroup() as group:
                group.create_task(pass_on(reader, there))
                group.create_task(pass_on(back, writer))
        except* OSError, asyncio.CancelledError:
            pass
        finally:
            writer.transport.abort()
            if there is not None:
                there.transport.abort()

    async def pass_on(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        while data := await reader.read(65536):
            writer.write(data)
            await writer.drain()
        raise ConnectionResetError

    server = await asyncio.start_server(serve, "0.0.0.0", 7400)
    async with server:
        await asyncio.get_running_loop().create_future()


class SimulatedPlace:
    """One registry or several on hosts ``names1`` ..., and for each registry object a relay to each of them.

    A relay that loses its power is how an object's process dies: as for the registry, nobody says so.
    """

    patience_s = 60.0

    def __init__(
        self, simulation: Simulation, count: int = 1, *, lease_s: float = 10.0, replicated: bool = False
    ) -> None:
        self._simulation = simulation
        self.names = [f"names{number}" for number in range(1, count + 1)]
        self._relays: dict[Registry, list[str]] = {}
        for name in self.names:
            alone: Main = lambda host: serve_names(host, lease_s=lease_s)  # noqa: E731
            simulation.host(name, member_of(self.names, lease_s=lease_s) if replicated else alone)
            for number in range(6):
                simulation.host(f"relay{number}-{name}", relay_to(name))

    async def ready(self) -> None:
        """Wait until all of them listen."""
        for name in self.names:
            while True:
                with contextlib.suppress(OSError):
                    _, writer = await asyncio.open_connection(name, 7400)
                    writer.close()
                    break
                await asyncio.sleep(0.01)

    def open(self) -> Registry:
        relays = [f"relay{len(self._relays)}-{name}" for name in self.names]
        registry = NamingRegistry([f"tcp://{relay}:7400" for relay in relays])
        self._relays[registry] = relays
        return registry

    async def crash(self, registry: Registry) -> None:
        for relay in self._relays[registry]:
            self._simulation.hosts[relay].crash()

    async def stop_backend(self) -> None:
        for name in self.names:
            self._simulation.hosts[name].crash()

    async def start_backend(self) -> None:
        for name in self.names:
            self._simulation.hosts[name].restart()


@rpcfw.service("shop.Orders")
class Shop:
    """Says who it is."""

    def __init__(self, name: str = "shop") -> None:
        self.name = name

    @rpcfw.idempotent
    async def who(self) -> str:
        return self.name


@rpcfw.service("shop.Stock")
class Stock:
    """Another service."""

    async def left(self) -> int:
        return 3
