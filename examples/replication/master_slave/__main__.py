"""Simulate a partitioned master under write load, with semi-synchronous and with asynchronous replication."""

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
"""The two clients. The first stays on the master's side of the partition."""
GAP_S = 0.05
"""Delay between a client's writes."""


class Writer:
    """A client that keeps the receipts of its writes."""

    def __init__(self, simulation: Simulation, name: str, client: rpcfw.Client) -> None:
        self.receipts: list[Receipt] = []
        self._host = simulation.host(name)
        self._client = client

    async def write(self, times: int) -> int:
        """Write `times` times and return the number of acknowledged writes."""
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
    """Partition the master from the other servers, then heal the partition."""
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
            f"The network is partitioned. One client can reach {old} and the other the slaves. Both keep writing."
        )
        epoch = servers.replicas[old].epoch
        writing = asyncio.create_task(far.write(20))
        print(f"{old} acknowledges {await near.write(10)} of 10 writes.")
        new = await servers.master(after=epoch)
        print(f"The lease of {old} expires, and {new} is promoted.")
        print(f"{old} now acknowledges {await near.write(10)} of 10 writes.")
        await writing

        simulation.heal()
        await asyncio.sleep(2.0)
        dropped = (await servers.replicas[old].status()).dropped
        print(
            f"The partition has healed. {old} is now a slave and has discarded {count(dropped)} that only it had."
        )
        await show(servers)
    log = servers.replicas[new].log
    receipts = near.receipts + far.receipts
    lost = [receipt for receipt in receipts if log.at(receipt.position.index) != receipt.position]
    copies = f"; their receipts said copies={max(receipt.copies for receipt in lost)}" if lost else ""
    print(f"Acknowledged writes: {len(receipts)}. Lost: {len(lost)}{copies}.\n")


def count(writes: int) -> str:
    """Format a number of writes."""
    return f"{writes} write{'s' * (writes != 1)}"


async def show(servers: SimulatedServers) -> None:
    """Print the status of the servers as a table."""
    row: Callable[..., str] = "  {:8}{:14}{:>5}{:>13}{:>9}".format
    print("\n" + row("server", "role", "epoch", "log ends at", "applied"))
    for name in servers.names:
        status = await servers.replicas[name].status()
        print(row(name, status.role, status.epoch, status.last.index, status.applied))
    print()


def main() -> None:
    """Run the simulation in both modes."""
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
