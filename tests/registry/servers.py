"""Private servers of etcd, Redis and ZooKeeper, on free ports of loopback with a folder of their own, and a relay.

A server can be killed and restarted at the same address, with or without its data. The relay sits between one
registry and its server. Cutting it simulates the death of that registry's process.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import TypeVar

from examples.ports import free_port
from rpcfw.registry import Registry, open_registry
from rpcfw.testing._registry.places import registration

STARTING_S = 60.0
_POLL_S = 0.02
ETCD, REDIS = "etcd", "redis-server"
ZOOKEEPER_JARS = os.environ.get("RPCFW_TEST_ZOOKEEPER_JARS", "/usr/share/java")


class RealServer:
    """A server's process: its port, its folder, its end and its beginning."""

    def __init__(self) -> None:
        self.port = free_port()
        shm = Path("/dev/shm")
        self.folder = Path(tempfile.mkdtemp(prefix="rpcfw-registry-", dir=shm if shm.is_dir() else None))
        self._process: subprocess.Popen[bytes] | None = None

    def command(self) -> Sequence[str]:
        """Return the command that starts the server."""
        raise NotImplementedError

    async def answers(self) -> bool:
        """Return whether the server is ready."""
        raise NotImplementedError

    async def start(self) -> None:
        """Start it, unless it runs already, and wait until it works."""
        self._spawn()
        async with asyncio.timeout(STARTING_S):
            while not await self.answers():
                assert self._process is not None
                assert self._process.poll() is None, (self.folder / "log").read_text()[-2000:]
                await asyncio.sleep(_POLL_S)

    def _spawn(self) -> None:
        if self._process is None:
            with (self.folder / "log").open("ab") as log:
                self._process = subprocess.Popen(
                    self.command(), stdin=subprocess.DEVNULL, stdout=log, stderr=log, cwd=self.folder
                )

    def kill(self) -> None:
        """Kill the server to simulate a crash."""
        process, self._process = self._process, None
        if process is not None:
            process.kill()
            process.wait()

    def forget(self) -> None:
        """Delete the server's data."""
        shutil.rmtree(self.folder / "data", ignore_errors=True)

    async def ask(self, request: bytes) -> bytes:
        """Send data on a new connection and return the first response, or empty bytes."""
        try:
            reader, writer = await asyncio.open_connection("127.0.0.1", self.port)
        except OSError:
            return b""
        try:
            writer.write(request)
            return await reader.read(65536)
        except OSError:
            return b""
        finally:
            writer.close()


class Etcd(RealServer):
    """One member, a cluster of its own, with short elections so that leases may be as short as a second."""

    def __init__(self, *options: str) -> None:
        super().__init__()
        self._peers = free_port()
        self._options = options
        self._clients = f"http://127.0.0.1:{self.port}"

    def also_at(self, url: str) -> None:
        """Add a listening address."""
        self._clients += f",{url}"

    def command(self) -> Sequence[str]:
        clients, peers = self._clients, f"http://127.0.0.1:{self._peers}"
        return (
            ETCD,
            *("--name", "test", "--data-dir", str(self.folder / "data")),
            *("--listen-client-urls", clients, "--advertise-client-urls", clients),
            *("--listen-peer-urls", peers, "--initial-advertise-peer-urls", peers),
            *("--initial-cluster", f"test={peers}"),
            *("--heartbeat-interval", "20", "--election-timeout", "200"),
            *self._options,
        )

    async def answers(self) -> bool:
        return b'"true"' in await self.ask(b"GET /health HTTP/1.0\r\n\r\n")


class EtcdOfFile(Etcd):
    """The same with its options in a configuration file."""

    def command(self) -> Sequence[str]:
        program, *options = super().command()
        pairs = zip(options[::2], options[1::2], strict=True)
        path = self.folder / "etcd.yaml"
        path.write_text("".join(f"{name.removeprefix('--')}: {value}\n" for name, value in pairs))
        return (program, "--config-file", str(path))


class Redis(RealServer):
    """A Redis that keeps nothing on disk, with further options."""

    def __init__(self, *options: str) -> None:
        super().__init__()
        self._options = options

    def command(self) -> Sequence[str]:
        return (
            REDIS,
            *("--port", str(self.port), "--bind", "127.0.0.1", "--save", "", "--appendonly", "no"),
            *("--dir", str(self.folder), *self._options),
        )

    async def answers(self) -> bool:
        return (await self.ask(b"PING\r\n")).startswith((b"+PONG", b"-NOAUTH"))


class RedisSentinel(Redis):
    """Watches the primary at a port under the name ``main``, and decides alone when another takes over."""

    def __init__(self, primary_port: int, *lines: str, host: str = "127.0.0.1") -> None:
        super().__init__()
        (self.folder / "sentinel.conf").write_text(
            f"port {self.port}\nbind 127.0.0.1\ndir {self.folder}\n"
            f"sentinel resolve-hostnames yes\nsentinel monitor main {host} {primary_port} 1\n"
            "sentinel down-after-milliseconds main 300\nsentinel failover-timeout main 2000\n"
            + "\n".join(lines)
        )

    def command(self) -> Sequence[str]:
        return (REDIS, str(self.folder / "sentinel.conf"), "--sentinel")


