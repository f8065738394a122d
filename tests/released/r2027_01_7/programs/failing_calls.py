"""What a client does about calls that fail or are late, with all that each middleware may be told."""

import asyncio
import random
from collections import Counter
from typing import Any

import rpcfw
from rpcfw.limiter import RetryBudget
from rpcfw.middleware import (
    Broadcast,
    Failback,
    Failsafe,
    Fallback,
    Forking,
    Hedge,
    IdempotencyCache,
    IdempotencyKeys,
    IdempotencyStore,
    MemoryIdempotencyStore,
    Retry,
)
from rpcfw.testing import Host, Simulation, simulate

RNG = random.Random(1)


@rpcfw.service("shop.Orders")
class Orders:
    at = ""

    def __init__(self, name: str) -> None:
        self.name = name

    @rpcfw.idempotent
    async def price(self, sku: str) -> int:
        """What it costs. Takes a second."""
        Orders.at = self.name
        await asyncio.sleep(1)
        return 250

    async def buy(self, sku: str) -> str:
        Orders.at = self.name
        sold.append(sku)
        await asyncio.sleep(1)
        return sku

    @rpcfw.idempotent
    async def note(self, text: str) -> None:
        """Keep it."""

    @rpcfw.idempotent
    async def clear(self) -> str:
        return f"{self.name} is clear"


class Store:
    """A custom store."""

    memory = "the same for all servers"

    def __init__(self) -> None:
        self.kept: dict[bytes, Any] = {}

    async def begin(self, key: bytes, method: rpcfw.MethodSpec, since: float | None) -> Any:
        assert method.path == "shop.Orders/buy"
        return self.kept.setdefault(key, None)

    async def finish(self, key: bytes, method: rpcfw.MethodSpec, outcome: Any) -> None:
        assert outcome.result
        assert outcome.error is None
        self.kept[key] = outcome


sold: list[str] = []
store: IdempotencyStore = Store()


async def shop(host: Host) -> None:
    dedupe = (
        IdempotencyCache(store=MemoryIdempotencyStore(600.0, max_entries=100, max_bytes=1_000_000), scope=lambda call: None)
        if host.name != "kept"
        else IdempotencyCache(store=store, scope=lambda call: None)
    )
    assert dedupe.memory
    limits = rpcfw.Limits(block_threshold_s=None)
    async with rpcfw.serve(
        Orders(host.name), listen="tcp://0.0.0.0:7000", limits=limits, middleware=[dedupe]
    ) as server:
        await server.wait_closed()


def start(simulation: Simulation, *names: str) -> list[str]:
    sold.clear()
    for name in names:
        simulation.host(name, shop)
    return [f"tcp://{name}:7000" for name in names]


async def retries(simulation: Simulation) -> None:
    addresses = start(simulation, "one", "two", "three")
    budget = RetryBudget(0.1, reserve=50.0, window_s=10.0)
    retry = Retry(
        3,
        per_method={"shop.Orders.price": 5},
        budget=budget,
        first_wait_s=0.05,
        max_wait_s=1.0,
        rng=RNG,
    )
    assert retry.budget is budget
    async with rpcfw.connect(*addresses, timeout_s=30, middleware=[retry]) as client:
        orders = client.stub(Orders)
        calling = asyncio.create_task(orders.price("tea"))
        await asyncio.sleep(0.5)
        await simulation.crash(Orders.at)
        assert await calling == 250


async def once(simulation: Simulation) -> None:
    addresses = start(simulation, "one", "kept")
    for address in addresses:
        async with rpcfw.connect(
            address, timeout_s=60, middleware=[IdempotencyKeys(rng=RNG), Retry()], cluster=rpcfw.ClusterOptions()
        ) as client:
            sold.clear()
            calling = asyncio.create_task(client.stub(Orders).buy("tea"))
            await asyncio.sleep(0.5)
            simulation.partition(Orders.at, "test")
            await asyncio.sleep(30)
            simulation.heal()
            assert (await calling, sold) == ("tea", ["tea"])
            keyed = rpcfw.with_options(client.stub(Orders), metadata={":key": "order 4711"})
            assert await keyed.buy("milk") == await keyed.buy("milk") == "milk"
            assert sold == ["tea", "milk"]
    assert MemoryIdempotencyStore(600.0, max_entries=100, max_bytes=1_000_000, rng=RNG).memory


async def twice(simulation: Simulation) -> None:
    addresses = start(simulation, "one", "two", "three")
    retry = Retry()
    hedge = Hedge(0.2, percentile=None, max_hedges=1, budget=retry.budget)
    assert hedge.budget is retry.budget
    late = Hedge(percentile=0.95)
    forking = Forking(2, only_idempotent=True)
    for middleware in ([retry, hedge], [retry, late], [forking, retry]):
        async with rpcfw.connect(*addresses, middleware=middleware) as client:
            await client.ready(Orders, nodes=3)
            assert await client.stub(Orders).price("tea") == 250


async def later(simulation: Simulation) -> None:
    addresses = start(simulation, "one")
    await simulation.crash("one")
    failback = Failback(3, every_s=5.0, max_queued=100, rng=RNG)
    async with failback, rpcfw.connect(*addresses, middleware=[failback, Retry()]) as client:
        await client.stub(Orders).note("ada has logged in")
        assert (failback.queued, failback.delivered, failback.lost) == (1, 0, 0)
        await simulation.restart("one")
        await asyncio.sleep(10)
        assert (failback.queued, failback.delivered, failback.lost) == (0, 1, 0)
        assert await failback.close() == []


async def everywhere(simulation: Simulation) -> None:
    addresses = start(simulation, "one", "two")
    broadcast = Broadcast("shop.Orders.clear", result="all")
    async with rpcfw.connect(*addresses, middleware=[broadcast, Retry()]) as client:
        await client.ready(Orders, nodes=2)
        assert await client.stub(Orders).clear() == {
            "tcp://one:7000": "one is clear",
            "tcp://two:7000": "two is clear",
        }
        await simulation.crash("two")
        await asyncio.sleep(10)
        try:
            await client.stub(Orders).clear()
        except rpcfw.RpcError as error:
            assert error.details["outcomes"]["tcp://one:7000"] == "ok"
        else:
            raise AssertionError("one of two did not hear of it")


async def instead(simulation: Simulation) -> None:
    simulation.host("one")  # nobody serves there
    fallback = Fallback(
        {"shop.Orders.price": lambda sku: 240}, codes=[rpcfw.Code.UNAVAILABLE], when=None, force=False
    )
    chosen = Fallback({"shop.Orders.price": lambda sku: 230}, when=lambda call, error: "one" in error.message)
    answers = Counter[int]()
    for middleware in (
        [fallback, Retry()],
        [chosen, Retry()],
        [Fallback({"shop.Orders": Orders("a fake")}, force=True)],
        [Failsafe(result=-1), Retry()],
    ):
        async with rpcfw.connect("tcp://one:7000", middleware=middleware) as client:
            answers[await client.stub(Orders).price("tea")] += 1
    assert answers == {240: 1, 230: 1, 250: 1, -1: 1}


def main() -> None:
    for scenario in (retries, once, twice, later, everywhere, instead):
        simulate(scenario)


if __name__ == "__main__":
    main()
