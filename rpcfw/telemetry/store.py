"""Holds all metrics for one exporter and creates the observers for servers and clients."""

import contextlib
import dataclasses
import functools
import weakref
from collections.abc import Callable, Iterable, Iterator, Mapping

from rpcfw._client.client import Client
from rpcfw._core.observers.observer import Observer, Side
from rpcfw._server.server import Server
from rpcfw.telemetry.calls import CallMetrics
from rpcfw.telemetry.measurement import DURATIONS_S, Measurement, check_buckets
from rpcfw.telemetry.owners import Owners
from rpcfw.telemetry.pools import ServerMetrics
from rpcfw.telemetry.runtime import Runtime
from rpcfw.telemetry.targets import target_of

MAX_TARGETS = 1000
"""Maximum number of server addresses used as labels. Calls to additional servers are labelled by service."""


class MetricStore:
    """Collects call metrics, server and client metrics, and process metrics.

    Attributes:
        client_metrics: Creates the observer for the clients of one target, from the other arguments of `CallMetrics`.
    """

    def __init__(self) -> None:
        self.runtime = Runtime()
        self.owners = Owners()
        self.client_metrics: Callable[..., CallMetrics] = functools.partial(CallMetrics, Side.CLIENT)
        self._known: weakref.WeakSet[Server | Client] = weakref.WeakSet()
        self._counters: dict[tuple[object, ...], CallMetrics] = {}
        self._buckets_s: tuple[float, ...] | None = None

    def set_buckets(self, buckets_s: Iterable[float]) -> None:
        """Set the bounds of the duration histograms, or raise `ValueError` if different bounds are already in use."""
        bounds = check_buckets(buckets_s)
        current = self._buckets_s or DURATIONS_S
        in_use = self._buckets_s is not None or any(counter.methods for counter in self._counters.values())
        if in_use and bounds != current:
            raise ValueError(
                f"cannot set buckets_s={list(bounds)} because this metrics registry already uses {list(current)}; "
                "set the buckets once before the first call, or use another registry"
            )
        self._buckets_s = bounds
        for counter in self._counters.values():
            counter.buckets_s = bounds

    def attach(self, owner: Server | Client) -> Observer:
        """Return the observer for a server or client.

        Calls are counted only once, even if the same server or client is attached twice.
        """
        if owner in self._known:
            return _Idle()
        self._known.add(owner)
        self.owners.add(owner)
        # This fails if no event loop is running yet. `CallMetrics` then tries again at the first call.
        with contextlib.suppress(RuntimeError):
            self.runtime.watch_loop()
        if isinstance(owner, Server):
            return self._counter(Side.SERVER, None)
        target = target_of(owner)
        return self._counter(Side.CLIENT, target if len(self._counters) < MAX_TARGETS else None)

    def measure(self) -> Iterator[Measurement]:
        """Yield one `Measurement` per metric name."""
        found: dict[str, Measurement] = {}
        for counter in list(self._counters.values()):
            for measurement in counter.measure():
                known = found.get(measurement.name)
                points = (*known.points, *measurement.points) if known is not None else measurement.points
                found[measurement.name] = dataclasses.replace(measurement, points=points)
        yield from found.values()
        yield from self.owners.measure()
        yield from self.runtime.measure()

    def _counter(self, side: Side, target: Mapping[str, str | int] | None) -> CallMetrics:
        key = (side, *(target or {}).values())
        if key not in self._counters:
            if side is Side.SERVER:
                self._counters[key] = ServerMetrics(self.runtime.watch_loop)
            else:
                self._counters[key] = self.client_metrics(target, self.runtime.watch_loop)
            self._counters[key].buckets_s = self._buckets_s or DURATIONS_S
        return self._counters[key]


class _Idle(Observer):
    """A no-op observer, used to avoid counting the calls of a server or client twice."""

    sides = ()
