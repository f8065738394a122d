"""Counts calls by method and outcome. Recording a call only increments a few counters.

`Measurement` objects are only created when the metrics are read. Names, units and labels follow the OpenTelemetry RPC
conventions. Additional metrics have the prefix `rpcfw`.
"""

import threading
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from typing import Any

from rpcfw._core.interface import CallKind, MethodSpec
from rpcfw._core.observers.observer import CallCounter, ObservedCall, Observer, RefusedRequest, Side
from rpcfw.errors import Code, RpcError
from rpcfw.telemetry.measurement import DURATIONS_S, Distribution, Measurement, MetricKind, Point
from rpcfw.telemetry.outcomes import OK, OTHER, SYSTEM, declared_name, error_type
from rpcfw.telemetry.targets import service_of

MAX_METHODS = 10_000
"""Safety limit on the number of methods tracked. Additional methods are counted as `OTHER`."""

_TRAFFIC = (
    ("request", "By", "Total size of serialized arguments, including stream items."),
    ("reply", "By", "Total size of serialized results, including stream items."),
    ("items_sent", "", "Stream items sent."),
    ("items_received", "", "Stream items received."),
)
"""The name, unit and description of each value that `MethodCounts.traffic` returns, in the same order."""


class MethodCounts(CallCounter):
    """The call counters of one method.

    Attributes:
        successes: The durations of successful calls, except those counted by `CallCounter.quick`.
        failures: The durations of failed calls, by code and declared error.
        refused: The number of requests rejected before reaching a handler, by code.
        streaming: The streams in progress, whose items `traffic` includes. None unless the method is a stream.
    """

    __slots__ = (
        "_totals_lock",
        "failures",
        "items_received",
        "items_sent",
        "method",
        "refused",
        "streaming",
        "successes",
    )

    def __init__(self, buckets_s: Sequence[float]) -> None:
        super().__init__()
        # A successful call within this limit only increments `quick`. `all_successes` adds these to the first bucket.
        self.quick_limit_s = buckets_s[0]
        self.method: MethodSpec | None = None
        self.successes = Distribution(buckets_s)
        self.failures: dict[tuple[Code, str], Distribution] = {}
        self.refused: dict[Code, int] = {}
        self.items_sent = self.items_received = 0
        self.streaming: set[ObservedCall] | None = None
        self._totals_lock = threading.Lock()

    def end_stream(self, seen: ObservedCall) -> None:
        """Add the counts of a finished streaming call to the method's totals."""
        assert self.streaming is not None
        with self._totals_lock:  # readers in other threads must never see a counter decrease
            self.request_bytes += seen.request_bytes
            self.reply_bytes += seen.reply_bytes
            self.items_sent += seen.items_sent
            self.items_received += seen.items_received
            self.streaming.discard(seen)

    def outcome(self, code: Code, declared: str = "") -> Distribution:
        """Return the duration histogram for failed calls with the given code and declared error."""
        known = self.failures.get((code, declared))
        if known is None:
            # `setdefault` keeps the histogram that another thread may have added since the lookup.
            known = self.failures.setdefault((code, declared), Distribution(self.successes.bounds))
        return known

    def refuse(self, code: Code) -> None:
        """Count a request that was rejected before reaching a handler."""
        self.refused[code] = self.refused.get(code, 0) + 1

    def succeeded(self, took_s: float) -> None:
        """Record a successful unary call."""
        self.successes.add(took_s)

    def all_successes(self) -> Distribution:
        """Return the duration histogram for all successful calls."""
        found = Distribution(self.successes.bounds)
        found.buckets = [self.successes.buckets[0] + self.quick, *self.successes.buckets[1:]]
        found.total = self.successes.total + self.quick_s
        return found

    def failed(self, took_s: float, code: Code, error: BaseException, *, refused: bool) -> None:
        """Record a failed call."""
        self.outcome(code, declared_name(self.method, error)).add(took_s)
        if refused:
            self.refuse(code)

    @property
    def in_progress(self) -> int:
        """The number of calls in progress."""
        ended = sum(outcome.count for outcome in list(self.failures.values()))
        # Calls can begin and end while another thread reads these counters, so the difference can be negative.
        return max(0, self.begun - self.quick - self.successes.count - ended)

    def traffic(self) -> tuple[int, int, int, int]:
        """Return a tuple `(request_bytes, reply_bytes, items_sent, items_received)`.

        The totals include streams that are still in progress.
        """
        with self._totals_lock:
            # `self` has the totals of finished calls, under the same attribute names as a stream in progress.
            seen = (self, *(self.streaming or ()))
            return (
                sum(each.request_bytes for each in seen),
                sum(each.reply_bytes for each in seen),
                sum(each.items_sent for each in seen),
                sum(each.items_received for each in seen),
            )


