"""Count the processor instructions of calls with valgrind, and compare them with their targets.

    python -m benchmarks.instructions [--calls 3200] [--nodes 1] [--checkout FOLDER] [--profile FOLDER] [ROW ...]

Unlike times, counts hardly depend on other programs. They include C code, but not the work of the operating
system. The exit status is 1 if a target is missed.
"""

import argparse
import asyncio
import dataclasses
import functools
import gc
import importlib
import os
import re
import subprocess
import sys
from collections.abc import Awaitable, Callable, Sequence
from pathlib import Path
from typing import Any, Literal

_IN_FLIGHT = 64
_CLUSTER_NODES = 3
_COLLECTED = re.compile(r"Collected : (\d+)")
_VALGRIND = ("valgrind", "--tool=callgrind", "--instr-atstart=no")
_PATIENCE = (
    ("rpcfw._protocols.native.client.requests", "QUIET_S", 1e9),
    ("rpcfw._protocols.grpc.client.connection", "QUIET_S", 1e9),
    ("rpcfw._protocols.native.streams", "_BATCH_S", 1e9),
    ("rpcfw._protocols.native.streams", "_ALL_TURNS_S", 1e9),
    ("rpcfw._protocols.grpc.messages", "_BATCH_S", 1e9),
    ("rpcfw._client.cluster.silence", "_PUNCTUAL_S", 1e9),
    ("rpcfw._protocols.dispatcher.connection_set", "_CHECK_INTERVAL_S", 1e9),
    ("rpcfw._server.watchdog", "_CHECKS_PER_THRESHOLD", 1e-6),
)
"""Settings that stop timers from firing, because valgrind makes each call take about 50 times as long."""


@dataclasses.dataclass(frozen=True, slots=True)
class Row:
    """A figure in thousands of instructions per call, or a ratio.

    Attributes:
        call: a key of `benchmarks.counted.CALLS`.
        side: the process that is counted.
        target: the highest acceptable figure.
        compared: whether the figure is the difference from another call, or the ratio to it.
        base: that other call.
    """

    call: str
    side: Literal["server", "client"]
    target: float | None = None
    compared: Literal["added", "ratio"] | None = None
    base: str = "production"


ROWS = {
    "native-server": Row("native", "server"),
    "native-client": Row("native", "client"),
    "keyword": Row("keyword", "client", None, "ratio", "native"),
    "default-argument": Row("default-argument", "client", None, "ratio", "native"),
    "cluster": Row("cluster", "client", None, "ratio", "native"),
    "cluster-ip-hash": Row("cluster-ip-hash", "client", None, "ratio", "native"),
    "cluster-router": Row("cluster-router", "client", None, "ratio", "native"),
    "cluster-pool": Row("cluster-pool", "client", None, "ratio", "native"),
    "metrics-server": Row("native-metrics", "server"),
    "metrics-client": Row("native-metrics", "client"),
    "answered-server": Row("answered", "server"),
    "oneway-server": Row("oneway", "server", 1.0, "ratio", "answered"),
    "oneway-client": Row("oneway", "client"),
    "udp-server": Row("oneway-udp", "server"),
    "udp-client": Row("oneway-udp", "client"),
    "stream-server": Row("stream", "server"),
    "stream-client": Row("stream", "client"),
    "grpc-stream-server": Row("grpc-stream", "server"),
    "grpc-stream-client": Row("grpc-stream", "client"),
    "grpc-server": Row("grpc", "server", 135),
    "grpc-server-pydantic": Row("grpc-pydantic", "server", 155),
    "grpc-client": Row("grpc-own", "client", 125),
    "grpc-client-pydantic": Row("grpc-own-pydantic", "client", 140),
    "http-get": Row("http-get", "server"),
    "http-get-dataclasses": Row("http-get-dataclasses", "server"),
    "http-post": Row("http-post", "server"),
    "http-suspending": Row("http-suspending", "server"),
    "http-python": Row("http-python", "server"),
    "production-server": Row("production", "server", 110),
    "production-client": Row("production", "client"),
    "production-http": Row("production-http", "server", 200),
    "production-grpc": Row("production-grpc", "server", 240),
    "tracing-server": Row("tracing", "server", 50, "added"),
    "tracing-client": Row("tracing", "client", 50, "added"),
    "tracing-sdk-server": Row("tracing-sdk", "server", None, "added"),
    "tracing-sdk-client": Row("tracing-sdk", "client", None, "added"),
    "access-log": Row("access-log", "server", 80, "added"),
    "statistics-server": Row("statistics", "server", 15, "added"),
    "statistics-client": Row("statistics", "client", 15, "added"),
    "validator": Row("validator", "server", 1.3, "ratio"),
    "dict-field": Row("dict-field", "server", 1.3, "ratio"),
    "metadata": Row("metadata", "client", 1.3, "ratio"),
    "suspending": Row("suspending", "server", None, "ratio", "native"),
    "failing": Row("failing", "server", None, "ratio", "native"),
    "task-factory": Row("task-factory", "server", None, "ratio", "native"),
    "http-request-id": Row("http-request-id", "server", None, "ratio", "http-get"),
    "grpc-validator": Row("grpc-validator", "server", None, "ratio", "grpc-pydantic"),
}


