"""Compare the checkout with a release: `make compare RELEASE=COMMIT ARGS='OPTIONS'`.

Both comparisons run, unless the options select one. The exit status is 1 if a load is worse or a burst loses more
calls, and 2 if the comparison could not run. Bursts that are only slower are listed, but do not fail the run.
"""

import argparse
import dataclasses
import json
import os
import signal
import sys
from pathlib import Path

from benchmarks.processes import ROOT
from benchmarks.regressions.bursts.comparison import BurstResult, compare_bursts
from benchmarks.regressions.errors import ComparisonError
from benchmarks.regressions.installation import install_sides
from benchmarks.regressions.loads.comparison import LoadResult, compare_loads
from benchmarks.regressions.loads.grid import Load, grid, select
from benchmarks.regressions.sources import find_candidate, find_release

_ALL_SEEDS = range(500)


def _seed_range(text: str) -> range:
    first, colon, stop = text.partition(":")
    if first.isdecimal() and not colon:
        return range(int(first), int(first) + 1)
    if first.isdecimal() and stop.isdecimal() and int(first) < int(stop):
        return range(int(first), int(stop))
    raise argparse.ArgumentTypeError(f"'{text}' selects no seeds. Pass one seed, or a range such as 0:60.")


def parse_options(arguments: list[str] | None) -> argparse.Namespace:
    """Return the options, in which `loads` and `bursts` say whether each comparison runs."""
    parser = argparse.ArgumentParser(prog="make compare", description=__doc__)
    parser.add_argument("--release", default="", metavar="COMMIT", help="the old side; make passes RELEASE")
    parser.add_argument(
        "--candidate",
        default=str(ROOT),
        metavar="COMMIT_OR_FOLDER",
        help="the new side (default: the checkout, with its uncommitted changes)",
    )
    parser.add_argument("--loads", action="store_true", help="run the loads")
    parser.add_argument(
        "--only",
        nargs="+",
        default=[],
        metavar="WORD",
        help="run the loads whose names have all these words, such as: grpc upload 4MB",
    )
    parser.add_argument("--bursts", action="store_true", help="run the bursts, with the seeds 0:500")
    parser.add_argument(
        "--seeds",
        type=_seed_range,
        metavar="FIRST[:STOP]",
        help="run the bursts with these seeds, without STOP",
    )
    parser.add_argument(
        "--verbose", action="store_true", help="show every run, and the workload of each seed"
    )
    parser.add_argument("--json", type=Path, metavar="FILE", help="save all measurements")
    options = parser.parse_args(arguments)
    options.loads = options.loads or bool(options.only)
    options.bursts = options.bursts or bool(options.seeds)
    if not options.loads and not options.bursts:
        options.loads = True
        options.bursts = True
    return options


def _select_loads(arguments: list[str]) -> list[Load]:
    text = " ".join(arguments)
    if loads := select(text.split()):
        return loads
    known = {word for load in grid() for word in str(load).split()}
    raise ComparisonError(
        f"--only {text} matches no load. A load must have all the words, as in '{grid()[0]}'. "
        f"The words are: {' '.join(sorted(known))}"
    )


def _check_writable(path: Path) -> None:
    target = path if path.exists() else path.parent
    if path.is_dir() or not path.parent.is_dir() or not os.access(target, os.W_OK):
        raise ComparisonError(
            f"--json {path} cannot be written. Name a file in an existing, writable folder."
        )


def _compare(options: argparse.Namespace) -> bool:
    """Run the selected comparisons, and return whether they found a regression."""
    if sys.platform != "linux":
        raise ComparisonError(
            f"The comparison does not run on {sys.platform}. Use a Linux machine or container."
        )
    loads = _select_loads(options.only)
    if options.json:
        _check_writable(options.json)
    release = find_release(options.release)
    candidate = find_candidate(options.candidate)
    load_results: list[LoadResult] = []
    burst_results: list[BurstResult] = []
    with install_sides(release, candidate) as (old, new):
        print(f"Comparing {old.name} -> {new.name}", flush=True)
        if options.loads:
            load_results = compare_loads(old, new, loads, verbose=options.verbose)
        if options.bursts:
            burst_results = compare_bursts(old, new, options.seeds or _ALL_SEEDS, verbose=options.verbose)
    if options.json:
        report = {"old": old.name, "new": new.name, "loads": load_results, "bursts": burst_results}
        options.json.write_text(json.dumps(report, default=dataclasses.asdict, indent=1) + "\n")
    return any(result.worse for result in load_results) or any(result.losing for result in burst_results)


def main(arguments: list[str] | None = None) -> int:
    """Run the command, and return its exit status."""
    options = parse_options(arguments)
    try:
        return int(_compare(options))
    except ComparisonError as error:
        print(error, file=sys.stderr)
        return 2
    except KeyboardInterrupt:
        print("Interrupted", file=sys.stderr)
        return 130


if __name__ == "__main__":
    for number in (signal.SIGINT, signal.SIGTERM):  # both must end the workers and remove temporary files
        signal.signal(number, signal.default_int_handler)
    sys.exit(main())
