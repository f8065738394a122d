"""Synthetic benchmark results for the tests of reports and comparisons."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from benchmarks.catalog import Kind
from benchmarks.distance.results import Row, Run
from benchmarks.results import AWAITED, RPCFW, Cell, Results, Round, Series, SubjectInfo
from benchmarks.subject import Workload

KINDS = {
    AWAITED: Kind.LIMIT,
    "raw uvloop, batched": Kind.LIMIT,
    "blocking sockets": Kind.LIMIT,
    RPCFW: Kind.OURS,
    "rpcfw, handlers that wait": Kind.OURS,
    "rpcfw, built": Kind.OURS,
    "rpcfw, pydantic, built": Kind.OURS,
    "rpcfw, pydantic": Kind.OURS,
    "rpcfw, TLS": Kind.OURS,
    "rpcfw, overloaded": Kind.OURS,
    "grpc.aio": Kind.PEER,
    "FastAPI": Kind.PEER,
    "Pyro5": Kind.PEER,
    "nats-py": Kind.PEER,
}


def made_up(cells: Mapping[tuple[Workload, int, str], Sequence[float | None]]) -> Results:
    """Build results from these figures: microseconds for latency, otherwise calls per second."""
    results = Results(
        "2026-01-01T00:00:00+00:00",
        {"cpu": "abacus", "cores": 2, "memory_mib": 1, "kernel": "none", "python": "CPython 3.11"},
        {"rpcfw": "0 with the plain core"},
        {"rounds": 3, "quick": False, "only": [], "subjects": ""},
    )
    for name, kind in KINDS.items():
        results.subjects[name] = SubjectInfo(kind, name, "as it comes", {"abacus": "1"})
    for (workload, depth, subject), figures in cells.items():
        rounds = [None if figure is None else _round(depth, figure) for figure in figures]
        results.cells.append(Cell(workload, depth, subject, rounds))
    return results


def series(
    table: str, title: str, cpu_us: Mapping[str, Sequence[float]], at_most: float | None = None
) -> Series:
    """A comparison of subjects that are limited by these CPU times, which are the same on both sides."""
    rounds = {
        name: [Round(1, 1.0, 1e6 / each, client_cpu_us=each, server_cpu_us=each) for each in found]
        for name, found in cpu_us.items()
    }
    return Series(table, title, rounds, at_most=at_most)


def distant(*rows: Row) -> Run:
    """Build a run of the distance benchmark from these rows, or from one small call."""
    small_call = Row(100, "small call (ms)", {"native": [1250], "gRPC": [1], "grpcio": [1000]})
    machine = {"cpu": "abacus", "cores": 2, "python": "CPython 3.11"}
    return Run(machine, {"rpcfw": "0", "grpcio": "1"}, 200, list(rows or [small_call]))


def _round(depth: int, figure: float) -> Round:
    if depth == 1:
        return Round(100, 1.0, 100.0, p50=figure, p99=figure * 2, p999=figure * 3)
    return Round(int(figure), 1.0, figure)
