"""Simulate two servers that accept writes during a network partition and converge afterwards."""

import argparse

from examples import piped
from examples.replication.active_active.contract import SharedService
from examples.replication.active_active.simulated import SimulatedNodes
from rpcfw.testing import History, Simulation, check_kv, simulate

NAMES = ("east", "west")


class User:
    """A client of one server that records its operations in a history."""

    def __init__(self, name: str, store: SharedService, history: History) -> None:
        self._name = name
        self._store = store
        self._history = history

    async def write(self, key: str, value: str) -> None:
        """Set a register."""
        operation = self._history.begin(self._name, "write", key, [value])
        await self._store.write(key, value)
        operation.ok()

    async def read(self, key: str) -> str:
        """Read a register."""
        operation = self._history.begin(self._name, "read", key)
        value = await self._store.read(key)
        operation.ok(value)
        return value or "0"

    async def like(self, times: int) -> None:
        """Count likes in two ways: by reading and writing a register, and with a counter."""
        for _ in range(times):
            await self.write("likes", f"{int(await self.read('likes')) + 1}")
            await self._store.add("likes")


async def story(simulation: Simulation) -> None:
    """Run the scenario."""
    servers, history = SimulatedNodes(simulation, NAMES), History()
    for name in NAMES:
        simulation.host(f"user in the {name}")
    async with servers.connect("east") as to_east, servers.connect("west") as to_west:
        stores = [to_east.stub(SharedService), to_west.stub(SharedService)]
        east, west = (User(name, store, history) for name, store in zip(NAMES, stores, strict=True))

        async def show() -> None:
            print("\n  server  motto    likes in a register  likes in a counter")
            for name, user, store in zip(NAMES, (east, west), stores, strict=True):
                values = [await user.read("motto"), await user.read("likes"), await store.total("likes")]
                print("  {:8}{:9}{:>19}{:>20}".format(name, *values))
            print()

        await east.write("motto", "tea")
        await east.like(10)
        await servers.converged()
        print("Both servers accept writes. East sets a motto and receives 10 likes.")
        await show()

        simulation.partition(*NAMES)
        await east.write("motto", "milk")
        await west.write("motto", "coffee")
        await east.like(3)
        await west.like(5)
        print(
            "The network is partitioned. Both servers set a new motto. East receives 3 likes and west receives 5."
        )
        await show()

        simulation.heal()
        await servers.converged()
        print("The partition has healed and the servers have exchanged their changes. The last write wins.")
        await show()
        lost = {(write.key, write.value) for store in stores for write in await store.lost()}
        for key, value in sorted(lost):
            print(f"Overwritten by a concurrent write: {key}={value}")
    print("\nCould a single server have given these answers?")
    print(check_kv([operation for operation in history.operations if operation.key == "motto"]))


def main() -> None:
    """Run the simulation."""
    argparse.ArgumentParser(
        prog="python -m examples.replication.active_active", description=__doc__
    ).parse_args()
    simulate(story)


if __name__ == "__main__":
    piped.run(main)
