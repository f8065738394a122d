"""The demo's server processes and the network between them.

Clients connect to the servers directly. Servers connect to each other through one relay per direction.
"""

import asyncio
import contextlib
import itertools
from collections.abc import AsyncIterator, Iterable
from pathlib import Path

from examples.consensus.demo.relay import Relay
from examples.ports import free_port
from examples.processes import ServerProcess


class StoreProcess(ServerProcess):
    """A store server that keeps its data directory across restarts.

    Attributes:
        address: the address for clients, which is also the server's ID in the cluster.
    """

    def __init__(self, name: str, port: int, folder: Path) -> None:
        super().__init__(name, folder / f"{name}.log")
        self.port = port
        self.address = f"tcp://127.0.0.1:{port}"
        self._folder = folder / name

    async def start(self, servers: Iterable[str], relays: Iterable[str]) -> None:
        """Start a process, and wait until it serves. Raises ServerFailed."""
        command = ["-m", "examples.consensus.demo.server", self.address, str(self._folder)]
        command += ["--servers", ",".join(servers), *(f"--relay={relay}" for relay in relays)]
        await self.launch(command, "serving at")


class Cluster:
    """Servers named n1, n2 and so on. The first `count` form the initial cluster, and the rest can join later.

    Attributes:
        servers: the servers by name.
        founders: the names of the initial members.
    """

    def __init__(self, folder: Path, count: int, spare: int = 0) -> None:
        names = [f"n{number + 1}" for number in range(count + spare)]
        self.servers = {name: StoreProcess(name, free_port(), folder) for name in names}
        self.founders = names[:count]
        self._relays: dict[tuple[str, str], Relay] = {}
        self._isolated: frozenset[str] = frozenset()

    @property
    def addresses(self) -> str:
        """The comma-separated addresses of all servers."""
        return ",".join(server.address for server in self.servers.values())

    def named(self, address: str) -> str:
        """Return the name of the server with this address."""
        return next(name for name, server in self.servers.items() if server.address == address)

    async def start(self, *names: str) -> None:
        """Start or restart servers."""
        founders = [self.servers[name].address for name in self.founders]
        await asyncio.gather(
            *(
                self.servers[name].start(founders if name in self.founders else [], self._relays_of(name))
                for name in names
            )
        )

    def _relays_of(self, name: str) -> list[str]:
        return [
            f"{self.servers[to].address}=tcp://127.0.0.1:{relay.port}"
            for (sender, to), relay in self._relays.items()
            if sender == name
        ]

    def state(self, name: str) -> str:
        """Return a server's state: up, cut off, paused or killed."""
        state = self.servers[name].state
        return "cut off" if state == "up" and name in self._isolated else state

    @property
    def requests(self) -> int:
        """The number of calls between the servers so far. Only accurate under light load."""
        return sum(relay.requests for relay in self._relays.values())

    def isolate(self, *names: str) -> None:
        """Partition the named servers from all others."""
        self._isolated = frozenset(names)
        for (sender, to), relay in self._relays.items():
            if (sender in names) != (to in names):
                relay.cut()

    def heal(self) -> None:
        """Remove the partition."""
        self._isolated = frozenset()
        for relay in self._relays.values():
            relay.heal()

    @contextlib.asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        """Start the relays and the initial members, and stop them on exit."""
        async with contextlib.AsyncExitStack() as stack:
            for sender, to in itertools.permutations(self.servers, 2):
                relay = await stack.enter_async_context(Relay(self.servers[to].port))
                self._relays[sender, to] = relay
            stack.push_async_callback(self.kill, *self.servers)
            await self.start(*self.founders)
            yield

    async def kill(self, *names: str) -> None:
        """Kill the named servers immediately."""
        await asyncio.gather(*(self.servers[name].kill() for name in names))
