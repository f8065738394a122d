"""All balancers and routers, with what they may be told; and a program's own."""

import asyncio
import math
import random
from collections import Counter
from collections.abc import Callable, Sequence

from greeting import Greeter

import rpcfw
from rpcfw.balancer import (
    Balancer,
    ClockAware,
    ConsistentHash,
    IpHash,
    Key,
    LeastInFlight,
    LeastLoaded,
    Node,
    PowerOfTwo,
    RoundRobin,
    ShortestResponse,
    SmoothWeighted,
    Statistics,
    WeightedRandom,
    by_argument,
    by_metadata,
)
from rpcfw.router import ByTag, ByVersion, Canary, PreferZone, Router, Sticky, Subset, subset

RNG = random.Random(1)


class First:
    """The first one by address; written with what the release told of balancers, and no more."""

    def pick(self, nodes: Sequence[Node], call: rpcfw.Call) -> Node:
        return min(nodes, key=lambda node: node.endpoint.address)


class Latest:
    """One that needs the time."""

    def __init__(self) -> None:
        self.clock: Callable[[], float] | None = None

    def use_clock(self, clock: Callable[[], float]) -> None:
        self.clock = clock

    def pick(self, nodes: Sequence[Node], call: rpcfw.Call) -> Node:
        assert self.clock is not None
        assert self.clock() > 0
        return nodes[-1]


class NotResting:
    """Leaves out nodes with the label `rests`."""

    def route(self, nodes: Sequence[Node], call: rpcfw.Call) -> Sequence[Node]:
        return [node for node in nodes if "rests" not in node.labels]


def first_letter(call: rpcfw.Call) -> bytes:
    return str(call.argument("sku"))[:1].encode()


async def count(
    addresses: Sequence[str],
    *,
    balancer: Balancer | None = None,
    routers: Sequence[Router] = (),
    metadata: dict[str, str] | None = None,
    calls: int = 30,
) -> Counter[str]:
    """How many calls each server gets."""
    options = rpcfw.ClusterOptions(routers=routers, attempt_s=5.0)
    async with rpcfw.connect(*addresses, balancer=balancer, cluster=options) as client:
        await client.ready(Greeter, nodes=len(addresses))
        greeter = rpcfw.with_options(client.stub(Greeter), metadata=metadata)
        return Counter([await greeter.where() for _ in range(calls)])


async def balancers(a: str, b: str, c: str) -> None:
    key: Key = first_letter
    assert await count([a, b, c], balancer=RoundRobin()) == {"a": 10, "b": 10, "c": 10}
    weighted = [f"{a}?weight=300", b, f"{c}?weight=0"]
    assert await count(weighted, balancer=SmoothWeighted(), calls=40) == {"a": 30, "b": 10}
    assert "c" not in await count(weighted, balancer=WeightedRandom(rng=RNG))
    keyed = (
        ConsistentHash(by_argument("sku"), bound=1.25, floor=8, rng=RNG),
        ConsistentHash(key),
        IpHash(own=None, forwarded="x-forwarded-for", bound=math.inf, rng=RNG),
    )
    for balancer in keyed:
        assert len(await count([a, b, c], balancer=balancer)) == 1
    for balancer in (
        PowerOfTwo(rng=RNG, force_s=3.0, clock=None),
        LeastInFlight(rng=RNG),
        ShortestResponse(rng=RNG, clock=None),
        LeastLoaded(rng=RNG, lag_s=0.01),
    ):
        assert (await count([a, b, c], balancer=balancer)).total() == 30
    latest = Latest()
    assert isinstance(latest, ClockAware)
    assert isinstance(PowerOfTwo(), ClockAware)
    for own in (First(), latest):
        assert len(await count([a, b, c], balancer=own)) == 1


async def routers(a: str, b: str, c: str) -> None:
    zones = [f"{a}?zone=eu", f"{b}?zone=eu", f"{c}?zone=us"]
    near = PreferZone("eu", label="zone", min_nodes=1, min_share=0.5)
    assert set(await count(zones, routers=[near])) <= {"a", "b"}
    tagged = [a, b, f"{c}?tag=ada"]
    by_tag = ByTag("tag", label="tag", fallback=True)
    assert set(await count(tagged, routers=[by_tag])) <= {"a", "b"}
    assert set(await count(tagged, routers=[ByTag(metadata="tag")], metadata={"tag": "ada"})) == {"c"}
    sticky = Sticky(by_metadata("session"), max_keys=10, rng=RNG)
    assert len(await count([a, b, c], routers=[sticky], metadata={"session": "1"})) == 1
    assert len(await count([a, b, c], routers=[Subset("client-7", size=1)])) == 1
    assert set(await count([f"{a}?rests=1", b, c], routers=[NotResting()])) <= {"b", "c"}
    some = subset(["tcp://a:1", "tcp://b:1", "tcp://c:1"], "client-7", 2)
    assert len(some) == 2


async def versions(a: str) -> None:
    from rpcfw.registry import MemoryRegistry

    @rpcfw.service("hall.Greeter", version="2.1")
    class NewGreeter(Greeter):
        pass

    registry = MemoryRegistry()
    async with (
        rpcfw.serve(Greeter("old")) as old,
        rpcfw.serve(NewGreeter("new")) as new,
        rpcfw.register(old, registry),
        rpcfw.register(new, registry),
    ):
        for router, answering in (
            (ByVersion("2", metadata=None), {"new"}),
            (Canary({"2.1": 0.0}, key=None, rng=RNG), {"old"}),
            (Canary({"2.1": 1.0}, key=by_metadata("user")), {"new"}),
        ):
            options = rpcfw.ClusterOptions(routers=[router], attempt_s=5.0)
            async with rpcfw.connect(registry, cluster=options) as client:
                await client.ready(Greeter, nodes=2)
                greeter = rpcfw.with_options(client.stub(Greeter), metadata={"user": "ada"})
                assert {await greeter.where() for _ in range(10)} == answering


def statistics() -> None:
    told = Statistics(window_s=30.0, decay_s=1.0)
    told.succeeded(1.0, 0.010)
    told.failed(2.0, 0.020)
    assert (told.successes, told.failures, told.consecutive_failures, told.in_flight) == (1, 1, 1, 0)
    assert told.latency_s(2.0) > 0
    assert told.window(2.0)
    told.forget()


async def main() -> None:
    statistics()
    servers = [await rpcfw.serve(Greeter(name)).start() for name in ("a", "b", "c")]
    a, b, c = (str(server.endpoint) for server in servers)
    await balancers(a, b, c)
    await routers(a, b, c)
    await versions(a)
    for server in servers:
        await server.drain()


if __name__ == "__main__":
    asyncio.run(main())
