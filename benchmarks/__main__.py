"""The benchmark: measures rpcfw, other frameworks and the limits of the machine in one run, and compares them by
ratios.

    python -m benchmarks [--quick] [--only get_order,echo] [--subjects rpcfw,grpc.aio] [--json FILE] [--compare OLD]

`make bench` installs the Python packages and runs it. It takes about 25 minutes on two cores, and less with --quick.
"""

import argparse
import dataclasses
import datetime
import signal
import sys
from pathlib import Path
from typing import NoReturn

from benchmarks import compare, cpu_time, figures, machine, model_serving, page, report, short_scripts
from benchmarks.acceptance import criteria
from benchmarks.catalog import Kind, chosen, entries
from benchmarks.plan import PUBLISHED_ROUNDS, QUICK_ROUNDS, QUICK_WARM_UP_S, ROUNDS, stages
from benchmarks.processes import ROOT, SubjectFailed
from benchmarks.production import __main__ as production
from benchmarks.progress import Bar
from benchmarks.references import __main__ as references
from benchmarks.results import Failure, Results, load, save
from benchmarks.runner import Runner
from benchmarks.subject import WARM_UP, Workload

_QUICK_S = 0.3


def _arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks", description="rpcfw, its peers and the limits in one run, as ratios."
    )
    parser.add_argument("--quick", action="store_true", help="a rough result: short samples, one round")
    parser.add_argument("--only", metavar="WORKLOAD,...", default="", help=f"of {', '.join(Workload)}")
    parser.add_argument(
        "--subjects",
        metavar="NAME,...",
        default="",
        help="grpc.aio,TLS,...: names, or what follows the comma in them, or ours, peer; limits and rpcfw always run",
    )
    parser.add_argument(
        "--rounds",
        type=int,
        metavar="N",
        help=f"default: {PUBLISHED_ROUNDS} for the manual's tables, otherwise {ROUNDS}; with --quick {QUICK_ROUNDS}",
    )
    parser.add_argument("--scripts", action="store_true", help="measure only blocking calls and startup")
    parser.add_argument("--json", type=Path, metavar="FILE", help="where the results go")
    parser.add_argument(
        "--compare", type=Path, metavar="OLD.json", help="name what got slower; exit code 1 if any did"
    )
    parser.add_argument("--results", type=Path, metavar="NEW.json", help="measure nothing; compare this file")
    parser.add_argument(
        "--publish", action="store_true", help="write the tables and charts of the manual and the README"
    )
    parser.add_argument("--targets", action="store_true", help="also print the table of performance targets")
    parser.add_argument("--list", action="store_true", help="the subjects and workloads")
    arguments = parser.parse_args()
    if arguments.publish:
        _check_publishing(parser, arguments)
    arguments.only = _workloads(parser, arguments.only)
    try:
        names = [name.strip() for name in arguments.subjects.split(",")]
        arguments.chosen = chosen(entries(), [name for name in names if name])
    except ValueError as error:
        parser.error(f"--subjects: {error}")
    if arguments.scripts:
        subjects = (*page.BLOCKING_CLIENTS, *page.STARTED_SERVERS)
        arguments.chosen = [entry for entry in arguments.chosen if entry.name in subjects]
        arguments.only = arguments.only or frozenset({Workload.GET_ORDER, Workload.COLD_START})
    if arguments.rounds is not None and arguments.rounds < 1:
        parser.error(f"--rounds {arguments.rounds}: at least 1")
    if arguments.results and not arguments.compare:
        parser.error("--results NEW.json goes with --compare OLD.json")
    return arguments


def _check_publishing(parser: argparse.ArgumentParser, arguments: argparse.Namespace) -> None:
    if not arguments.json:
        parser.error("--publish requires --json FILE")
    if arguments.quick or arguments.only or arguments.subjects or arguments.scripts:
        parser.error("--publish requires a full run; remove --quick, --only, --subjects and --scripts")
    if arguments.rounds is not None and arguments.rounds < PUBLISHED_ROUNDS:
        parser.error(f"--publish requires at least {PUBLISHED_ROUNDS} rounds")


def _workloads(parser: argparse.ArgumentParser, text: str) -> frozenset[Workload]:
    try:
        return frozenset(Workload(name) for name in text.split(",") if name)
    except ValueError as error:
        parser.error(f"--only: {error}; there are {', '.join(Workload)}")


def _measure(arguments: argparse.Namespace) -> Results:
    plan = stages(quick=arguments.quick, only=arguments.only, rounds=arguments.rounds)
    if arguments.scripts:
        plan = [stage for stage in plan if stage.depth == 1]
    results = Results(
        datetime.datetime.now(datetime.UTC).isoformat(timespec="seconds"),
        machine.described(),
        machine.versions(),
        {
            "rounds": min((stage.rounds for stage in plan), default=0),
            "sample_s": {stage.title: stage.seconds for stage in plan},
            "quick": arguments.quick,
            "only": sorted(arguments.only),
            "subjects": arguments.subjects,
        },
    )
    with Bar() as bar:
        environment = {WARM_UP: str(QUICK_WARM_UP_S)} if arguments.quick else {}
        Runner(results, bar, environment).run(arguments.chosen, plan)
    return results