class Side:
    """A process that serves or calls.

    Args:
        tree: the checkout whose rpcfw it imports.
        role: what it does, with arguments.
        profile: the file for callgrind's output, or None if the process is not counted.
    """

    def __init__(self, tree: Path, *role: str, profile: Path | None) -> None:
        self._is_counted = profile is not None
        valgrind = (*_VALGRIND, f"--callgrind-out-file={profile}") if self._is_counted else ()
        python = tree / ".venv/bin/python"
        self.process = subprocess.Popen(
            [*valgrind, python if python.exists() else sys.executable, "-P", __file__, "--process", *role],
            cwd=tree,
            env={**os.environ, "PYTHONPATH": str(tree), "PYTHONHASHSEED": "0"},
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE if self._is_counted else None,
            text=True,
        )
        self.said = self._hear()

    def _hear(self) -> str:
        assert self.process.stdout is not None
        line = self.process.stdout.readline().strip()
        if not line:
            raise RuntimeError(f"a process has ended early: {self.process.communicate()[1] or 'see above'}")
        return line

    def tell(self, word: str = "") -> str:
        """Send a word, and wait until the process has acted on it."""
        assert self.process.stdin is not None
        self.process.stdin.write(word + "\n")
        self.process.stdin.flush()
        return self._hear()

    def count(self, switch: str) -> None:
        """Start or stop counting, by ``on`` or ``off``."""
        if self._is_counted:
            control = ("callgrind_control", f"--instr={switch}", str(self.process.pid))
            subprocess.run(control, check=True, capture_output=True)

    def end(self) -> int:
        """End the process. Returns the number of instructions."""
        _, told = self.process.communicate()
        found = _COLLECTED.search(told or "")
        return int(found[1]) if found is not None else 0


def measure(call: str, side: str, chosen: argparse.Namespace) -> float:
    """Return the thousands of instructions per call on one side, ``server`` or ``client``."""
    tree, calls = chosen.checkout.resolve(), max(chosen.calls // _IN_FLIGHT, 1) * _IN_FLIGHT
    profile = chosen.profile.resolve() / f"{call}.{side}" if chosen.profile else Path(os.devnull)
    # With several servers, a counted one would be the slowest, and get hardly any calls.
    nodes = chosen.nodes if side == "client" and call.startswith("native") else 1
    if call.startswith("cluster"):
        nodes = _CLUSTER_NODES
    servers = [Side(tree, "serve", call, profile=profile if side == "server" else None) for _ in range(nodes)]
    addresses = [server.said for server in servers]
    client = Side(tree, "call", call, str(calls), *addresses, profile=profile if side == "client" else None)
    for each in (servers[0], client):
        each.count("on")
    client.tell()
    for each in (servers[0], client):
        each.count("off")
    return max([client.end(), *(server.end() for server in servers)]) / calls / 1000


# one side


def _counted(name: str) -> Any:
    """Import a call from this checkout, so that every checkout runs the same one."""
    importlib.import_module("benchmarks").__path__.insert(0, str(Path(__file__).parent))
    return importlib.import_module("benchmarks.counted").CALLS[name]


async def _serve(name: str) -> None:
    async with _counted(name).serving() as address:
        gc.freeze()  # otherwise the count depends on whether a full collection happens
        print(address, flush=True)
        await asyncio.to_thread(sys.stdin.read)


async def _call(name: str, count: str, *addresses: str) -> None:
    gc.disable()
    left = 20 * _IN_FLIGHT

    async def repeat(call: Callable[[], Awaitable[object]]) -> None:
        nonlocal left
        while left > 0:
            left -= 1
            await call()

    async with _counted(name).calling(*addresses) as calls:
        await asyncio.gather(*map(repeat, calls))
        print("ready", flush=True)
        # a client that is not always running tolerates slow nodes for a while
        await asyncio.to_thread(sys.stdin.readline)
        left = int(count)
        await asyncio.gather(*map(repeat, calls))
        print("done", flush=True)
        sys.stdin.read()


def _run_side(role: str, *arguments: str) -> None:
    import uvloop

    for module, name, value in _PATIENCE:
        setattr(importlib.import_module(module), name, value)
    uvloop.run((_serve if role == "serve" else _call)(*arguments))


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the command line and return the exit status."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("names", nargs="*", default=list(ROWS), metavar="ROW", help=", ".join(ROWS))
    parser.add_argument("--calls", type=int, default=3200)
    parser.add_argument("--nodes", type=int, default=1, help="servers for the native and metrics clients")
    parser.add_argument("--checkout", type=Path, default=Path.cwd(), help="count the rpcfw in this folder")
    parser.add_argument("--profile", type=Path, help="keep callgrind's output in this folder")
    chosen = parser.parse_args(arguments)
    if unknown := [name for name in chosen.names if name not in ROWS]:
        parser.error(f"unknown row {unknown[0]!r}; choose from {', '.join(ROWS)}")
    count = functools.cache(lambda call, side: measure(call, side, chosen))
    print("| Row | Thousands of instructions | Target |\n|---|--:|--:|")
    is_met = True
    for name in chosen.names:
        row = ROWS[name]
        found = count(row.call, row.side)
        if row.compared == "added":
            found -= count(row.base, row.side)
        elif row.compared == "ratio":
            found /= count(row.base, row.side)
        text = {"added": "{:+.1f}", "ratio": "{:#.2g}x", None: "{:.1f}"}[row.compared].format(found)
        is_missed = row.target is not None and found > row.target
        verdict = "" if row.target is None else f"{row.target:g}, {'missed' if is_missed else 'met'}"
        print(f"| {name} | {text} | {verdict} |", flush=True)
        is_met = is_met and not is_missed
    return 0 if is_met else 1


if __name__ == "__main__":
    if sys.argv[1:2] == ["--process"]:
        _run_side(*sys.argv[2:])
    else:
        sys.exit(main())
