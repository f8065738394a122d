"""Compare the same call over TCP, a Unix socket, TLS, HTTP and gRPC, and a one-way call over TCP and UDP.

    python -m benchmarks.transports [--only tcp,oneway-udp] [--json [FILE]] [--publish]

The rows take turns, and ratios are computed within a round. The exit status is 2 if a row fails.
"""

import argparse
import contextlib
import dataclasses
import json
import math
import signal
import sys
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

from benchmarks import machine
from benchmarks.catalog import Entry, Kind
from benchmarks.page import MANUAL, README, body, with_section
from benchmarks.plan import PUBLISHED_ROUNDS
from benchmarks.processes import ROOT, RunningSubject, SubjectFailed
from benchmarks.progress import Bar
from benchmarks.results import Round
from benchmarks.subject import WARM_UP, Task, Workload
from benchmarks.transports import picture, report
from benchmarks.transports.pacing import IN_FLIGHT
from benchmarks.transports.report import Row
from benchmarks.transports.subjects import SUBJECTS, Case

PICTURE = ROOT / "build/transports.svg"

_WARM_UP_S = 0.05
_START_S = 1.0
"""The estimated time to start a row's processes, for the progress bar."""
_STANDARD_OUTPUT = Path("-")


def measure(names: Sequence[str], rounds: int, seconds: float) -> dict[str, Row]:
    """Measure the named rows in each round, in alternating order. Raises SubjectFailed."""
    turns = _turns(names, rounds)
    found: dict[str, dict[Case, list[Round]]] = {name: {} for name in names}
    turn_s = seconds + _WARM_UP_S
    with Bar() as bar, contextlib.ExitStack() as stack:
        bar.plan(len(names) * _START_S + len(turns) * turn_s)
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        running = {}
        for name in names:
            bar.show(f"starting {SUBJECTS[name].name}")
            entry = Entry(f"transports.subjects:{name}", Kind.OURS, name, {WARM_UP: str(_WARM_UP_S)})
            running[name] = stack.enter_context(RunningSubject(entry, folder))
            with _failing_as(name):
                running[name].described()
            bar.advance(_START_S)
        for name, case in turns:
            samples = found[name].setdefault(case, [])
            figure = "latency" if case is Case.LATENCY else "rate"
            bar.show(f"{figure}, round {len(samples) + 1} of {rounds}: {SUBJECTS[name].name}")
            with _failing_as(name):
                samples.append(_sample(running[name], case, seconds))
            bar.advance(turn_s)
    return {name: report.summarize(SUBJECTS[name].name, found[name]) for name in names}


def _turns(names: Sequence[str], rounds: int) -> list[tuple[str, Case]]:
    """Return the row and the case of each sample, in the order in which they are taken."""
    cases = [(name, case) for name in names for case in SUBJECTS[name].cases]
    latencies = [(name, case) for name, case in cases if case is Case.LATENCY]
    rates = [(name, case) for name, case in cases if case is not Case.LATENCY]
    turns: list[tuple[str, Case]] = []
    # Latency comes first, because a server suspends busy polling for a while after many concurrent calls.
    for phase in (latencies, rates):
        for _ in range(rounds):
            turns += phase
            phase.reverse()
    return turns


@contextlib.contextmanager
def _failing_as(name: str) -> Iterator[None]:
    try:
        yield
    except SubjectFailed as error:
        raise SubjectFailed(f"{name}: {error}") from error


def _sample(subject: RunningSubject, case: Case, seconds: float) -> Round:
    in_flight = 1 if case is Case.LATENCY else IN_FLIGHT
    sample = subject.measure(Task(Workload.GET_ORDER, in_flight, seconds, case=case))
    if not sample.count:
        raise SubjectFailed("no call was completed; increase --seconds")
    return dataclasses.replace(Round.of(sample), latencies_us=[])


def _parse(arguments: Sequence[str] | None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.transports", description=(__doc__ or "").partition("\n")[0]
    )
    choices = ", ".join(SUBJECTS)
    parser.add_argument("--only", metavar="ROW,...", default=",".join(SUBJECTS), help=f"any of {choices}")
    parser.add_argument(
        "--rounds", type=int, default=PUBLISHED_ROUNDS, help="the number of rounds (default: %(default)s)"
    )
    parser.add_argument(
        "--seconds", type=float, default=0.2, help="the duration of each sample (default: %(default)s)"
    )
    parser.add_argument(
        "--json",
        type=Path,
        nargs="?",
        const=_STANDARD_OUTPUT,
        metavar="FILE",
        help="write the results as JSON to FILE, or print them instead of the table",
    )
    parser.add_argument(
        "--publish", action="store_true", help="rewrite the tables of the manual and the README"
    )
    chosen = parser.parse_args(arguments)
    selected = {name.strip() for name in chosen.only.split(",")}
    if unknown := selected - SUBJECTS.keys():
        parser.error(f"unknown row {min(unknown)!r}; choose from {choices}")
    if chosen.rounds < 1 or not 0 < chosen.seconds < math.inf:
        parser.error("--rounds and --seconds must be positive")
    if chosen.publish and selected != SUBJECTS.keys():
        parser.error("--publish requires every row; remove --only")
    if chosen.publish and chosen.rounds < PUBLISHED_ROUNDS:
        parser.error(f"--publish requires at least {PUBLISHED_ROUNDS} rounds")
    chosen.only = [name for name in SUBJECTS if name in selected]
    return chosen


def _to_json(rows: Mapping[str, Row]) -> str:
    document = {
        "machine": machine.described(),
        "versions": machine.versions(),
        "rows": {name: dataclasses.asdict(row) for name, row in rows.items()},
    }
    return json.dumps(document, indent=2)


def _write(path: Path, text: str) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text, encoding="utf-8")
    print(f"Wrote {path}", file=sys.stderr)


def _report(by_name: Mapping[str, Row], chosen: argparse.Namespace) -> None:
    rows = list(by_name.values())
    if chosen.json == _STANDARD_OUTPUT:
        print(_to_json(by_name), flush=True)
    else:
        print(f"{report.table(rows).text()}\n\n{report.notes(rows)}", flush=True)
        if chosen.json:
            _write(chosen.json, _to_json(by_name))
    _write(PICTURE, picture.draw(rows))
    if chosen.publish:
        _publish(MANUAL, body(report.table(rows)), report.level_rates(rows), report.caption(rows))
        _publish(README, body(report.short_table(rows)))


def _publish(page: Path, *paragraphs: str) -> None:
    old = page.read_text(encoding="utf-8")
    _write(page, with_section(old, "transports: table", "\n\n".join(paragraphs)))


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the command line and return the exit status."""
    chosen = _parse(arguments)
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # paused servers cannot end themselves
    try:
        _report(measure(chosen.only, chosen.rounds, chosen.seconds), chosen)
    except (SubjectFailed, OSError) as error:
        print(f"error: {error}", file=sys.stderr)
        return 2
    except KeyboardInterrupt:
        return 130
    return 0


if __name__ == "__main__":
    sys.exit(main())
