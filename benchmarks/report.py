"""The tables of a run: each figure with its ratio to the baseline and to rpcfw.

python -m benchmarks.report FILE.json [--markdown]
"""

import argparse
from collections.abc import Iterable, Sequence
from pathlib import Path
from statistics import median

from benchmarks.acceptance import Criterion, criteria
from benchmarks.catalog import Kind
from benchmarks.plan import Stage
from benchmarks.results import (
    AWAITED,
    PRODUCTION,
    RPCFW,
    Cell,
    Failure,
    Metric,
    Results,
    Round,
    Series,
    load,
    median_of,
    metric,
    spread,
)
from benchmarks.subject import Workload
from benchmarks.tables import Table, number, rate, ratio_range, times

_NOTES = {
    Workload.GET_ORDER: "The client sends a number, and receives an order with five items in the library's own types.",
    Workload.ECHO: "The server echoes 16 bytes.",
    Workload.DOWNLOAD: "Each call returns 1 MiB. One call is in flight.",
    Workload.UPLOAD: "Each call sends 1 MiB and returns its length. One call is in flight.",
    Workload.LARGE_ECHO: "The server echoes 1 MiB. One call is in flight, and the rate counts one direction.",
    Workload.SERVER_STREAM: "The server streams 20,000 items, each with two integers, a float and a short string.",
    Workload.CLIENT_STREAM: "The client streams 20,000 items, each with two integers, a float and a short string.",
    Workload.ORDER_STREAM: "The server streams 2,000 orders.",
    Workload.MANY_CLIENTS: "Each of 16 connections has one call in flight.",
    Workload.ONEWAY: "The calls have no reply. Only calls that reach the server are counted.",
    Workload.WORKERS: "The client and the workers share all cores. The table of subjects describes the load.",
    Workload.IDLE: "The table shows the server's additional memory for each connection that has made one call.",
    Workload.COLD_START: "Each round times five imports. The server's memory is measured after 1,000 calls.",
    Workload.OVERLOAD: (
        "The client starts calls at three times the server's peak rate, without waiting for replies. The figures "
        "include the beginning of the overload. Latency is measured from each call's scheduled start."
    ),
}
_LEGEND = """\
- A subject is a library in one configuration. A subject marked "no framework" uses sockets directly.
- Figures are medians of the rounds.
- Each round gives one ratio, and a table shows their median. It can differ from the quotient of two medians, because
  the machine's speed varies between rounds. A range shows the lowest and the highest ratio, unless they read the same.
- p50 is the median latency, and p99 is its 99th percentile. CPU time is per call or stream item.
- "vs. baseline" divides the subject's figure by that of the baseline, which is named below the table. For `get order`
  and `echo` with one call in flight, that figure is the median latency. Otherwise, it is the rate or the memory.
- "rpcfw's advantage" compares the same figure. It is above 1 if rpcfw with its defaults is better than the subject.
  rpcfw's own configurations do not have it.
- "spread" is the difference between the highest and the lowest ratio of the rounds, relative to their median."""


def tables(results: Results, *, judged: bool = True) -> list[Table]:
    """All tables, in the order of the run."""
    found = []
    loads = [depth for workload, depth in results.stages() if workload is Workload.OFFERED_LOAD]
    for workload, depth in results.stages():
        if workload is Workload.COLD_START:
            found.append(_cold(results))
        elif workload is Workload.OVERLOAD:
            found.append(_overload(results))
        elif workload is Workload.OFFERED_LOAD:
            if depth == loads[0]:
                found.append(_offered(results, loads))
        else:
            found.append(_stage(results, workload, depth))
    for name, table in series_tables(results.series, judged=judged).items():
        found += [table] if name == PRODUCTION else _times_and_ratios(table)
    return found


def _times_and_ratios(table: Table) -> list[Table]:
    """Split a table of CPU times in two, because a median ratio is not the quotient of the times in its row."""
    ratio = table.header.index("Range") - 1
    cpu_times = Table(table.title, table.header[:ratio], [row[:ratio] for row in table.rows], table.note)
    header, *rows = ([row[0], *row[ratio:]] for row in (table.header, *table.rows))
    return [cpu_times, Table(f"{table.title}, ratios", header, rows)]


