"""A client of several servers: its options, events, nodes, routes; a registry; servers that join and leave."""

import asyncio

from greeting import Greeter

import rpcfw
from rpcfw.balancer import RoundRobin
from rpcfw.breaker import ConsecutiveFailures, is_failure
from rpcfw.detector import HeartbeatTimeout, OutlierRules
from rpcfw.registry import MemoryRegistry, MemoryStore
from rpcfw.router import PreferZone

QUIET = rpcfw.Limits(block_threshold_s=None)


async def options(addresses: list[str]) -> None:
    events: list[rpcfw.ClusterEvent] = []
    given = rpcfw.ClusterOptions(
        routers=[PreferZone("eu", min_share=0.0)],
        heartbeat_s=3.0,
        max_missed_heartbeats=3,
        detector=lambda: HeartbeatTimeout(3.0, 3),
        attempt_s=5.0,
        max_backoff_s=0.75,
        wait_s=2.0,
        stale_node_grace_s=10.0,
        breaker=ConsecutiveFailures,
        method_breaker=lambda: ConsecutiveFailures(3),
        is_failure=is_failure,
        outlier=OutlierRules(),
        subset=10,
        warm_up_s=0.0,
        on_event=events.append,
    )
    assert isinstance(given.new_detector(), HeartbeatTimeout)
    async with rpcfw.connect(*addresses, balancer=RoundRobin(), cluster=given) as client:
        greeter = client.stub(Greeter)
        client.watch(Greeter)
        await client.ready(Greeter, nodes=3)
        route = rpcfw.CallRoute()
        assert await rpcfw.with_options(greeter, route=route).where() == "b"
        assert len(route.tried) == 1
        assert [note.who for note in route.notes] == ["router", "balancer"]
        assert "PreferZone" in str(route)
        assert route.notes[0].what
        assert route.notes[0].at > 0
        pinned = rpcfw.CallRoute(pinned=addresses[0].partition("?")[0])
        assert await rpcfw.with_options(greeter, route=pinned).where() == "a"
        pinned = rpcfw.CallRoute(pinned=rpcfw.Endpoint.parse(addresses[2]))
        assert await rpcfw.with_options(greeter, route=pinned).where() == "c"
        assert (pinned.pinned, pinned.every) == (addresses[2].partition("?")[0], False)

        node = next(node for node in client.nodes if node.labels["zone"] == "eu")
        assert node.endpoint.address == route.tried[0]
        assert (node.version, node.weight, node.available, node.in_flight) == ("1.0", 100, True, 0)
        assert node.statistics.successes == 1
        assert not node.reported or "lag_s" in node.reported
        assert len(client.channels) == 3
        up = rpcfw.EventKind.UP, node.endpoint.address
        assert client.event_counts[up] == 1
    event = next(event for event in events if event.kind is rpcfw.EventKind.UP)
    assert (event.service, event.reason) == ("", "connected")
    assert event.endpoint
    assert event.at > 0
    assert "up: connected" in str(event)


async def registry(a: rpcfw.Server, b: rpcfw.Server) -> None:
    store = MemoryStore(lease_s=10.0)
    joining = rpcfw.register(a, MemoryRegistry(store), advertise=a.endpoint, weight=50, labels={"zone": "eu"})
    async with joining, rpcfw.connect(MemoryRegistry(store)) as client:
        await joining.registered.wait()
        assert [registration.service for registration in joining.registrations] == ["hall.Greeter"]
        assert joining.refusal("tcp://10.0.0.1:7000") == ""
        greeter = client.stub(Greeter)
        assert await greeter.where() == "a"
        (node,) = client.nodes
        assert (node.weight, node.version, dict(node.labels)) == (50, "1.0", {"zone": "eu"})
        async with rpcfw.register(b, MemoryRegistry(store)):
            await client.ready(Greeter, nodes=2)
            await joining.leave()
            await a.drain()  # no call fails
            assert {await greeter.where() for _ in range(10)} == {"b"}


async def main() -> None:
    servers = {name: await rpcfw.serve(Greeter(name), limits=QUIET).start() for name in ("a", "b", "c")}
    zones = {"a": "us", "b": "eu", "c": "us"}
    await options([f"{server.endpoint}?zone={zones[name]}" for name, server in servers.items()])
    await registry(servers["a"], servers["b"])
    for server in servers.values():
        await server.drain()


if __name__ == "__main__":
    asyncio.run(main())
