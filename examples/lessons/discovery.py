"""Service discovery with zeroconf, and the four classic load balancers side by side.

Three servers announce themselves with multicast DNS, on the loopback interface only. Clients find them without
knowing any address. Each balancer then distributes the same calls, while one server is busy with a long one.

Copy the file to any folder and run `python discovery.py`.
"""

import asyncio
import contextlib
import uuid
from collections import Counter

import rpcfw
from rpcfw.balancer import Balancer, IpHash, LeastInFlight, RoundRobin, SmoothWeighted

# The random group keeps other programs on this host apart. To cover a network, use zeroconf://all.
REGISTRY_URL = f"zeroconf://127.0.0.1?group={uuid.uuid4().hex}"
WEIGHTS = {"a": 300, "b": 200, "c": 100}
CALLS = 12


@rpcfw.service
class Worker:
    """A service that replies with the name of its server."""

    def __init__(self, name: str) -> None:
        self.name = name

    async def where(self) -> str:
        return self.name

    async def work(self) -> None:
        """Stay busy until the caller cancels."""
        await asyncio.Event().wait()


async def distribute(label: str, balancer: Balancer, registry: rpcfw.Registry, busy: str) -> Counter[str]:
    """Make short calls during a long call to the address `busy`, and return how many each server received."""
    async with rpcfw.connect(registry, balancer=balancer) as client:
        await client.ready(Worker, nodes=len(WEIGHTS))
        worker = client.stub(Worker)

        busy_worker = rpcfw.with_options(worker, route=rpcfw.CallRoute(pinned=busy))
        long_call = asyncio.create_task(busy_worker.work())
        await busy_worker.where()  # lets the long call start

        names = [await worker.where() for _ in range(CALLS)]
        long_call.cancel()

    counts = Counter(names)
    print(f"  {label:22}{' '.join(names)}  {counts['a']:4}{counts['b']:4}{counts['c']:4}")
    return counts


async def main() -> None:
    async with asyncio.timeout(60), contextlib.AsyncExitStack() as stack:
        print("Three servers announce themselves with zeroconf.")
        addresses = {}
        for name, weight in WEIGHTS.items():
            server = await stack.enter_async_context(rpcfw.serve(Worker(name)))
            await stack.enter_async_context(rpcfw.register(server, REGISTRY_URL, weight=weight))
            addresses[name] = str(server.endpoint)
            print(f"  {name} listens on {server.endpoint}, with weight {weight}")

        registry = rpcfw.open_registry(REGISTRY_URL)
        stack.push_async_callback(registry.close)
        busy = addresses["a"]

        print(
            f"\nEach client discovers them and makes {CALLS} calls, while server a is busy with a long call."
        )
        print(f"  {'Balancer':22}{'Server of each call':25}   a   b   c")

        counts = await distribute("Round robin", RoundRobin(), registry, busy)
        assert counts == {"a": 4, "b": 4, "c": 4}

        counts = await distribute("Weights", SmoothWeighted(), registry, busy)
        assert counts == {"a": 6, "b": 4, "c": 2}

        counts = await distribute("Least connections", LeastInFlight(), registry, busy)
        assert counts["a"] == 0

        # All clients run on this host, so `own` gives each a different address to hash.
        for address in ("192.0.2.1", "192.0.2.2", "192.0.2.3"):
            counts = await distribute(f"IP hash of {address}", IpHash(own=address), registry, busy)
            assert len(counts) == 1

    print("\nRound robin takes turns, and weights set each server's share.")
    print("Least connections avoids the busy server, and IP hash keeps each client on one server.")
    print("Different clients can hash to the same server.")


if __name__ == "__main__":
    asyncio.run(main())