def series_tables(series: Sequence[Series], *, judged: bool = True) -> dict[str, Table]:
    """Return the tables of the production call and of CPU times, by name. `judged` adds the targets."""
    found = {}
    for name in dict.fromkeys(each.table for each in series):
        rows = [each for each in series if each.table == name]
        found[name] = _production(rows[0]) if name == PRODUCTION else _cpu_times(name, rows, judged)
    return found


def _cpu_times(name: str, series: Sequence[Series], judged: bool) -> Table:
    subjects = list(dict.fromkeys(subject for each in series for subject in each.rounds))
    rows = []
    for each in series:
        row = [each.title]
        for subject in subjects:
            absent = "not measured" if subject in each.rounds else ""
            row.append(_microseconds(found) if (found := each.cpu_us(subject)) else absent)
        row += _ratio(each.ratios)
        if judged:
            met = {True: "met", False: "missed", None: "not checked"}[each.met]
            row.append("" if each.at_most is None else f"{each.at_most:g}x, {met}")
        rows.append(row)
    other = subjects[1] if len(subjects) == 2 else "the fastest other"
    header = ["Measurement", *subjects, f"rpcfw relative to {other}", "Range"]
    if judged:
        header.append("Target, at most")
    return Table(f"CPU time per call: {name}", header, rows, f"Rounds: {len(series[0].rounds[RPCFW])}.")


def comparison(ours: Sequence[float | None], theirs: Sequence[float | None]) -> list[str]:
    """Return the cells for the ratio of two subjects' figures, and for its range. A failed round is None."""
    return _ratio([mine / its for mine, its in zip(ours, theirs, strict=False) if mine and its])


def _production(series: Series) -> Table:
    rows = [
        [
            subject,
            rate(median(series.rates(subject))),
            _microseconds([each.client_cpu_us for each in rounds]),
            _microseconds([each.server_cpu_us for each in rounds]),
            *comparison([] if subject.startswith(RPCFW) else series.rates(RPCFW), series.rates(subject)),
        ]
        for subject, rounds in series.rounds.items()
        if rounds
    ]
    header = ["Library", "Calls per second", "Client CPU", "Server CPU", "rpcfw is faster by", "Range"]
    return Table(series.title, header, rows, f"Rounds: {len(series.rounds[RPCFW])}.")


def _microseconds(values: Sequence[float]) -> str:
    return f"{number(median(values))} µs"


def _ratio(ratios: Sequence[float]) -> list[str]:
    """Return the cells for the median and the range."""
    return [times(median(ratios)), ratio_range(ratios)] if ratios else ["", ""]


def _stage(results: Results, workload: Workload, depth: int) -> Table:
    judge = metric(workload, depth)
    cells = sorted(results.cells_of(workload, depth), key=judge.median, reverse=judge.higher_is_better)
    reference = next((found for cell in cells if (found := results.reference(cell)) is not None), None)
    timed = any(median_of(cell, _p50) for cell in cells)
    metered = any(median_of(cell, _server_cpu) for cell in cells)
    header = [
        "subject",
        *(["p50 µs", "p99 µs"] if timed else []),
        _heading(judge),
        "vs. baseline",
        "rpcfw's advantage",
        "spread",
    ]
    header += ["server CPU µs", "client CPU µs"] if metered else []
    ours = results.cell(workload, depth, RPCFW)
    rows = []
    for cell in cells:
        ratios = results.ratios(cell, reference)
        row = [_subject(results, cell)]
        if timed:
            row += [number(median_of(cell, pick)) for pick in (_p50, _p99)]
        row.append(_shown(judge, cell))
        row.append(times(results.ratio(cell, reference)))
        row.append(_better(results, judge, ours, cell))
        row.append(
            f"{spread(ratios or _values(judge, cell)):.0%}" if sum(map(bool, cell.rounds)) > 1 else "-"
        )
        if metered:
            row += [number(median_of(cell, pick) or None) for pick in (_server_cpu, _client_cpu)]
        rows.append(row)
    note = _note(results, cells[0])
    if reference is not None:
        note += f' The baseline is "{reference.subject}".'
    return Table(Stage(workload, depth, 0.0).title, header, rows, note)