def _add_series(results: Results, arguments: argparse.Namespace) -> None:
    """Measure the production call and the CPU times, unless the run is limited to a selection."""
    if arguments.only or arguments.subjects:
        return
    quick = (QUICK_ROUNDS, _QUICK_S) if arguments.quick else None
    print("measuring the production call and the CPU time per call", file=sys.stderr)
    try:
        results.series.append(production.measure(*quick or (production.ROUNDS, production.SECONDS)))
    except SubjectFailed as error:
        results.failures.append(Failure("production call", Kind.OURS, "calls per second", str(error)))
    try:
        comparisons = list(cpu_time.COMPARISONS.values())
        cpu_time.measure(results, comparisons, *quick or (PUBLISHED_ROUNDS, cpu_time.SECONDS))
    except SubjectFailed as error:
        results.failures.append(Failure("rpcfw", Kind.OURS, "CPU time", str(error)))
    try:
        results.series += short_scripts.measure(QUICK_ROUNDS if arguments.quick else PUBLISHED_ROUNDS)
    except SubjectFailed as error:
        results.failures.append(Failure("short scripts", Kind.OURS, "CPU time", str(error)))


def _run_further_comparisons(arguments: argparse.Namespace) -> bool:
    """Run the comparisons that are only printed, unless the run is published or limited to a selection.

    Return False if a subject fails.
    """
    if arguments.publish or arguments.only or arguments.subjects:
        return True
    statuses = []
    for comparison in (references, model_serving):
        print()
        statuses.append(comparison.main(["--rounds", "1", "--seconds", "0.5"] if arguments.quick else []))
    return 2 not in statuses


def _report(results: Results, arguments: argparse.Namespace) -> str:
    if arguments.scripts and not results.failures:  # only the full report explains failures
        tables = (page.blocking_calls(results), page.startup(results))
        return "\n\n".join(table.text() for table in tables if table.rows)
    return report.whole(results, judged=arguments.targets)


def _publish(results: Results, arguments: argparse.Namespace) -> bool:
    """Write the tables and charts. Return False and write nothing if a table has too few rounds."""
    if subjects := page.with_too_few_rounds(results):
        reason = f"fewer than {PUBLISHED_ROUNDS} rounds succeeded for {'; '.join(subjects)}"
        print(f"error: nothing was published, because {reason}", file=sys.stderr)
        return False
    page.write(arguments.json, page.MANUAL)
    figures.draw(results, ROOT / "docs/images")
    return True


def _compare(old: Results, new: Results) -> int:
    found = compare.changes(old, new)
    print(f"\n{compare.table(found).text()}")
    return int(any(change.slower for change in found))


def _list() -> None:
    print("workloads:", ", ".join(Workload))
    for kind in Kind:
        print(f"{kind}:", *(f"  {entry.name}" for entry in entries() if entry.kind is kind), sep="\n")


def _terminated(number: int, frame: object) -> NoReturn:
    raise KeyboardInterrupt


def main() -> int:
    """Run the command line. Returns the exit code."""
    arguments = _arguments()
    if arguments.list:
        _list()
        return 0
    try:
        old = load(arguments.compare) if arguments.compare else None
        new = load(arguments.results) if arguments.results else None
    except (OSError, ValueError) as error:
        print(f"error: no results of an earlier run can be read there: {error}", file=sys.stderr)
        return 2
    if old is not None and new is not None:
        return _compare(old, new)
    signal.signal(signal.SIGTERM, _terminated)
    signal.signal(signal.SIGINT, signal.default_int_handler)  # a shell may have set it to be ignored
    try:
        results = _measure(arguments)
        _add_series(results, arguments)
    except KeyboardInterrupt:
        print("interrupted; all processes are ended", file=sys.stderr)
        return 130
    print(_report(results, arguments))
    judged = criteria(results)
    if arguments.targets:
        print(f"\n{report.verdict(judged, quick=arguments.quick)}")
    if arguments.json:
        found = [{**dataclasses.asdict(criterion), "met": criterion.met} for criterion in judged]
        save(results, arguments.json, {"acceptance": found})
        print(f"results: {arguments.json}")
    if arguments.publish and not _publish(results, arguments):
        return 2
    slower = _compare(old, results) if old is not None else 0
    try:
        is_measured = _run_further_comparisons(arguments)
    except KeyboardInterrupt:
        return 130
    failed = [failure for failure in results.failures if failure.kind is not Kind.PEER]
    return 2 if failed or not is_measured else slower


if __name__ == "__main__":
    sys.exit(main())
