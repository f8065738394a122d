"""Compare the native protocol, rpcfw's gRPC and grpcio on links with latency and limited bandwidth.

It creates its own network namespaces, so it needs Linux, root, /dev/net/tun, nsenter and a C compiler.
"""

import argparse
import importlib.metadata
import itertools
import json
import sys

from benchmarks import machine, page
from benchmarks.distance.network import NetworkError, check_requirements, linked_hosts, running
from benchmarks.distance.results import SUBJECTS, Row, Run
from benchmarks.distance.workloads import selected
from benchmarks.progress import Bar

_SAMPLE_S = 2.5  # an estimate for the progress bar
_RTT_MS = [1, 20, 100]
_MBIT = 200
_PUBLISHED_ROUNDS = 3


def _measure(rtt_ms: float, options: argparse.Namespace, bar: Bar) -> list[Row]:
    """Return the rows of one distance."""
    workloads = selected(options.only)
    rows = {label: Row(rtt_ms, label) for labels in workloads for label in labels}
    with (
        linked_hosts(rtt_ms, options.mbit) as (client_host, server_host),
        running(server_host, "benchmarks.distance.service") as server,
    ):
        if not next(server, ""):
            raise NetworkError("the server did not start; see its error above")
        for _ in range(options.rounds):
            with running(client_host, "benchmarks.distance.workloads", str(rtt_ms), options.only) as client:
                for labels, subject in itertools.product(workloads, SUBJECTS):
                    sample = f"{labels[0]}, {subject}, at {rtt_ms:g} ms"
                    bar.show(sample)
                    line = next(client, "")
                    if not line:
                        raise NetworkError(f"the client failed in {sample}; see its error above")
                    for label, figure in zip(labels, json.loads(line), strict=True):
                        rows[label].rounds.setdefault(subject, []).append(figure)
                    bar.advance(_SAMPLE_S)
    return list(rows.values())


def _parse(arguments: list[str] | None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.distance", description=__doc__)
    parser.add_argument("--rtt", nargs="+", type=float, default=_RTT_MS, help="round trips in milliseconds")
    parser.add_argument(
        "--mbit", type=float, default=_MBIT, help="the bandwidth in each direction, in Mbit/s"
    )
    parser.add_argument("--only", default="", help="measure only the workloads with this text in a label")
    parser.add_argument("--rounds", type=int, default=1, help="the number of samples for each figure")
    parser.add_argument(
        "--json", action="store_true", help="print JSON with every round instead of the table"
    )
    parser.add_argument(
        "--publish", action="store_true", help="rewrite the tables of the manual and the full report"
    )
    options = parser.parse_args(arguments)
    if min(*options.rtt, options.mbit, options.rounds) <= 0:
        parser.error("--rtt, --mbit and --rounds must be positive")
    if not selected(options.only):
        labels = ", ".join(itertools.chain(*selected("")))
        parser.error(f"no label contains {options.only!r}; the labels are: {labels}")
    if options.publish and (options.only or options.rtt != _RTT_MS or options.mbit != _MBIT):
        parser.error("--publish requires a full run; remove --only, --rtt and --mbit")
    if options.publish and options.rounds < _PUBLISHED_ROUNDS:
        parser.error(f"--publish requires --rounds {_PUBLISHED_ROUNDS} or more")
    return options


def _publish(run: Run) -> None:
    """Save a run, and write its tables into the project's README and the full report."""
    page.DISTANCE.write_text(f"{run.to_json()}\n", encoding="utf-8")
    page.write(page.RESULTS, page.MANUAL)
    print(f"Wrote {page.DISTANCE} and its tables", file=sys.stderr)


def main(arguments: list[str] | None = None) -> int:
    """Run the benchmark, and return the exit status."""
    options = _parse(arguments)
    try:
        check_requirements()
        with Bar() as bar:
            bar.plan(
                len(options.rtt) * options.rounds * len(selected(options.only)) * len(SUBJECTS) * _SAMPLE_S
            )
            rows = [row for rtt_ms in options.rtt for row in _measure(rtt_ms, options, bar)]
    except NetworkError as error:
        print(f"error: {error}", file=sys.stderr)
        return 2
    versions = {name: importlib.metadata.version(name) for name in ("rpcfw", "grpcio")}
    run = Run(machine.described(), versions, options.mbit, rows)
    print(run.to_json() if options.json else run.table().markdown())
    if options.publish:
        _publish(run)
    return 0


if __name__ == "__main__":
    sys.exit(main())