def _note(results: Results, cell: Cell) -> str:
    """Return the description of a cell's workload, with its number of rounds if that differs from the run's."""
    note = _NOTES[cell.workload]
    if len(cell.rounds) != results.settings["rounds"]:
        note += f" Rounds: {len(cell.rounds)}."
    return note


def _heading(judge: Metric) -> str:
    return "calls/s" if judge.unit == "us" else judge.unit


def _shown(judge: Metric, cell: Cell) -> str:
    """Return the main figure. If that is a latency, which has a column already, return the calls per second."""
    if judge.unit == "us":
        return rate(median_of(cell, _per_s))
    return judge.text(cell)


def _values(judge: Metric, cell: Cell) -> list[float]:
    return [judge.value(found) for found in cell.rounds if found is not None]


def _better(results: Results, judge: Metric, ours: Cell | None, cell: Cell) -> str:
    """Return the factor by which rpcfw is better, unless the subject is a configuration of rpcfw."""
    if ours is None or results.subjects[cell.subject].kind is Kind.OURS:
        return "-"
    return times(results.ratio(ours, cell) if judge.higher_is_better else results.ratio(cell, ours))


def _cold(results: Results) -> Table:
    figures = ("import_ms", "first_reply_ms", "server_mib")
    header = [
        "subject",
        "import ms",
        "first reply ms",
        "server MiB",
        "first reply vs. raw uvloop",
        "memory vs. raw uvloop",
    ]
    cells = results.cells_of(Workload.COLD_START, 1)
    rows = []
    for cell in cells:
        reference = results.reference(cell)
        found = [_figure(cell, name) for name in figures]
        row = [_subject(results, cell), *(number(value) for value in found)]
        row.append(times(results.ratio(cell, reference)))
        row.append(comparison(_server_mib(cell), _server_mib(reference))[0] or "-")
        rows.append(row)
    return Table("cold start", header, rows, _note(results, cells[0]))


def _server_mib(cell: Cell | None) -> list[float | None]:
    """Return the server's memory in each round."""
    if cell is None:
        return []
    return [found.figures.get("server_mib") if found else None for found in cell.rounds]


def _overload(results: Results) -> Table:
    header = [
        "subject",
        "peak calls/s",
        "offered calls/s",
        "successful calls/s",
        "successful vs. peak",
        "p50 ms",
        "p99 ms",
        "rejection p50 ms",
        "rejection p99 ms",
    ]
    rows = []
    for cell in results.cells_of(Workload.OVERLOAD, 1):
        row = [_subject(results, cell)]
        row += [rate(_figure(cell, name)) for name in ("peak_per_s", "offered_per_s", "goodput_per_s")]
        row.append(times(metric(Workload.OVERLOAD, 1).median(cell)))
        row += [number((median_of(cell, pick) or 0.0) / 1e3) for pick in (_p50, _p99)]
        row += [number(_figure(cell, name)) for name in ("refused_p50_ms", "refused_p99_ms")]
        rows.append(row)
    return Table("overload, three times the peak", header, rows, _NOTES[Workload.OVERLOAD])


def _offered(results: Results, loads: Iterable[int]) -> Table:
    subjects = [RPCFW, AWAITED]
    header = ["load"]
    for name in subjects:
        header += [f"{name}: calls/s", "p50 µs", "p99 µs", "p99.9 µs"]
    rows = []
    for load_percent in loads:
        row = [f"{load_percent} %"]
        for name in subjects:
            cell = results.cell(Workload.OFFERED_LOAD, load_percent, name)
            if cell is None:
                row += ["-"] * 4
            else:
                row.append(rate(median_of(cell, _per_s)))
                row += [number(median_of(cell, pick)) for pick in (_p50, _p99, _p999)]
        rows.append(row)
    note = (
        "The client starts calls at a fixed rate, without waiting for replies. The load is a share of the subject's "
        "rate with 64 calls in flight. Latency is measured from each call's scheduled start, so a stall counts for "
        "every call that it delays. The client creates a task for each call, so it is saturated below 100%. Its "
        "garbage collection threshold is 10,000 objects."
    )
    return Table("latency by offered load", header, rows, note)


