"""The performance goals, each with its target and the measured ratio within one run."""

import dataclasses
from collections.abc import Callable, Iterable
from statistics import median

from benchmarks.results import AWAITED, RPCFW, Cell, Results, Round, median_of, metric
from benchmarks.subject import Workload

_GRPC = "grpc.aio"
_BLOCKING = "blocking sockets"
_BATCHED = "raw uvloop, batched"
_COUNTED = "raw uvloop, batched, only counted"
_SERVE = "rpcfw, rpcfw.serve"
_WAITING = "rpcfw, handlers that wait"
_BUILT = "rpcfw, built"
_BUILT_MODELS = "rpcfw, pydantic, built"


@dataclasses.dataclass(frozen=True, slots=True)
class Criterion:
    """One goal. `measured` is None if this run did not measure it. The unit ``x`` means a ratio."""

    id: str
    what: str
    asked: float
    measured: float | None
    unit: str = "x"
    at_most: bool = False

    @property
    def met(self) -> bool | None:
        """Whether the goal is met; None if it was not measured."""
        if self.measured is None:
            return None
        return self.measured <= self.asked if self.at_most else self.measured >= self.asked


def criteria(results: Results) -> list[Criterion]:
    """All goals."""
    return [
        *_calls(results),
        *_payloads(results),
        *_streams(results),
        *_features(results),
        *_process(results),
        *_overload(results),
        *_cpu_times(results),
    ]


def _cpu_times(results: Results) -> Iterable[Criterion]:
    for each in results.series:
        if each.at_most is not None:
            what = f"{each.table}: {each.title}, CPU time of the fastest other ({each.fastest})"
            ratio = None if each.met is None else median(each.ratios)
            yield Criterion("CPU time", what, each.at_most, ratio, at_most=True)


def _calls(results: Results) -> Iterable[Criterion]:
    def at(depth: int, subject: str) -> Cell | None:
        return results.cell(Workload.GET_ORDER, depth, subject)

    ours, raw = at(64, RPCFW), at(64, AWAITED)
    fastest, name = _best(results, Workload.GET_ORDER, 64)
    for what, asked, ratio in (
        ("64 in flight, of raw uvloop batched", 0.85, results.ratio(ours, at(64, _BATCHED))),
        ("handlers that wait, of raw uvloop awaited", 1.0, results.ratio(at(64, _WAITING), raw)),
        ("64 in flight, over grpc.aio", 40.0, results.ratio(ours, at(64, _GRPC))),
        (f"64 in flight, over the fastest peer{name}", 5.0, results.ratio(ours, fastest)),
    ):
        yield Criterion("throughput", what, asked, ratio)
    alone = at(1, RPCFW)
    quickest, name = _best(results, Workload.GET_ORDER, 1)
    for what, asked, ratio in (
        ("p50 of a lone call, of raw uvloop awaited", 1.2, results.ratio(alone, at(1, AWAITED))),
        (f"p50 of a lone call, of the quickest peer{name}", 1.0, results.ratio(alone, quickest)),
    ):
        yield Criterion("latency", what, asked, ratio, at_most=True)


def _payloads(results: Results) -> Iterable[Criterion]:
    for workload in (Workload.DOWNLOAD, Workload.UPLOAD):
        ours = results.cell(workload, 1, RPCFW)
        best, name = _best(results, workload, 1)
        limit = results.cell(workload, 1, _BLOCKING)
        yield Criterion(
            "payloads", f"1 MiB {workload}, of blocking sockets", 0.85, results.ratio(ours, limit)
        )
        yield Criterion(
            "payloads", f"1 MiB {workload}, over the best peer{name}", 1.5, results.ratio(ours, best)
        )
    ours, pyro = (results.cell(Workload.LARGE_ECHO, 1, name) for name in (RPCFW, "Pyro5"))
    yield Criterion("payloads", "1 MiB echo, over Pyro5", 1.5, results.ratio(ours, pyro))