class ZooKeeper(RealServer):
    """A standalone ZooKeeper with short ticks, so that sessions can expire within a second."""

    def __init__(self, *settings: str) -> None:
        super().__init__()
        lines = [
            *(f"clientPort={self.port}", "clientPortAddress=127.0.0.1", f"dataDir={self.folder / 'data'}"),
            *("tickTime=100", "maxSessionTimeout=600000", "maxClientCnxns=0", "admin.enableServer=false"),
            *("forceSync=no", "preAllocSize=64", *settings),
        ]
        (self.folder / "zoo.cfg").write_text("\n".join(lines))

    def command(self) -> Sequence[str]:
        jars = [
            f"{ZOOKEEPER_JARS}/zookeeper-jute.jar",  # first, because the next one's manifest names the system's copy
            f"{ZOOKEEPER_JARS}/zookeeper.jar",
            "/usr/share/java/netty-codec.jar",  # for TLS
        ]
        return (
            *("java", "-Xmx128m", "-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC", "-XX:-UsePerfData"),
            *("-Dzookeeper.jmx.log4j.disable=true", "-cp", ":".join(jars)),
            *("org.apache.zookeeper.server.ZooKeeperServerMain", str(self.folder / "zoo.cfg")),
        )

    async def answers(self) -> bool:
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(1):  # while it starts, ZooKeeper may leave a connection unanswered
                return b"Mode: standalone" in await self.ask(b"srvr")
        return False


S = TypeVar("S", bound=RealServer)


@contextlib.contextmanager
def owned(server: S) -> Iterator[S]:
    """Yield an unstarted server. Stop it and delete its directory on exit."""
    try:
        yield server
    finally:
        server.kill()
        shutil.rmtree(server.folder, ignore_errors=True)


class Relay:
    """Passes bytes between who connects and a server, while it `passes` any, until it is cut."""

    def __init__(self, target_port: int) -> None:
        self.port = free_port()
        self.passes = asyncio.Event()
        self.passes.set()
        self._target_port = target_port
        self._server: asyncio.Server | None = None
        self._tasks: set[asyncio.Task[None]] = set()

    async def open(self) -> None:
        """Listen."""
        self._server = await asyncio.start_server(self._accept, "127.0.0.1", self.port)

    def lead_to(self, target_port: int) -> None:
        """Let new connections go to another server."""
        self._target_port = target_port

    async def cut(self) -> None:
        """Break all connections and take no more."""
        server, self._server = self._server, None
        if server is not None:
            server.close()
            for _ in range(3):
                await asyncio.sleep(0)  # those being accepted are known then
        tasks = [*self._tasks]
        for task in tasks:
            task.cancel()
        if tasks:
            await asyncio.wait(tasks)

    def _accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        task = asyncio.create_task(self._serve(reader, writer))
        self._tasks.add(task)
        # Use a callback, because a task cancelled before it starts runs no cleanup.
        task.add_done_callback(lambda _: writer.transport.abort())
        task.add_done_callback(self._tasks.discard)

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        there: asyncio.StreamWriter | None = None
        try:
            await self.passes.wait()
            back, there = await asyncio.open_connection("127.0.0.1", self._target_port)
            async with asyncio.TaskGroup() as group:
                group.create_task(_pass(reader, there))
                group.create_task(_pass(back, writer))
        except* OSError, asyncio.CancelledError:
            pass
        finally:
            if there is not None:
                there.transport.abort()


async def _pass(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    while data := await reader.read(65536):
        writer.write(data)
        await writer.drain()
    raise ConnectionResetError


class ServerPlace:
    """A store for the contract of registries: one real server, and for each registry a relay of its own.

    Args:
        server: runs already.
        make: a registry whose server is at a port of loopback.
        forgets: whether an outage loses the data.
    """

    patience_s = 10.0

    def __init__(self, server: RealServer, make: Callable[[int], Registry], *, forgets: bool) -> None:
        self._server = server
        self._make = make
        self._forgets = forgets
        self._relays: list[Relay] = []
        self._used: dict[Registry, Relay] = {}

    async def __aenter__(self) -> ServerPlace:
        await self._server.start()
        for _ in range(6):
            relay = Relay(self._server.port)
            await relay.open()
            self._relays.append(relay)
        return self

    async def __aexit__(self, *error: object) -> None:
        for relay in self._relays:
            await relay.cut()

    def relay_of(self, registry: Registry) -> Relay:
        """Return the relay between a registry and the server."""
        return self._used[registry]

    def open(self) -> Registry:
        relay = self._relays[len(self._used)]
        registry = self._make(relay.port)
        self._used[registry] = relay
        return registry

    async def crash(self, registry: Registry) -> None:
        await self._used[registry].cut()

    async def stop_backend(self) -> None:
        self._server.kill()
        if self._forgets:
            self._server.forget()

    async def start_backend(self) -> None:
        await self._server.start()


class Dying:
    """A process of its own that registers `registration` at a URL, and can be killed."""

    def __init__(self, url: str) -> None:
        self._url = url
        self._process: asyncio.subprocess.Process | None = None

    async def __aenter__(self) -> Dying:
        """Returns once it is registered."""
        self._process = await asyncio.create_subprocess_exec(
            *(sys.executable, "-m", "tests.registry.servers", self._url),
            cwd=Path(__file__).parents[2],
            stdout=asyncio.subprocess.PIPE,
        )
        assert self._process.stdout is not None
        async with asyncio.timeout(STARTING_S):
            assert await self._process.stdout.readline() == b"registered\n"
        return self

    async def kill(self) -> None:
        """SIGKILL."""
        assert self._process is not None
        if self._process.returncode is None:
            self._process.kill()
        await self._process.wait()

    async def __aexit__(self, *error: object) -> None:
        await self.kill()


async def _register(url: str) -> None:
    async with open_registry(url).register(registration()):
        print("registered", flush=True)
        await asyncio.get_running_loop().create_future()


if __name__ == "__main__":
    asyncio.run(_register(sys.argv[1]))
