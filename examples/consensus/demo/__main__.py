"""Run a replicated store under load, kill and partition its leader, and replace a server.

    python -m examples.consensus.demo [--nodes 5] [--history FILE]

At the end, the demo checks that no acknowledged write was lost and that the history is linearizable.
"""

import argparse
import asyncio
import random
import sys
import tempfile
from pathlib import Path

import uvloop
from rich.console import Console

from examples import piped
from examples.consensus.demo.cluster import Cluster
from examples.consensus.demo.course import Course
from examples.consensus.demo.load import Load, Verdict
from examples.consensus.demo.screen import screen
from examples.consensus.demo.status_monitor import StatusMonitor
from examples.processes import ServerFailed
from examples.search.timeline import Timeline

WRITERS = 16
WRITES_PER_S = 1000.0


async def play(nodes: int, rest_s: float, folder: Path, console: Console) -> tuple[Load, Verdict]:
    """Run the servers, the load and the scenario, then verify the results."""
    cluster, timeline = Cluster(folder, nodes, spare=1), Timeline()
    monitor = StatusMonitor(cluster)
    load = Load(cluster.addresses, WRITERS, WRITES_PER_S, random.Random())
    course = Course(cluster, monitor, load, timeline, rest_s)
    console.print(f"starting {nodes} servers ...")

    def counts() -> str:
        election = "" if course.election_s is None else f"; last election {course.election_s:.2f} s"
        return f"{load.writes:,} writes, {load.last_second():,} in the last second{election}"

    async with cluster.running():
        watching = asyncio.create_task(monitor.watch())
        try:
            async with screen(console, timeline, monitor, counts):
                await course.play()
                timeline.begin("Verifying all writes")
                return load, await load.judge()
        finally:
            watching.cancel()


def main() -> int:
    """Run the demo. Return 0 if no write was lost and the history is linearizable."""
    parser = argparse.ArgumentParser(prog="python -m examples.consensus.demo", description=__doc__)
    parser.formatter_class = argparse.RawDescriptionHelpFormatter
    parser.add_argument("--nodes", type=int, choices=range(3, 8, 2), default=3, help="servers: 3, 5 or 7")
    parser.add_argument(
        "--history", type=Path, metavar="FILE", help="write all operations to this file, one per line"
    )
    parser.add_argument(
        "--rest",
        type=float,
        default=3.0,
        metavar="SECONDS",
        help="pause after each event (default: %(default)s)",
    )
    options = parser.parse_args()
    console = Console(highlight=False)
    with tempfile.TemporaryDirectory(prefix="rpcfw-store-") as folder:
        try:
            load, verdict = uvloop.run(play(options.nodes, options.rest, Path(folder), console))
        except KeyboardInterrupt:
            return 130
        except ServerFailed as error:
            print(error, file=sys.stderr)
            return 1
    if options.history:
        load.history.save(options.history)
    if not verdict.is_linearizable:
        print(verdict.reason)
    answer = "yes" if verdict.is_linearizable else "NO"
    print(
        f"\nacknowledged writes {verdict.acknowledged:,}, lost writes {len(verdict.lost)}, linearizable {answer}"
    )
    return 0 if verdict.is_good else 1


if __name__ == "__main__":
    piped.run(main)
