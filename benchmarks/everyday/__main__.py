"""Compare the server's CPU time for ordinary work in rpcfw, FastAPI and grpcio.

    python -m benchmarks.everyday [--protocol json] [--kind orm dicts] [--size 1000] [--quick] [--json FILE]
    python -m benchmarks.everyday --features [--with yield around]

To measure another checkout of rpcfw, put it first in PYTHONPATH. The exit status is 1 if a goal is missed, and 2 if a
server fails or returns a wrong answer.
"""

import argparse
import json
import sys
from collections.abc import Sequence
from pathlib import Path

from benchmarks.everyday import cases, checkout, manual, picture, report
from benchmarks.everyday.rounds import measure
from benchmarks.page import MANUAL
from benchmarks.plan import PUBLISHED_ROUNDS
from benchmarks.processes import ROOT, SubjectFailed

PICTURE = ROOT / "docs/images/benchmark-everyday.svg"
README = ROOT / "benchmarks/README.md"
FULL = {"rounds": PUBLISHED_ROUNDS, "seconds": 0.2}
FEATURES = {"rounds": 5, "seconds": 0.15}
QUICK = {"rounds": 1, "seconds": 0.1}


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        "python -m benchmarks.everyday",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    filters = parser.add_argument_group("filters", "A row must match one value of each filter that you pass.")
    protocols = [pairing.protocol for pairing in cases.PROTOCOLS]
    kinds = [work.value for work in cases.Work]
    sizes = sorted([*cases.SIZES, cases.NEW_ROWS])
    features = list(dict.fromkeys(row.case.feature.value for row in cases.select()))
    several = {"nargs": "+", "action": "extend", "default": []}
    filters.add_argument("--protocol", choices=protocols, help="startup counts as grpc", **several)
    filters.add_argument("--kind", choices=kinds, help="the kind of rows, or another measurement", **several)
    filters.add_argument("--size", type=int, choices=sizes, help="rows in the result", **several)
    filters.add_argument("--with", dest="used", choices=features, help="the server's feature", **several)
    parser.add_argument(
        "--features", action="store_true", help="measure only the rows with features, in shorter samples"
    )
    parser.add_argument("--quick", action="store_true", help="take one short sample of each row")
    parser.add_argument("--rounds", type=int, help=f"the number of samples (default: {FULL['rounds']})")
    parser.add_argument(
        "--seconds", type=float, help=f"the duration of a sample (default: {FULL['seconds']})"
    )
    parser.add_argument("--json", type=Path, metavar="FILE", help="save the times of every round")
    parser.add_argument(
        "--publish",
        action="store_true",
        help="update the manual's picture and the tables in benchmarks/README.md",
    )
    return parser


def _default_durations(options: argparse.Namespace) -> dict[str, float]:
    if options.quick:
        return QUICK
    if options.features:
        return FEATURES
    return FULL


def _parse(arguments: Sequence[str] | None) -> argparse.Namespace:
    parser = _parser()
    parser.set_defaults(**_default_durations(parser.parse_args(arguments)))
    options = parser.parse_args(arguments)
    options.rows = cases.select(options.protocol, options.kind, options.size, options.used)
    if options.features:
        options.rows = [row for row in options.rows if row.case.feature is not cases.Feature.NONE]
    if not options.rows:
        parser.error(
            "no row matches the filters; request and startup have no size, and startup counts as grpc"
        )
    if options.rounds < 1 or options.seconds <= 0:
        parser.error("--rounds and --seconds must be positive")
    if options.publish and (options.quick or options.rows != cases.select()):
        parser.error("--publish requires a full run; remove --quick, --features and the filters")
    if options.publish and options.rounds < PUBLISHED_ROUNDS:
        parser.error(f"--publish requires at least {PUBLISHED_ROUNDS} rounds")
    if options.json is not None and not options.json.parent.is_dir():
        parser.error(f"--json must name a file in an existing folder, got {options.json}")
    return options


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the command line and return the exit status."""
    options = _parse(arguments)
    library = checkout.find()
    print(f"Measuring the rpcfw in {library}", file=sys.stderr)
    try:
        measurement = measure(options.rows, options.rounds, options.seconds, library)
    except SubjectFailed as error:
        print(f"error: {error}", file=sys.stderr)
        return 2
    print(report.text(measurement))
    if options.json is not None:
        document = {"rounds": options.rounds, "seconds": options.seconds, **report.document(measurement)}
        options.json.write_text(json.dumps(document, indent=2) + "\n", encoding="utf-8")
    if options.publish:
        picture.draw(measurement.series, PICTURE)
        manual.write(measurement, MANUAL, README)
        print(f"Wrote {PICTURE}, {MANUAL} and {README}", file=sys.stderr)
    if any(series.met is False for series in measurement.series.values()):
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main())
