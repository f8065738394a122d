"""`make faults-consensus`: the replicated store under load, while its servers are killed, stopped and cut off.

    python -m tests.faults.consensus [--rounds 50] [--history out.jsonl] [--seed N] [--json]

After the last round all servers are killed at once and started again. Then every write that a client was told of must
be there, and the history of all clients must be linearizable.
"""

from __future__ import annotations

import argparse
import asyncio
import dataclasses
import json
import random
import sys
import tempfile
from collections import Counter
from pathlib import Path

import uvloop

from examples.consensus.demo.cluster import Cluster
from examples.consensus.demo.load import Load, Verdict
from examples.consensus.demo.status_monitor import StatusMonitor
from tests.faults.report import show

FAULTS = ("SIGKILL", "SIGSTOP", "partition")
SERVERS = 3
WRITERS = 12
WRITES_PER_S = 400.0
LONGEST_S = 2.0
"""Of a fault. Elections take a fraction of it, so that some faults end amid one."""


async def do_round(cluster: Cluster, monitor: StatusMonitor, rng: random.Random) -> str:
    """One fault for one server, every other time the leader; and sometimes another one before it is over."""
    names = [*cluster.servers]
    fault = rng.choice(FAULTS)
    name = await monitor.leader() if rng.random() < 0.5 else rng.choice(names)
    server = cluster.servers[name]
    lasts_s = rng.uniform(0.1, LONGEST_S)
    if fault == "SIGKILL":
        await cluster.kill(name)
        await asyncio.sleep(lasts_s / 2)  # it takes a while to start, too
        await cluster.start(name)
    elif fault == "SIGSTOP":
        server.pause()
        await asyncio.sleep(lasts_s)
        server.go_on()
    else:
        cluster.isolate(name)
        await asyncio.sleep(lasts_s)
        if rng.random() < 0.3:  # now no two servers reach each other, or one is dead beside
            other = rng.choice([each for each in names if each != name])
            await cluster.kill(other)
            await cluster.start(other)
        cluster.heal()
    return fault


async def play(rounds: int, seed: int, history: Path | None) -> tuple[Verdict, Counter[str]]:
    """All rounds, and what became of the writes."""
    rng, faults = random.Random(seed), Counter[str]()
    loop = asyncio.get_running_loop()
    with tempfile.TemporaryDirectory(prefix="rpcfw-faults-") as folder:
        cluster = Cluster(Path(folder), SERVERS)
        monitor = StatusMonitor(cluster)
        load = Load(cluster.addresses, WRITERS, WRITES_PER_S, rng)
        async with cluster.running():
            watching, writing = asyncio.create_task(monitor.watch()), asyncio.create_task(load.run())
            try:
                await load.accepted_after(0.0)
                for number in range(1, rounds + 1):
                    faults[await do_round(cluster, monitor, rng)] += 1
                    await load.accepted_after(loop.time())
                    if number % 5 == 0 or number == rounds:
                        show(f"round {number} of {rounds}, {load.writes:,} writes")
                load.stop()
                await writing
                await cluster.kill(*cluster.servers)
                await cluster.start(*cluster.servers)
                verdict = await load.judge()
            finally:
                watching.cancel()
                writing.cancel()
                if history is not None:
                    load.history.save(history)
    return verdict, faults


def main() -> int:
    """Play it; 0 when no write was lost and the history is linearizable."""
    parser = argparse.ArgumentParser(prog="python -m tests.faults.consensus")
    parser.add_argument("--rounds", type=int, default=50, help="faults (default: %(default)s)")
    parser.add_argument(
        "--history", type=Path, metavar="FILE", help="write all operations there, a line each"
    )
    parser.add_argument("--seed", type=int, default=None, help="of what befalls whom")
    parser.add_argument("--json", action="store_true", help="print the report as JSON")
    options = parser.parse_args()
    seed = options.seed if options.seed is not None else random.SystemRandom().randrange(1 << 32)
    show(f"seed {seed}")
    verdict, faults = uvloop.run(play(options.rounds, seed, options.history))
    if options.json:
        print(json.dumps({"seed": seed, "faults": faults, **dataclasses.asdict(verdict)}, indent=2))
    else:
        told = ", ".join(f"{fault} {count}" for fault, count in sorted(faults.items()))
        print(f"{told}; acknowledged writes {verdict.acknowledged:,}, unknown {verdict.unknown}, ", end="")
        print(f"lost {len(verdict.lost)}, linearizable {'yes' if verdict.is_linearizable else 'NO'}")
        if not verdict.is_good:
            print(*verdict.lost[:10], verdict.reason, sep="\n")
    return 0 if verdict.is_good else 1


if __name__ == "__main__":
    sys.exit(main())
