"""`make faults-consensus`: a replicated store under contention, while its servers are killed, paused and partitioned.

    python -m tests.faults.consensus [--decorated] [--rounds 50] [--history out.jsonl] [--seed N] [--json]

After the last round, all servers are killed at once and restarted. No acknowledged write may be lost, and the history
must be linearizable. The run also fails if it was too weak to show that: most operations must contend, some writes must
have an unknown outcome, and a short second run must catch servers that answer with stale reads.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import dataclasses
import itertools
import json
import random
import sys
import tempfile
from collections import Counter
from collections.abc import Sequence
from pathlib import Path

import uvloop

import rpcfw
from examples.consensus.demo.cluster import Cluster, StoreProcess
from examples.consensus.store.client import Store
from examples.consensus.store.contract import StoreService
from rpcfw.raft import Admin
from tests.faults.contention import Contention, Report
from tests.faults.decorated_store import DecoratedStore
from tests.faults.report import show

FAULTS = ("partition", "SIGSTOP", "SIGKILL")
SERVERS = 3
SHORTEST_OUTAGE_S = 0.5
"""A leader that is unavailable for this long causes unknown outcomes."""
LONGEST_S = 2.0
"""The maximum duration of a fault. Some faults are short enough to end during an election."""


class Process(StoreProcess):
    """A server that runs `tests.faults.consensus_server` with additional flags."""

    flags: Sequence[str] = ()

    async def launch(self, command: Sequence[str], ready: str) -> None:
        await super().launch(["-m", "tests.faults.consensus_server", *command[2:], *self.flags], ready)


def connect(address: str, timeout_s: float = 2 * LONGEST_S) -> rpcfw.Client:
    """Return a client that sends every call to one member."""
    options = rpcfw.ConnectionOptions(first_backoff_s=0.05, max_backoff_s=0.2)
    return rpcfw.connect(address, timeout_s=timeout_s, retry=None, options=options)


def workload(addresses: Sequence[str], is_decorated: bool, rng: random.Random) -> Contention:
    """Return the clients for a store. Every other client of the decorated store relies on forwarding."""
    if not is_decorated:
        return Contention(addresses, Store.connect, lambda address: Store(connect(address)), rng)
    follows_leader = itertools.cycle([True, False])

    def connect_to_all(servers: str, timeout_s: float) -> DecoratedStore:
        return DecoratedStore.connect(servers, timeout_s=timeout_s, follows_leader=next(follows_leader))

    return Contention(addresses, connect_to_all, lambda address: DecoratedStore(connect(address)), rng)


async def find_leader(cluster: Cluster, service: type) -> str:
    """Poll the `status` method of a service on each server, and return the name of the leader."""
    async with asyncio.timeout(60.0):
        while True:
            terms = {}
            for name, server in cluster.servers.items():
                server.check()
                async with connect(server.address) as client:
                    with contextlib.suppress(rpcfw.RpcError):
                        status = await client.stub(service).status()
                        terms[status.term, status.role == "leader"] = name
            if terms and max(terms)[1]:
                return terms[max(terms)]
            await asyncio.sleep(0.05)


async def do_round(cluster: Cluster, leader: str, number: int, rng: random.Random) -> str:
    """Inject one fault and return its name. The first rounds apply each kind to the leader, and the rest are random."""
    names = [*cluster.servers]
    if number < len(FAULTS):
        fault, name, lasts_s = (
            FAULTS[number],
            leader,
            rng.uniform(SHORTEST_OUTAGE_S, LONGEST_S),
        )
    else:
        fault, lasts_s = rng.choice(FAULTS), rng.uniform(0.1, LONGEST_S)
        name = leader if rng.random() < 0.5 else rng.choice(names)
    server = cluster.servers[name]
    if fault == "SIGKILL":
        await cluster.kill(name)
        await asyncio.sleep(lasts_s / 2)  # starting takes time too
        await cluster.start(name)
    elif fault == "SIGSTOP":
        server.pause()
        await asyncio.sleep(lasts_s)
        server.go_on()
    else:
        cluster.isolate(name)
        await asyncio.sleep(lasts_s)
        if rng.random() < 0.3:  # a second fault, which leaves no majority
            other = rng.choice([each for each in names if each != name])
            await cluster.kill(other)
            await cluster.start(other)
        cluster.heal()
    return fault


async def play(
    rounds: int, seed: int, flags: Sequence[str], history: Path | None = None
) -> tuple[Report, Counter[str]]:
    """Run all rounds, and return the report and the number of faults of each kind."""
    rng, faults, is_decorated = random.Random(seed), Counter[str](), "--decorated" in flags
    with tempfile.TemporaryDirectory(prefix="rpcfw-faults-") as folder:
        cluster = Cluster(Path(folder), SERVERS)
        for name, server in cluster.servers.items():
            process = cluster.servers[name] = Process(name, server.port, Path(folder))
            process.flags = flags
        load = workload(cluster.addresses.split(","), is_decorated, random.Random(seed))
        async with cluster.running():
            writing = asyncio.create_task(load.run())
            try:
                await load.progress()
                for number in range(rounds):
                    leader = await find_leader(cluster, Admin if is_decorated else StoreService)
                    faults[await do_round(cluster, leader, number, rng)] += 1
                    await load.progress()
                    if (number + 1) % 5 == 0:
                        show(f"round {number + 1} of {rounds}, {len(load.history):,} calls")
                load.stop()
                await writing
                await cluster.kill(*cluster.servers)
                await cluster.start(*cluster.servers)
                report = await load.check()
            finally:
                writing.cancel()
                if history is not None:
                    load.history.save(history)
    return report, faults


def main() -> int:
    """Run the check, and return 0 if it passes."""
    parser = argparse.ArgumentParser(prog="python -m tests.faults.consensus")
    parser.add_argument("--decorated", action="store_true", help="test a store that uses @replicated")
    parser.add_argument("--rounds", type=int, default=50, help="number of faults (default: %(default)s)")
    parser.add_argument(
        "--history", type=Path, metavar="FILE", help="write all operations to this file, one per line"
    )
    parser.add_argument("--seed", type=int, default=None, help="seed for the choice of faults")
    parser.add_argument("--json", action="store_true", help="print the report as JSON")
    options = parser.parse_args()
    seed = options.seed if options.seed is not None else random.SystemRandom().randrange(1 << 32)
    show(f"seed {seed}")
    flags = ["--decorated"] if options.decorated else []
    report, faults = uvloop.run(play(options.rounds, seed, flags, options.history))
    planted, _ = uvloop.run(play(1, seed, [*flags, "--stale-reads"]))
    is_caught = planted.violations > 0
    if options.json:
        summary = {"seed": seed, "faults": faults, "caught_stale_read": is_caught}
        print(json.dumps(summary | dataclasses.asdict(report), indent=2))
    else:
        print(", ".join(f"{fault} {count}" for fault, count in sorted(faults.items())))
        print(
            f"operations {report.operations:,}, contended {report.contended:,}, "
            f"acknowledged writes {report.acknowledged:,}, unknown {report.unknown:,}, lost {report.lost:,}, "
            f"keys that are not linearizable {report.violations:,}"
        )
        print(f"planted stale read {'caught' if is_caught else 'NOT CAUGHT'}", *report.problems, sep="\n")
    return 0 if is_caught and not report.problems else 1


if __name__ == "__main__":
    sys.exit(main())
