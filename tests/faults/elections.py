"""`make elections`: the leader is killed again and again, and the next write that is accepted is timed.

    python -m tests.faults.elections [--kills 50] [--json]

It also counts the calls per second between three idle servers.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import random
import statistics
import sys
import tempfile
from pathlib import Path

import uvloop

from examples.consensus.demo.cluster import Cluster
from examples.consensus.demo.load import Load
from examples.consensus.demo.status_monitor import StatusMonitor
from tests.faults.report import show

SERVERS = 3
WRITERS = 16
WRITES_PER_S = 100.0
LAST_ANSWERS_S = 0.05
"""What the leader had answered before its end may arrive so long after it. Nobody is elected so fast."""
IDLE_S = 5.0


async def time_elections(cluster: Cluster, kills: int) -> list[float]:
    """Seconds from each SIGKILL of the leader to the next write that is accepted."""
    loop, took_s = asyncio.get_running_loop(), list[float]()
    monitor, load = StatusMonitor(cluster), Load(cluster.addresses, WRITERS, WRITES_PER_S, random.Random())
    watching, writing = asyncio.create_task(monitor.watch()), asyncio.create_task(load.run())
    try:
        await load.accepted_after(0.0)
        for number in range(1, kills + 1):
            leader = await monitor.leader()
            begun = loop.time()
            await cluster.kill(leader)
            took_s.append(await load.accepted_after(begun + LAST_ANSWERS_S) - begun)
            await cluster.start(leader)
            await monitor.caught_up(leader)
            if number % 5 == 0 or number == kills:
                show(f"{number} of {kills} kills, the last one cost {took_s[-1]:.3f} s")
        load.stop()
        await writing
    finally:
        watching.cancel()
        writing.cancel()
    return took_s


async def count_idle_calls(cluster: Cluster) -> float:
    """Return the calls per second between idle servers."""
    await asyncio.sleep(1.0)
    before = cluster.requests
    await asyncio.sleep(IDLE_S)
    return (cluster.requests - before) / IDLE_S


async def play(kills: int) -> tuple[list[float], float]:
    """Return the election times and the idle call rate."""
    with tempfile.TemporaryDirectory(prefix="rpcfw-faults-") as folder:
        cluster = Cluster(Path(folder), SERVERS)
        async with cluster.running():
            took_s = await time_elections(cluster, kills)
            return took_s, await count_idle_calls(cluster)


def main() -> int:
    """Run the measurements and return 0 if they meet the targets."""
    parser = argparse.ArgumentParser(prog="python -m tests.faults.elections")
    parser.add_argument("--kills", type=int, default=50, help="(default: %(default)s)")
    parser.add_argument("--p50", type=float, default=0.25, help="seconds, at most (default: %(default)s)")
    parser.add_argument("--p99", type=float, default=0.6, help="seconds, at most (default: %(default)s)")
    parser.add_argument("--calls", type=float, default=60.0, help="in an idle second (default: %(default)s)")
    parser.add_argument("--json", action="store_true", help="print the report as JSON")
    options = parser.parse_args()
    took_s, calls = uvloop.run(play(options.kills))
    ordered = sorted(took_s)
    p50, p99 = statistics.median(ordered), ordered[min(len(ordered) - 1, int(len(ordered) * 0.99))]
    if options.json:
        print(json.dumps({"p50_s": p50, "p99_s": p99, "idle_calls_per_s": calls, "took_s": took_s}, indent=2))
    else:
        print(f"{options.kills} leaders killed; the next write was accepted after", end=" ")
        print(f"p50 {p50:.3f} s (aim {options.p50:g}), p99 {p99:.3f} s (aim {options.p99:g})")
        print(f"{calls:.0f} calls in an idle second (aim {options.calls:g})")
    return 0 if p50 <= options.p50 and p99 <= options.p99 and calls <= options.calls else 1


if __name__ == "__main__":
    sys.exit(main())
