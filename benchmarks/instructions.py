"""Counting the processor instructions of a call on each side, with valgrind.

Unlike times, they hardly depend on other programs. Unlike `steps`, they include C code. Work of the operating system is
not included.

    python -m benchmarks.instructions [--nodes 1] [--calls 3200] [--metrics | --sampled SHARE | --production]
                                      [--side client] [CHECKOUT ...]

Each checkout needs a `.venv`. The number in brackets is the ratio of the first checkout to this one.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import gc
import importlib
import os
import re
import subprocess
import sys
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

IN_FLIGHT = 64
_PRODUCTION = "production"
_COLLECTED = re.compile(r"Collected : (\d+)")
_VALGRIND = ("valgrind", "--tool=callgrind", "--instr-atstart=no", "--callgrind-out-file=/dev/null")
_PATIENCE = (
    ("rpcfw._protocols.native.client.requests", "QUIET_S"),
    ("rpcfw._client.cluster.silence", "_PUNCTUAL_S"),
    ("rpcfw.balancer.power_of_two", "_SAME_S"),
    # the same in releases 0.2.0 and 0.1.0
    ("rpcfw.connection.client_requests", "QUIET_S"),
    ("rpcfw.connection.client", "_QUIET_S"),
    ("rpcfw.cluster.silence", "_PUNCTUAL_S"),
)
"""If a turn of the loop lasts longer than this, calls take another path. Under valgrind it always would."""


class Side:
    """A process that serves or calls.

    Args:
        tree: the checkout.
        role: what it does, with arguments.
        counted: whether its instructions are counted, from `count` on.
    """

    def __init__(self, tree: Path, *role: str, counted: bool) -> None:
        self._counted = counted
        self.process = subprocess.Popen(
            [*(_VALGRIND if counted else ()), str(tree / ".venv/bin/python"), __file__, "--process", *role],
            cwd=tree,
            env={**os.environ, "PYTHONPATH": str(tree), "PYTHONHASHSEED": "0"},
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE if counted else None,
            text=True,
        )
        self.said = self._hear()

    def _hear(self) -> str:
        assert self.process.stdout is not None
        line = self.process.stdout.readline().strip()
        if not line:
            raise RuntimeError("a process has ended early; is valgrind installed?")
        return line

    def tell(self, word: str = "") -> str:
        """Send a word, and wait until the process has acted on it."""
        assert self.process.stdin is not None
        self.process.stdin.write(word + "\n")
        self.process.stdin.flush()
        return self._hear()

    def count(self, switch: str) -> None:
        """Start or stop counting, by ``on`` or ``off``."""
        if self._counted:
            control = ("callgrind_control", f"--instr={switch}", str(self.process.pid))
            subprocess.run(control, check=True, capture_output=True)

    def end(self) -> int:
        """End the process. Returns the number of instructions."""
        _, told = self.process.communicate()
        found = _COLLECTED.search(told or "")
        return int(found[1]) if found is not None else 0


def measure(tree: Path, counted: str, nodes: int, calls: int, observed: str) -> float:
    """Instructions per call on one side, ``server`` or ``client``."""
    servers = [
        Side(tree, "serve", observed, counted=counted == "server" and not number) for number in range(nodes)
    ]
    client = Side(
        tree, "call", observed, str(calls), *(server.said for server in servers), counted=counted == "client"
    )
    for side in (servers[0], client):
        side.count("on")
    client.tell()
    for side in (servers[0], client):
        side.count("off")
    return max([client.end(), *(server.end() for server in servers)]) / calls


# one side


def _observers(observed: str) -> dict[str, Any]:
    if not observed:
        return {}
    telemetry: Any = importlib.import_module("rpcfw.telemetry")
    if observed == "metrics":
        return {"observers": [telemetry.PrometheusMetrics()]}
    trace: Any = importlib.import_module("opentelemetry.sdk.trace")
    sampling: Any = importlib.import_module("opentelemetry.sdk.trace.sampling")
    sampler = sampling.ParentBased(sampling.TraceIdRatioBased(float(observed)))
    return {"observers": [telemetry.Tracing(trace.TracerProvider(sampler=sampler))]}


def _production() -> Any:
    """Import the production call from this checkout, so that every checkout runs the same one."""
    importlib.import_module("benchmarks").__path__.insert(0, str(Path(__file__).parent))
    return importlib.import_module("benchmarks.production.on_rpcfw")


async def _serve(observed: str) -> None:
    import rpcfw
    from benchmarks.orders import OrderBook

    async with contextlib.AsyncExitStack() as stack:
        if observed == _PRODUCTION:
            address = await stack.enter_async_context(_production().serving())
            gc.freeze()  # otherwise the count depends on whether a full collection happens
        else:
            address = (
                await stack.enter_async_context(rpcfw.serve(OrderBook(), **_observers(observed)))
            ).endpoint
        print(address, flush=True)
        await asyncio.to_thread(sys.stdin.read)


async def _call(observed: str, calls: str, *urls: str) -> None:
    import rpcfw
    from benchmarks.orders import Orders

    gc.disable()
    left = 0

    async def repeat(caller: Callable[[], Awaitable[None]]) -> None:
        nonlocal left
        left = 20 * IN_FLIGHT
        await asyncio.gather(*(caller() for _ in range(IN_FLIGHT)))
        print("ready", flush=True)
        # a client that is not always running tolerates slow nodes for a while
        await asyncio.to_thread(sys.stdin.readline)
        left = int(calls)
        await asyncio.gather(*(caller() for _ in range(IN_FLIGHT)))
        print("done", flush=True)
        sys.stdin.read()

    async def get_orders() -> None:
        nonlocal left
        while left > 0:
            left -= 1
            await orders.get_order(7)

    async def place_orders() -> None:
        nonlocal left
        while left > 0:
            left -= 1
            await place_order()

    if observed == _PRODUCTION:
        production = _production()
        patient = {  # under valgrind, a server can be silent for many seconds
            "timeout_s": 600,
            "cluster": rpcfw.ClusterOptions(heartbeat_s=600),
            "options": rpcfw.ConnectionOptions(keepalive_s=600),
        }
        async with production.calling(urls[0], production.workload.issue_token(), **patient) as place_order:
            await repeat(place_orders)
    else:
        async with rpcfw.connect(*urls, **_observers(observed)) as client:
            orders = client.stub(Orders)
            await repeat(get_orders)


def _be_patient() -> None:
    for module, name in _PATIENCE:
        with contextlib.suppress(ImportError):
            found = importlib.import_module(module)
            if hasattr(found, name):
                setattr(found, name, 1e9)


def main() -> None:
    """The command line."""
    if sys.argv[1:2] == ["--process"]:
        import uvloop

        _be_patient()
        uvloop.run((_serve if sys.argv[2] == "serve" else _call)(*sys.argv[3:]))
        return
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("trees", nargs="*", type=Path, default=[Path.cwd()], metavar="CHECKOUT")
    parser.add_argument("--nodes", type=int, default=1, help="servers; the client balances over several")
    parser.add_argument("--calls", type=int, default=3200)
    observers = parser.add_mutually_exclusive_group()
    observers.add_argument(
        "--sampled",
        dest="observed",
        default="",
        metavar="SHARE",
        help="trace calls, and sample this share, 0 to 1",
    )
    observers.add_argument(
        "--metrics", dest="observed", action="store_const", const="metrics", help="record Prometheus metrics"
    )
    observers.add_argument(
        "--production",
        dest="observed",
        action="store_const",
        const=_PRODUCTION,
        help="make the production call",
    )
    parser.add_argument("--side", choices=("client", "server"), help="count only this side")
    chosen = parser.parse_args()
    calls = max(chosen.calls // IN_FLIGHT, 1) * IN_FLIGHT
    # With several servers, the counted one is the slowest, and would get hardly any calls.
    sides = ("client", "server") if chosen.nodes == 1 else ("client",)
    sides = (chosen.side,) if chosen.side else sides
    print(f"| checkout | {' | '.join(sides)} |\n| --- |{' --: |' * len(sides)}")
    first: dict[str, float] = {}
    for tree in chosen.trees:
        cells = []
        for side in sides:
            found = measure(tree.resolve(), side, chosen.nodes, calls, chosen.observed)
            cells.append(f"{found:,.0f} ({first.setdefault(side, found) / found:.3f})")
        print(f"| {tree.resolve().name} | {' | '.join(cells)} |", flush=True)


if __name__ == "__main__":
    main()
