"""Each balancer keeps its promises in new, busy, steady and blocking clients."""

import asyncio
import contextlib
from collections import Counter

import pytest

import rpcfw
import rpcfw.blocking
from rpcfw import balancer
from rpcfw.router import ByTag, PreferZone
from rpcfw.testing import simulate
from tests.balancer.nodes import FakeNode
from tests.client.cluster.simulated import Named, assert_shares, compute, on_client, start, start_three, url

pytestmark = pytest.mark.scenarios

CALLS = 200
WEIGHTS = {"drained": 0, "a": 10, "b": 25, "c": 65}
BALANCERS = {
    "default": lambda: None,
    "RoundRobin": balancer.RoundRobin,
    "SmoothWeighted": balancer.SmoothWeighted,
    "WeightedRandom": balancer.WeightedRandom,
    "LeastInFlight": balancer.LeastInFlight,
    "ShortestResponse": balancer.ShortestResponse,
    "LeastLoaded": balancer.LeastLoaded,
    "ConsistentHash": lambda: balancer.ConsistentHash(balancer.by_argument("key")),
    "IpHash": lambda: balancer.IpHash(own="10.0.0.7"),
}
ADAPTIVE = {"default", "ShortestResponse", "LeastLoaded"}
KINDS = ["one call", "busy", "steady"]


def make_calls(kind, connect, count, metadata=None):
    """Return the server of each call. The nearest server is `drained`."""

    async def scenario(simulation):
        await start(simulation, "drained", 0.0001)
        await start_three(simulation)

        async def program():
            names = []
            while len(names) < count:
                async with connect() as client:
                    stub = rpcfw.with_options(client.stub(Named), metadata=metadata or {})
                    for _ in range(1 if kind == "one call" else count):
                        names.append(await stub.name(str(len(names))))
                        if kind == "busy":
                            await compute(simulation, 0.05)
                            await asyncio.sleep(0.03)
            return names

        return await on_client(simulation, program)

    return simulate(scenario, 1)


def check(policy, names, urls, *, has_measurements):
    counts = Counter(names)
    if policy in ("ConsistentHash", "IpHash"):
        nodes = [FakeNode(name, weight) for name, weight in WEIGHTS.items()]
        for node, address in zip(nodes, urls, strict=True):
            node.endpoint = rpcfw.Endpoint.parse(address)
        method = rpcfw.spec_of(Named).methods["name"]
        calls = [rpcfw.Call(method, (str(key), 0.0)) for key in range(len(names))]
        assert names == [BALANCERS[policy]().pick(nodes, call).name for call in calls]
    elif policy == "RoundRobin":
        assert_shares(counts, {name: bool(weight) for name, weight in WEIGHTS.items()})
    elif policy in ADAPTIVE and has_measurements:
        # `a` has the lowest latency, also per unit of weight. `LeastLoaded` ignores latency.
        assert counts.most_common(1)[0][0] == ("c" if policy == "LeastLoaded" else "a")
        assert not counts["drained"]
    else:
        assert_shares(counts, WEIGHTS)


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("policy", BALANCERS)
def test_calls_follow_weights_and_keys(policy, kind):
    urls = [url(name, f"weight={weight}") for name, weight in WEIGHTS.items()]
    names = make_calls(kind, lambda: rpcfw.connect(*urls, balancer=BALANCERS[policy]()), CALLS)
    check(policy, names, urls, has_measurements=kind != "one call")


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("policy", BALANCERS)
def test_calls_follow_tags_and_zones(policy, kind):
    wanted = "tag=beta&zone=eu"
    urls = url("drained", "zone=eu"), url("a", "tag=beta&zone=us"), url("b", wanted), url("c", wanted)

    def connect():
        cluster = rpcfw.ClusterOptions(routers=[ByTag(), PreferZone("eu")])
        return rpcfw.connect(*urls, balancer=BALANCERS[policy](), cluster=cluster)

    assert set(make_calls(kind, connect, 20, {"tag": "beta"})) <= {"b", "c"}


@pytest.mark.parametrize("policy", ["RoundRobin", "SmoothWeighted"])
def test_a_rotation_skips_no_node_with_several_connections_per_node(policy):
    options = rpcfw.ConnectionOptions(pool_size=2)
    names = make_calls(
        "steady", lambda: rpcfw.connect(url("a"), url("b"), balancer=BALANCERS[policy](), options=options), 20
    )
    assert Counter(names) == {"a": 10, "b": 10}


@pytest.mark.slow
@pytest.mark.long_cases
@pytest.mark.parametrize("policy", ["default", "RoundRobin", "SmoothWeighted", "ConsistentHash", "IpHash"])
def test_the_first_calls_of_blocking_clients_follow_weights_and_keys(policy):
    with contextlib.ExitStack() as stack:
        urls = []
        for name, weight in WEIGHTS.items():
            server = stack.enter_context(rpcfw.blocking.serve(Named(name)))
            urls.append(f"{server.endpoint.address}?weight={weight}")
        patient = rpcfw.ClusterOptions(first_call_wait_s=30, attempt_s=30, wait_s=30)
        names = []
        for key in range(CALLS):
            with rpcfw.blocking.connect(
                *urls, balancer=BALANCERS[policy](), cluster=patient, timeout_s=60
            ) as client:
                names.append(client.stub(Named).name(str(key)))
    check(policy, names, urls, has_measurements=False)