class CallMetrics(Observer):
    """An observer that collects call metrics, either for a server or for the clients of a particular server.

    Args:
        side: Whether to observe a server or clients.
        target: The server's address and port attributes. Use `None` for clients with several servers, whose calls are
            labelled with the service name.
        on_first: Called on the first call to each method. `MetricStore` uses it to find the running event loop.
    """

    # `statistics.py` substitutes a subclass that also records the causes of errors.
    _counts_type = MethodCounts

    def __init__(
        self,
        side: Side,
        target: Mapping[str, str | int] | None = None,
        on_first: Callable[[], None] = lambda: None,
    ) -> None:
        self.sides: Collection[Side] = (side,)
        self.side = side
        self.target = target
        self._on_first = on_first
        self.buckets_s: Sequence[float] = DURATIONS_S
        self.methods: dict[str, MethodCounts] = {}

    def counter(self, method: MethodSpec) -> CallCounter | None:
        """Return the counter for a unary method, or `None` for a streaming method."""
        counts = self._of(method.path, method)
        return counts if counts.streaming is None else None

    def begin(self, seen: ObservedCall) -> Any:
        """Record the start of a call."""
        counts = self._of(seen.call.method.path, seen.call.method)
        counts.begun += 1
        if counts.streaming is not None:
            counts.streaming.add(seen)
        return counts

    def end(self, seen: ObservedCall, token: Any) -> None:
        """Record the end of a call."""
        counts: MethodCounts = token
        took_s = seen.ended_at - seen.began_at
        if seen.code is not None:
            # `failed` requires an exception, so create one if the call ended with only a code.
            error = seen.error or RpcError(seen.code, "")
            counts.failed(took_s, seen.code, error, refused=seen.refused)
        else:
            counts.successes.add(took_s)
        if counts.streaming is None:
            counts.request_bytes += seen.request_bytes
            counts.reply_bytes += seen.reply_bytes
        else:
            counts.end_stream(seen)

    def refuse(self, refused: RefusedRequest) -> None:
        """Count a request that the server rejected before dispatching it."""
        counts = self._of(refused.path if refused.known else OTHER)
        # Count the request as begun and as failed, because `in_progress` is the difference.
        counts.begun += 1
        counts.outcome(refused.code).add(0.0)
        counts.refuse(refused.code)

    def _of(self, path: str, method: MethodSpec | None = None) -> MethodCounts:
        counts = self.methods.get(path)
        if counts is None:
            self._on_first()
            if len(self.methods) >= MAX_METHODS:
                path = OTHER
                method = None
            counts = self.methods.setdefault(path, self._counts_type(self.buckets_s))
        if counts.method is None and method is not None:  # a rejected request has only the path
            counts.method = method
            if method.kind is not CallKind.UNARY:
                counts.streaming = set()
        return counts

    def measure(self) -> Iterator[Measurement]:
        """Yield the current call counts, durations and traffic as `Measurement` objects. This method is thread-safe."""
        side = self.side.value
        methods = [(self._labels_of(path), counts) for path, counts in list(self.methods.items())]
        label_names = ["rpc.system.name", "rpc.method"]
        if self.side is Side.CLIENT:
            label_names += ["server.address", "server.port"]
        yield Measurement(
            f"rpc.{side}.call.duration",
            MetricKind.HISTOGRAM,
            "s",
            f"Duration of {'incoming' if self.side is Side.SERVER else 'outgoing'} calls.",
            (*label_names, "rpc.status_code", "error.type"),
            [point for labels, counts in methods for point in self._durations(labels, counts)],
        )
        yield Measurement(
            f"rpcfw.{side}.calls_in_progress",
            MetricKind.GAUGE,
            "",
            "Calls in progress.",
            label_names,
            [Point(labels, counts.in_progress) for labels, counts in methods],
        )
        traffic = [(labels, counts.streaming is not None, counts.traffic()) for labels, counts in methods]
        for index, (name, unit, description) in enumerate(_TRAFFIC):
            # Bytes are only counted on servers, to keep clients fast. Items only exist for streaming methods.
            is_size = unit == "By"
            if is_size and self.side is Side.CLIENT:
                continue
            points = [
                Point(labels, totals[index]) for labels, is_stream, totals in traffic if is_stream or is_size
            ]
            yield Measurement(
                f"rpcfw.{side}.{name}", MetricKind.COUNTER, unit, description, label_names, points
            )
        yield Measurement(
            f"rpcfw.{side}.refused_calls",
            MetricKind.COUNTER,
            "",
            "Calls rejected before reaching a handler due to invalid arguments, limits, unknown methods or middleware.",
            (*label_names, "rpc.status_code"),
            [
                Point({**labels, "rpc.status_code": code.name}, number)
                for labels, counts in methods
                for code, number in list(counts.refused.items())
            ],
        )
        yield Measurement(
            f"rpcfw.{side}.declared_errors",
            MetricKind.COUNTER,
            "",
            "Calls that failed with an exception declared by the method.",
            (*label_names, "error.type"),
            [
                Point({**labels, "error.type": declared}, outcome.count)
                for labels, counts in methods
                for (_, declared), outcome in list(counts.failures.items())
                if declared
            ],
        )

    def _labels_of(self, path: str) -> Mapping[str, str | int]:
        labels: dict[str, str | int] = {"rpc.system.name": SYSTEM, "rpc.method": path}
        if self.side is Side.CLIENT:
            labels.update(self.target or service_of(path))
        return labels

    def _durations(self, labels: Mapping[str, str | int], counts: MethodCounts) -> Iterator[Point]:
        successes = counts.all_successes()
        if successes.count:
            yield Point({**labels, "rpc.status_code": OK}, successes)
        # A server does not label declared errors by type. Merge their histograms, or it would export duplicate series.
        merged: dict[tuple[Code, str], Distribution] = {}
        for (code, declared), outcome in list(counts.failures.items()):
            key = (code, error_type(code, self.side, declared))
            merged.setdefault(key, Distribution(outcome.bounds)).merge(outcome)
        for (code, problem), outcome in merged.items():
            attributes = {**labels, "rpc.status_code": code.name}
            if problem:
                attributes["error.type"] = problem
            yield Point(attributes, outcome)
