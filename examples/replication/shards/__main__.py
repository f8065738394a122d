"""Simulate server crashes in a cluster of three shards with three servers each."""

import argparse
import asyncio
import logging
from collections import Counter
from zlib import crc32

import rpcfw
from examples import piped
from examples.replication.shards.placing import shard_of
from examples.replication.shards.simulated import SimulatedShards
from rpcfw.testing import Simulation, simulate

SHARDS = ("a", "b", "c")
KEYS = [f"user/{number}" for number in range(300)]


async def story(simulation: Simulation) -> None:
    """Run the scenario."""
    shards = SimulatedShards(simulation, SHARDS)
    async with shards.connect(timeout_s=3.0) as store:

        async def write() -> Counter[str]:
            """Write every key and return the number of successful writes per shard."""
            outcomes = await asyncio.gather(*(store.put(key, b"") for key in KEYS), return_exceptions=True)
            for outcome in outcomes:
                if isinstance(outcome, BaseException) and not isinstance(outcome, rpcfw.RpcError):
                    raise outcome
            return Counter(
                shard_of(key, SHARDS)
                for key, outcome in zip(KEYS, outcomes, strict=True)
                if isinstance(outcome, int)
            )

        def show(what: str, written: Counter[str]) -> None:
            print(f"  {what:36}" + "".join(f"{written[name]:>9}" for name in SHARDS))

        print(
            f"{len(KEYS)} keys are written. Each belongs to one of three shards, each of which has three servers.\n"
        )
        print("  {:36}".format("writes accepted by shard") + "".join(f"{name:>9}" for name in SHARDS))
        show("all servers are up", await write())
        for name in SHARDS:
            simulation.host(f"{name}1").crash()
        show("one server of each shard crashes", await write())
        simulation.host("b2").crash()
        show("a second server of shard b crashes", await write())
        simulation.host("b2").restart()
        show("that server restarts", await write())

    more = [*SHARDS, "d"]
    moved = sum(shard_of(key, more) != shard_of(key, SHARDS) for key in KEYS)
    by_remainder = sum(crc32(key.encode()) % 4 != crc32(key.encode()) % 3 for key in KEYS)
    print(
        f"\nA fourth shard would take {moved} of the {len(KEYS)} keys, and none would move between the others."
    )
    print(f"With hash(key) % shards, {by_remainder} keys would have to move.")


def main() -> None:
    """Run the simulation."""
    argparse.ArgumentParser(prog="python -m examples.replication.shards", description=__doc__).parse_args()
    logging.getLogger("rpcfw_raft").setLevel(logging.ERROR)  # the table already shows the outage
    simulate(story)


if __name__ == "__main__":
    piped.run(main)