def _streams(results: Results) -> Iterable[Criterion]:
    down = results.cell(Workload.SERVER_STREAM, 1, RPCFW)
    up = results.cell(Workload.CLIENT_STREAM, 1, RPCFW)
    limit, grpc = (results.cell(Workload.SERVER_STREAM, 1, name) for name in (_BATCHED, _GRPC))
    rate = None if down is None else metric(Workload.SERVER_STREAM, 1).median(down)
    yield Criterion("streams", "server stream, items per second", 1_000_000.0, rate, "")
    yield Criterion("streams", "server stream, of raw batched frames", 0.45, results.ratio(down, limit))
    counted = results.cell(Workload.SERVER_STREAM, 1, _COUNTED)
    yield Criterion(
        "streams", "server stream, of raw frames that are only counted", 0.45, results.ratio(down, counted)
    )
    yield Criterion("streams", "server stream, over grpc.aio", 25.0, results.ratio(down, grpc))
    ratio = results.ratio(up, down)
    yield Criterion("streams", "client stream, of the server stream", 0.5, ratio)


def _features(results: Results) -> Iterable[Criterion]:
    plain = results.cell(Workload.GET_ORDER, 64, RPCFW)
    for number, what, name, asked in (
        ("features", "all features on, of the plain call", "rpcfw, everything on", 0.65),
        ("TLS", "TLS, of TCP, 64 in flight", "rpcfw, TLS", 0.5),
    ):
        yield Criterion(number, what, asked, results.ratio(results.cell(Workload.GET_ORDER, 64, name), plain))
    models, built = (results.cell(Workload.GET_ORDER, 64, name) for name in (_BUILT_MODELS, _BUILT))
    ratio = results.ratio(models, built)
    yield Criterion("features", "pydantic models built in the handler, of dataclasses", 0.7, ratio)


def _process(results: Results) -> Iterable[Criterion]:
    idle = results.cell(Workload.IDLE, 10_000, RPCFW)
    memory = None if idle is None else metric(Workload.IDLE, 10_000).median(idle)
    yield Criterion("memory", "memory per idle connection, of 10,000", 12.0, memory, "KiB", at_most=True)
    cold = results.cell(Workload.COLD_START, 1, _SERVE)
    for what, asked, figure, unit in (
        ("time to import rpcfw", 150.0, "import_ms", "ms"),
        ("memory of a server process after 1,000 calls", 45.0, "server_mib", "MiB"),
    ):
        yield Criterion("start", what, asked, _figure(cell=cold, name=figure), unit, at_most=True)


def _overload(results: Results) -> Iterable[Criterion]:
    cell = results.cell(Workload.OVERLOAD, 1, "rpcfw, overloaded")
    goodput = None if cell is None else metric(Workload.OVERLOAD, 1).median(cell)
    yield Criterion("overload", "goodput at 3 times the peak load, of the peak", 0.8, goodput)
    yield Criterion(
        "overload",
        "p99 of accepted calls",
        50.0,
        _milliseconds(cell, lambda found: found.p99),
        "ms",
        at_most=True,
    )
    yield Criterion(
        "overload",
        "p99 of refusals, RESOURCE_EXHAUSTED",
        50.0,
        _figure(cell, "refused_p99_ms"),
        "ms",
        at_most=True,
    )
    yield Criterion(
        "overload", "calls that failed otherwise", 0.0, _figure(cell, "other_failures"), "", at_most=True
    )


def _best(results: Results, workload: Workload, depth: int) -> tuple[Cell | None, str]:
    """The fastest other framework, with its name in parentheses."""
    peers = results.peers(workload, depth)
    if not peers:
        return None, ""
    judge = metric(workload, depth)
    best = (max if judge.higher_is_better else min)(peers, key=judge.median)
    return best, f" ({best.subject})"


def _figure(cell: Cell | None, name: str) -> float | None:
    return None if cell is None else median_of(cell, lambda found: found.figures.get(name))


def _milliseconds(cell: Cell | None, value: Callable[[Round], float | None]) -> float | None:
    found = None if cell is None else median_of(cell, value)
    return None if found is None else found / 1e3
