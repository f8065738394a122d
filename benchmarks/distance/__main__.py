"""Compare the native protocol, rpcfw's gRPC and grpcio on links with latency and limited bandwidth.

It creates its own network namespaces, so it needs Linux, root, /dev/net/tun, nsenter and a C compiler.
"""

from __future__ import annotations

import argparse
import dataclasses
import importlib.metadata
import itertools
import json
import sys

from benchmarks import machine
from benchmarks.distance.network import NetworkError, check_requirements, linked_hosts, running
from benchmarks.distance.results import SUBJECTS, Row, table
from benchmarks.distance.workloads import selected
from benchmarks.progress import Bar

_SAMPLE_S = 2.5  # an estimate for the progress bar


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
    parser.add_argument(
        "--rtt", nargs="+", type=float, default=[1, 20, 100], help="round trips in milliseconds"
    )
    parser.add_argument("--mbit", type=float, default=200, help="the bandwidth in each direction, in Mbit/s")
    parser.add_argument("--only", default="", help="measure only the workloads with this text in a label")
    parser.add_argument("--rounds", type=int, default=1, help="the number of samples for each figure")
    parser.add_argument(
        "--json", action="store_true", help="print JSON with every round instead of the table"
    )
    options = parser.parse_args(arguments)
    if min(*options.rtt, options.mbit, options.rounds) <= 0:
        parser.error("--rtt, --mbit and --rounds must be positive")
    if not selected(options.only):
        labels = ", ".join(itertools.chain(*selected("")))
        parser.error(f"no label contains {options.only!r}; the labels are: {labels}")
    return options


def _report(rows: list[Row], options: argparse.Namespace) -> str:
    """Return the results as JSON or Markdown, with the machine and the versions."""
    host = machine.described()
    versions = {name: importlib.metadata.version(name) for name in ("rpcfw", "grpcio")}
    if options.json:
        figures = [dataclasses.asdict(row) for row in rows]
        return json.dumps(
            {"machine": host, "versions": versions, "mbit": options.mbit, "rows": figures}, indent=2
        )
    method = "Each figure is one sample."
    if options.rounds > 1:
        method = f"Each figure is the median of {options.rounds} rounds."
    note = (
        f"{method} Measured with rpcfw {versions['rpcfw']}, grpcio {versions['grpcio']} and {host['python']}, "
        f"on {host['cores']} cores of {host['cpu']}."
    )
    return table(rows, options.mbit, note).markdown()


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
    print(_report(rows, options))
    return 0


if __name__ == "__main__":
    sys.exit(main())
