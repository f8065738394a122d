"""Start, monitor and stop the demo's server processes.

Processes are always signalled by process ID, never by name.
"""

import asyncio
import contextlib
import dataclasses
import re
import signal
import sys
from asyncio.subprocess import DEVNULL, PIPE, STDOUT, Process
from collections import deque
from collections.abc import AsyncIterator, Mapping
from pathlib import Path

from examples.processes import PROJECT, ServerFailed
from examples.search.trouble import Behaviour

_PROGRESS = re.compile(r"indexed (\d+) of (\d+) files").match
_SERVING = re.compile(r"serving at (\S+)").match
_PATIENCE_S = 5.0
_LINES_KEPT = 15


@dataclasses.dataclass(frozen=True, slots=True)
class SharedOptions:
    """Options shared by all servers in the demo.

    Attributes:
        registry: URL of the registry that the servers register with.
        index_file: path of the shared index file.
        max_files: maximum number of files to index, or None to index all of them.
        statistics_token_file: the file with the token that the console sends, or None to disable statistics.
    """

    registry: str
    index_file: Path
    max_files: int | None
    statistics_token_file: Path | None = None


class SearchProcess:
    """An `examples.search.server` process. Each start uses a new port assigned by the operating system.

    Attributes:
        node: the server's name.
        weight: the server's load balancing weight.
        address: the address that the server listens on. Empty until the server reports it.
        indexed: number of files indexed so far.
        files: total number of files to index, or 0 if not yet known.
    """

    def __init__(self, node: str, weight: int, setting: SharedOptions) -> None:
        self.node = node
        self.weight = weight
        self.address = ""
        self.indexed = self.files = 0
        self._options = ["--node", node, "--weight", str(weight), "--registry", setting.registry]
        self._options += ["--index", str(setting.index_file), "--attached"]
        if setting.max_files is not None:
            self._options += ["--files", str(setting.max_files)]
        if setting.statistics_token_file is not None:
            self._options += ["--statistics-token-file", str(setting.statistics_token_file)]
        self._process: Process | None = None
        self._listening = asyncio.Event()
        self._reader: asyncio.Task[None] | None = None
        self._last_lines: deque[str] = deque(maxlen=_LINES_KEPT)

    @property
    def pid(self) -> int:
        """The ID of the most recently started process."""
        return self._process.pid if self._process is not None else 0

    @property
    def running(self) -> bool:
        """Whether the process is running."""
        return self._process is not None and self._process.returncode is None

    async def start(self) -> None:
        """Start the process. Use `served` to wait until it accepts calls."""
        self.address, self.indexed, self.files = "", 0, 0
        self._listening.clear()
        self._last_lines.clear()
        self._process = await asyncio.create_subprocess_exec(
            sys.executable, "-m", "examples.search.server", *self._options,
            cwd=PROJECT, stdin=PIPE, stdout=PIPE, stderr=STDOUT,
        )  # fmt: skip
        self._reader = asyncio.create_task(self._read(self._process))

    async def served(self) -> None:
        """Wait until the server is registered and accepts calls. Raises ServerFailed if it exits first."""
        assert self._reader is not None
        listening = asyncio.create_task(self._listening.wait())
        try:
            await asyncio.wait([listening, self._reader], return_when=asyncio.FIRST_COMPLETED)
        finally:
            listening.cancel()
        await self.check()

    async def check(self) -> None:
        """Raise ServerFailed if the process has exited."""
        assert self._process is not None
        if self._reader is not None and self._reader.done():
            code = await self._process.wait()
            said = "".join(f"\n    {line}" for line in self._last_lines) or " none"
            raise ServerFailed(
                f"server {self.node} (pid {self.pid}) exited with status {code}; last output:{said}"
            )

    def look(self) -> tuple[float, float | None, str]:
        """Return the number of indexed files, the total and a status text for the progress bar."""
        if self._listening.is_set():
            return 1, 1, f"registered at {self.address}"
        if not self.files:
            return 0, None, "waiting for the index" if not self.running else "starting"
        return self.indexed, self.files, f"{self.indexed:,} of {self.files:,} files"

    def send(self, number: signal.Signals) -> None:
        """Send a signal to the process if it is still running."""
        if self._process is not None and self.running:
            with contextlib.suppress(ProcessLookupError):
                self._process.send_signal(number)

    def tell(self, behaviour: Behaviour) -> None:
        """Change the server's behaviour if it is still running."""
        if self._process is not None and self._process.stdin is not None and self.running:
            self._process.stdin.write(f"{behaviour.value}\n".encode())

    def terminate(self) -> None:
        """Request a graceful shutdown, resuming the process if it is paused."""
        self.send(signal.SIGTERM)
        self.send(signal.SIGCONT)

    def kill(self) -> None:
        """Kill the process immediately."""
        self.send(signal.SIGKILL)

    async def gone(self) -> None:
        """Wait until the process has exited and all of its output has been read."""
        if self._process is not None and self._reader is not None:
            await self._process.wait()
            await self._reader

    async def _read(self, process: Process) -> None:
        assert process.stdout is not None
        async for data in process.stdout:
            line = data.decode(errors="replace").rstrip()
            progress = _PROGRESS(line)
            if progress:
                self.indexed, self.files = int(progress[1]), int(progress[2])
                continue
            self._last_lines.append(line)
            serving = _SERVING(line)
            if serving:
                self.address = serving[1]
                self._listening.set()


@contextlib.asynccontextmanager
async def running(weights: Mapping[str, int], setting: SharedOptions) -> AsyncIterator[list[SearchProcess]]:
    """Yield one unstarted process per name, and stop all of them on exit."""
    servers = [SearchProcess(node, weight, setting) for node, weight in weights.items()]
    try:
        yield servers
    finally:
        try:
            for server in servers:
                server.terminate()
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(_PATIENCE_S):
                    await asyncio.gather(*(server.gone() for server in servers))
        finally:
            for server in servers:
                server.kill()


async def start_all(servers: list[SearchProcess]) -> None:
    """Start all servers and wait until they accept calls. The first builds the index, and the others load it."""
    first, *others = servers
    await first.start()
    await first.served()
    for server in others:
        await server.start()
    await asyncio.gather(*(server.served() for server in others))


@contextlib.asynccontextmanager
async def command(*arguments: str) -> AsyncIterator[Process]:
    """Run the ``rpcfw`` command with its stdout piped, and stop it on exit."""
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, "-m", "rpcfw", *arguments), cwd=PROJECT, stdin=DEVNULL, stdout=PIPE, stderr=DEVNULL
    )
    try:
        yield process
    finally:
        for end in (process.terminate, process.kill):
            with contextlib.suppress(ProcessLookupError, TimeoutError):
                end()
                async with asyncio.timeout(_PATIENCE_S):
                    await process.communicate()