def _p50(found: Round) -> float | None:
    return found.p50


def _p99(found: Round) -> float | None:
    return found.p99


def _p999(found: Round) -> float | None:
    return found.p999


def _server_cpu(found: Round) -> float | None:
    return found.server_cpu_us


def _client_cpu(found: Round) -> float | None:
    return found.client_cpu_us


def _per_s(found: Round) -> float | None:
    return found.per_s


def acceptance(found: Sequence[Criterion]) -> Table:
    """The table of the performance goals."""
    rows = []
    for criterion in found:
        bound = "at most" if criterion.at_most else "at least"
        met = {None: "not measured", True: "met", False: "NOT MET"}[criterion.met]
        asked = f"{bound} {criterion.asked:g}{_unit(criterion)}"
        rows.append([criterion.what, asked, measured(criterion), met])
    return Table("acceptance", ["criterion", "target", "measured", "result"], rows)


def measured(criterion: Criterion) -> str:
    """The measured value, with enough digits to show whether it meets the target."""
    if criterion.measured is None:
        return "-"
    usual = number(criterion.measured)
    told = usual if criterion.met or usual != number(criterion.asked) else f"{criterion.measured:.4g}"
    return f"{told}{_unit(criterion)}"


def _unit(criterion: Criterion) -> str:
    return criterion.unit if criterion.unit in ("", "x") else f" {criterion.unit}"


def verdict(found: Sequence[Criterion], *, quick: bool) -> str:
    """A summary: how many goals were met, and which were not."""
    judged = [criterion for criterion in found if criterion.met is not None]
    missed = [criterion.what for criterion in judged if not criterion.met]
    text = f"acceptance: {len(judged) - len(missed)} of {len(judged)} met"
    text += f"; not met: {'; '.join(missed)}" if missed else ""
    return (
        f"{text}\na quick run is only an estimate, because it has one round of short samples"
        if quick
        else text
    )


def _subjects(results: Results) -> Table:
    """The configuration of each subject."""
    rows = []
    for name, info in results.subjects.items():
        versions = ", ".join(f"{package} {version}" for package, version in info.versions.items())
        rows.append([name, info.setting, versions])
    return Table("subjects", ["subject", "configuration", "versions"], rows, numbers=False)


def failures(found: Sequence[Failure]) -> Table:
    """Subjects that could not be measured."""
    rows = [[failure.subject, failure.what, failure.reason] for failure in found]
    return Table("not measured", ["subject", "measurement", "reason"], rows, numbers=False)


def heading(results: Results) -> str:
    """The machine and the settings, as a paragraph."""
    machine, settings = results.machine, results.settings
    versions = ", ".join(f"{package} {version}" for package, version in results.versions.items())
    return (
        f"Measured at {results.date} on {machine['cpu']}, {machine['cores']} cores, {machine['kernel']}, "
        f"{machine['python']}. Versions: {versions}. Rounds: {settings['rounds']}, unless a table says otherwise. "
        "The server and the client are separate processes, pinned to one core each."
    )


def whole(results: Results, *, markdown: bool = False, judged: bool = True) -> str:
    """The whole report, or without the goals."""
    parts = [
        *tables(results, judged=judged),
        *([acceptance(criteria(results))] if judged else []),
        _subjects(results),
    ]
    if results.failures:
        parts.append(failures(results.failures))
    rendered = [part.markdown() if markdown else part.text() for part in parts]
    return "\n\n".join([heading(results), _LEGEND, *rendered])


def _subject(results: Results, cell: Cell) -> str:
    kind = results.subjects[cell.subject].kind
    return f"{cell.subject} (no framework)" if kind is Kind.LIMIT else cell.subject


def _figure(cell: Cell, name: str) -> float | None:
    return median_of(cell, lambda found: found.figures.get(name))


def main() -> None:
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.report", description="The tables of a results file."
    )
    parser.add_argument("file", type=Path, help="what `python -m benchmarks --json` wrote")
    parser.add_argument("--markdown", action="store_true", help="for a page of the documentation")
    arguments = parser.parse_args()
    print(whole(load(arguments.file), markdown=arguments.markdown))


if __name__ == "__main__":
    main()
