"""A master is cut off while clients write, semi-synchronously and asynchronously. On simulated hosts."""

from __future__ import annotations

import argparse
import asyncio
from collections.abc import Callable
from functools import partial

import rpcfw
from examples import piped
from examples.replication.master_slave.messages import Receipt
from examples.replication.master_slave.options import Options
from examples.replication.master_slave.simulated import ARBITER, SimulatedServers, address, write
from examples.replication.peers import connect
from rpcfw.testing import Simulation, simulate

NEAR, FAR = "near", "far"
"""Two clients; the first one remains on the master's side."""
GAP_S = 0.05
"""Between two writes of a client."""


class Writer:
    """A client that keeps the receipts of its writes."""

    def __init__(self, simulation: Simulation, name: str, client: rpcfw.Client) -> None:
        self.receipts: list[Receipt] = []
        self._host = simulation.host(name)
        self._client = client

    async def write(self, times: int) -> int:
        """Write this number of times, and return how many writes were acknowledged."""
        before = len(self.receipts)
        await self._host.call(partial(self._write, times))
        return len(self.receipts) - before

    async def _write(self, times: int) -> None:
        for number in range(times):
            receipt = await write(self._client, self._host.name, f"{number}")
            if receipt is not None:
                self.receipts.append(receipt)
            await asyncio.sleep(GAP_S)


async def story(simulation: Simulation, options: Options) -> None:
    """One master cut off, and back again."""
    servers = SimulatedServers(simulation, [options] * 3)
    old = await servers.master()
    others = [name for name in servers.names if name != old]
    async with connect(address(old)) as one, servers.connect() as all_of_them:
        near, far = Writer(simulation, NEAR, one), Writer(simulation, FAR, all_of_them)
        await asyncio.gather(near.write(30), far.write(30))
        print(f"{old} is the master. Two clients have written 30 times each.")
        await show(servers)

        simulation.partition([old, NEAR], [ARBITER, FAR, *others])
        print(
            f"The network parts. {old} has one client on its side, the slaves have the other. Both go on to write."
        )
        epoch = servers.replicas[old].epoch
        writing = asyncio.create_task(far.write(20))
        print(f"Of 10 writes {old} acknowledges {await near.write(10)}.")
        new = await servers.master(after=epoch)
        print(f"The lease of {old} ends, and {new} is promoted.")
        print(f"Of 10 writes {old} now acknowledges {await near.write(10)}.")
        await writing

        simulation.heal()
        await asyncio.sleep(2.0)
        dropped = (await servers.replicas[old].status()).dropped
        print(f"The network is whole. {old} is a slave, and has dropped what only it had: {count(dropped)}.")
        await show(servers)
    log = servers.replicas[new].log
    receipts = near.receipts + far.receipts
    lost = [receipt for receipt in receipts if log.at(receipt.position.index) != receipt.position]
    copies = f"; their receipts said copies={max(receipt.copies for receipt in lost)}" if lost else ""
    print(f"Acknowledged writes: {len(receipts)}. Lost: {len(lost)}{copies}.\n")


def count(writes: int) -> str:
    """A number of writes in words."""
    return f"{writes} write{'s' * (writes != 1)}"


async def show(servers: SimulatedServers) -> None:
    """A table of the servers."""
    row: Callable[..., str] = "  {:8}{:14}{:>5}{:>13}{:>9}".format
    print("\n" + row("server", "role", "epoch", "log ends at", "applied"))
    for name in servers.names:
        status = await servers.replicas[name].status()
        print(row(name, status.role, status.epoch, status.last.index, status.applied))
    print()


def main() -> None:
    """Tell it all."""
    argparse.ArgumentParser(
        prog="python -m examples.replication.master_slave", description=__doc__
    ).parse_args()
    print(
        "Semi-synchronous: a write is acknowledged when a slave has it on its disk. Hot standbys apply it.\n"
    )
    simulate(partial(story, options=Options(copies=1)))
    print("Asynchronous: a write is acknowledged when the master has it. Cold standbys keep the log.\n")
    simulate(partial(story, options=Options(copies=0, is_cold=True)))


if __name__ == "__main__":
    piped.run(main)
