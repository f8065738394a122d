"""Metrics for a server's threads, processes and limiters: how long calls wait for them, and how full they are."""

from collections.abc import Callable, Iterator, Sequence

from rpcfw._core.checks.scopes import inside_only_for
from rpcfw._core.interface import MethodSpec
from rpcfw._core.observers.observer import Side
from rpcfw._core.observers.waits import Pool, PoolUse, WaitCounter
from rpcfw._server.server import Server
from rpcfw.middleware.concurrency import ConcurrencyLimit
from rpcfw.telemetry.calls import CallMetrics
from rpcfw.telemetry.measurement import Distribution, Measurement, MetricKind, Point

_GAUGES = (
    ("size", "Maximum number of threads or processes in a pool, or of calls in a limiter."),
    ("busy", "Threads, processes or limiter slots in use."),
    ("waiting", "Calls that wait for a thread, a process or a limiter."),
)
"""The name and description of each field of `PoolUse`, in the same order."""


class ServerMetrics(CallMetrics, WaitCounter):
    """An observer that collects the call metrics of servers, including the waits of their calls."""

    def __init__(self, on_first: Callable[[], None]) -> None:
        super().__init__(Side.SERVER, None, on_first)
        self._waits: dict[tuple[str, Pool], Distribution] = {}

    def waited(self, method: MethodSpec, pool: Pool, waited_s: float) -> None:
        """Record one wait."""
        key = (method.path, pool)
        if key not in self._waits:
            self._waits.setdefault(key, Distribution(self.buckets_s))  # another thread may have added one
        self._waits[key].add(waited_s)

    def measure(self) -> Iterator[Measurement]:
        """Yield the call metrics and the histogram of waits. This method is thread-safe."""
        yield from super().measure()
        yield Measurement(
            "rpcfw.server.wait",
            MetricKind.HISTOGRAM,
            "s",
            "Time that incoming calls have waited for a thread, a process or a limiter.",
            ("rpc.system.name", "rpc.method", "pool"),
            [
                Point({**self._labels_of(path), "pool": pool}, waits)
                for (path, pool), waits in list(self._waits.items())
            ],
        )


def pool_gauges(servers: Sequence[Server]) -> Iterator[Measurement]:
    """Yield the gauges of the pools and limiters of running servers. Those of the same kind are added up."""
    running = [server for server in servers if not server.health.ended]
    uses: dict[Pool, list[PoolUse]] = {}
    for server in running:
        for pool, use in server._executors.pools():
            uses.setdefault(pool, []).append(use)
    middleware = [wrap for server in running for wrap in server.middleware]
    for limiter in set(_limiters(middleware)):  # servers can share one
        uses.setdefault("limiter", []).append(limiter._use)
    for index, (name, description) in enumerate(_GAUGES):
        points = [Point({"pool": pool}, sum(use[index] for use in each)) for pool, each in uses.items()]
        yield Measurement(f"rpcfw.server.pool.{name}", MetricKind.GAUGE, "", description, ("pool",), points)


def _limiters(middleware: Sequence[object]) -> Iterator[ConcurrencyLimit]:
    for wrap in middleware:
        if isinstance(wrap, ConcurrencyLimit):
            yield wrap
        else:
            yield from _limiters(inside_only_for(wrap) or ())
