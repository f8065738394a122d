"""A client of a large service connects at a bounded rate, and its calls do not suffer from that."""

import asyncio
import contextlib
import json

import pytest

import rpcfw
from rpcfw._client.cluster import known_nodes, pacing
from rpcfw.breaker import ConsecutiveFailures
from rpcfw.config import TrafficRules
from rpcfw.middleware import Broadcast
from rpcfw.registry import StaticRegistry
from rpcfw.router import ByTag
from rpcfw.transport import MemoryTransport
from tests.client.cluster.fleet import Desk
from tests.client.cluster.listing import Listing, entry
from tests.support.virtual_time import virtual_time, wakeups_within

pytestmark = pytest.mark.scenarios

URLS = [f"mem://n{number}" for number in range(100)]


@pytest.fixture(autouse=True)
def low_rates(monkeypatch):
    """Make 100 nodes take as long as 2,500 would."""
    monkeypatch.setattr(pacing, "BURST", 4)
    monkeypatch.setattr(known_nodes, "MAX_UNPACED", 20)
    monkeypatch.setattr(known_nodes, "FIRST_ATTEMPTS_PER_S", 20)
    monkeypatch.setattr(pacing, "FAILED_RETRIES_PER_S", 4)


class Network(MemoryTransport):
    def __init__(self):
        super().__init__()
        self.attempts = []

    async def connect(self, endpoint, receiver):
        self.attempts.append(endpoint.address)
        return await super().connect(endpoint, receiver)

    def serve(self, urls, name="a"):
        return rpcfw.serve(Desk(name), listen=urls, transports={"mem": self})

    def client(self, listed=URLS, **options):
        return rpcfw.connect(StaticRegistry(listed), transports={"mem": self}, retry=None, **options)


@virtual_time
async def test_the_first_call_does_not_wait_for_the_other_nodes():
    network = Network()
    async with network.serve(URLS), network.client() as client:
        await client.stub(Desk).who()
        assert len(network.attempts) == 4
        await asyncio.sleep(1.01)
        assert len(network.attempts) == 24
        await client.ready(Desk, nodes=100)
    assert sorted(network.attempts) == sorted(URLS)


@virtual_time
async def test_clients_connect_in_different_orders():
    networks = [Network(), Network()]
    for network in networks:
        async with network.client() as client:
            client.watch(Desk)
            await asyncio.sleep(1)
    assert networks[0].attempts[:10] != networks[1].attempts[:10]


@virtual_time
async def test_a_call_waits_until_all_nodes_were_tried():
    network = Network()
    async with network.client() as client:
        with pytest.raises(rpcfw.RpcError, match="no server is reachable"):
            await client.stub(Desk).who()
    assert set(network.attempts) == set(URLS)


@virtual_time
async def test_dead_nodes_are_all_retried_at_a_bounded_rate():
    network = Network()
    async with network.client() as client:
        client.watch(Desk)
        await asyncio.sleep(120)
        network.attempts.clear()
        await asyncio.sleep(30)
    assert len(network.attempts) <= 4 * 30 + 1
    assert set(network.attempts) == set(URLS)


@virtual_time
async def test_a_restarted_node_overtakes_those_that_died_earlier():
    network = Network()
    async with network.client() as client:
        async with network.serve(URLS[0]):
            await client.ready(Desk)
            await asyncio.sleep(120)
        await asyncio.sleep(1)
        async with network.serve(URLS[0], "restarted"):
            assert await client.stub(Desk).who() == "restarted"


@virtual_time
async def test_successful_retries_do_not_count_toward_the_rate():
    network = Network()
    async with network.client() as client:
        client.watch(Desk)
        await asyncio.sleep(10)
        async with network.serve(URLS):
            await asyncio.sleep(3)
            assert all(node.available for node in client.nodes)


@virtual_time
async def test_a_pinned_call_does_not_wait_for_its_turn():
    network = Network()
    async with network.serve(URLS), network.client() as client:
        for url in URLS[:10]:
            await rpcfw.with_options(client.stub(Desk), route=rpcfw.CallRoute(pinned=url)).who()
        assert len(network.attempts) <= 14


@virtual_time
async def test_a_broadcast_reaches_every_node():
    network = Network()
    async with network.serve(URLS), network.client(middleware=[Broadcast("tests.Desk.who")]) as client:
        await client.stub(Desk).who()
        assert [node.statistics.successes for node in client.nodes] == [1] * 100


class ByShard:
    def route(self, nodes, call):
        return [node for node in nodes if "shard" in node.labels]


@pytest.mark.parametrize(("label", "others"), [("tag", 100), ("tenant", 100), ("shard", 30)])
@virtual_time
async def test_a_router_finds_the_only_node_with_a_label(label, others):
    network = Network()
    cluster = rpcfw.ClusterOptions(routers=[ByShard() if label == "shard" else ByTag(label=label)])
    async with (
        network.serve(URLS),
        network.serve("mem://blue", "blue"),
        network.client([*URLS[:others], f"mem://blue?{label}=blue"], cluster=cluster) as client,
    ):
        assert await rpcfw.with_options(client.stub(Desk), metadata={"tag": "blue"}).who() == "blue"


@virtual_time
async def test_a_large_service_does_not_delay_a_small_one_on_the_same_servers():
    @rpcfw.service("tests.Large")
    class Large:
        async def get(self) -> None: ...

    network = Network()
    async with network.serve(URLS), network.client({"tests.Large": URLS, "tests.Desk": URLS[:3]}) as client:
        await client.ready(Large)
        await client.ready(Desk, nodes=3)
        assert len(network.attempts) <= 7


@virtual_time
async def test_a_mass_failure_does_not_delay_a_node_that_died_earlier():
    network = Network()
    async with network.client() as client:
        async with network.serve(URLS[1:]):
            await client.ready(Desk, nodes=99)
            await asyncio.sleep(40)
        await asyncio.sleep(1)
        async with network.serve(URLS[0], "back"):
            assert await client.stub(Desk).who() == "back"


@pytest.mark.parametrize("pool", ["blue", "gone"])
async def test_a_rule_does_not_wait_for_the_queue(pool, tmp_path, monkeypatch, caplog):
    monkeypatch.setattr(known_nodes, "FIRST_ATTEMPTS_PER_S", 0)
    route = {"route": {"all": {"labels": {"pool": pool}}}}
    (path := tmp_path / "rules.json").write_text(
        json.dumps({"rpcfw": {"rules": {"services": {"tests.Desk": route}}}})
    )
    network = Network()
    options = {"rules": TrafficRules(path), "wait_for_ready": True, "timeout_s": 30}
    async with (
        network.serve(URLS),
        network.serve("mem://blue"),
        network.client([*URLS, "mem://blue?pool=blue"], **options) as client,
    ):
        route = rpcfw.CallRoute()
        await rpcfw.with_options(client.stub(Desk), route=route).who()
    assert route.tried == ["mem://blue"] or pool == "gone"
    assert len(network.attempts) <= 5


@virtual_time
async def test_a_small_service_connects_to_all_nodes_at_once():
    network = Network()
    async with network.serve(URLS), network.client(URLS[:20]) as client:
        await client.stub(Desk).who()
        assert len(network.attempts) == 20


@virtual_time
async def test_a_waiting_call_speeds_up_the_retries():
    network = Network()
    async with network.client(URLS[:20]) as client:
        client.watch(Desk)
        await asyncio.sleep(60)
        async with network.serve(network.attempts[-2], "back"):
            assert await client.stub(Desk).who() == "back"


@virtual_time
async def test_a_first_retry_overtakes_those_of_a_mass_failure():
    network = Network()
    async with network.serve(URLS[0]) as server, network.client() as client:
        await client.ready(Desk)
        await asyncio.sleep(10)
        for connection in [*server._connections]:
            connection.session.link.abort()
        await asyncio.sleep(1)
        assert network.attempts.count(URLS[0]) == 2


@virtual_time
async def test_a_node_that_is_removed_while_it_is_queued_never_connects():
    network = Network()
    async with network.client() as client:
        pool = client._cluster.watch("tests.Desk")
        await asyncio.sleep(0.01)
        pool.update([])
        await asyncio.sleep(10)
        assert not [task for task in asyncio.all_tasks() if task.get_name().startswith("rpcfw peer")]


@virtual_time
async def test_nodes_that_join_later_also_connect_at_the_bounded_rate():
    network, registry = Network(), Listing()
    async with rpcfw.connect(registry, transports={"mem": network}) as client:
        client.watch(Desk)
        await asyncio.sleep(10)
        registry.publish(*(entry(f"n{number}") for number in range(30)))
        await asyncio.sleep(0.01)
        assert len(network.attempts) == 4


class DistantNetwork(Network):
    async def connect(self, endpoint, receiver):
        await asyncio.sleep(0.8)
        return await super().connect(endpoint, receiver)


@virtual_time
async def test_a_broadcast_waits_for_the_attempts_that_left_the_queue_last():
    network, urls = DistantNetwork(), URLS[:24]  # the queue is empty after 1 s
    options = {"middleware": [Broadcast(result="all")], "cluster": rpcfw.ClusterOptions(wait_s=1.2)}
    async with network.serve(urls), network.client(urls, **options) as client:
        assert await client.stub(Desk).who() == dict.fromkeys(urls, "a")


@pytest.mark.parametrize(
    ("situation", "attempts_per_s"),
    [
        ("no call", 4),
        ("a call waits", 20),
        ("the breaker is open", 20),
        ("a call waits for a second node", 4),
    ],
)
@virtual_time
async def test_retries_are_only_faster_while_calls_have_no_node(situation, attempts_per_s):
    network = Network()
    cluster = rpcfw.ClusterOptions(breaker=lambda: ConsecutiveFailures(1))
    async with contextlib.AsyncExitStack() as stack:
        if situation == "a call waits for a second node":
            await stack.enter_async_context(network.serve(URLS[0]))
        client = await stack.enter_async_context(network.client(URLS[:20], cluster=cluster))
        client.watch(Desk)
        await asyncio.sleep(2)
        if situation == "the breaker is open":
            with pytest.raises(rpcfw.RpcError, match="no server is reachable"):
                await client.stub(Desk).who()
        network.attempts.clear()
        if situation.startswith("a call waits"):
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(client.ready(Desk, nodes=2), 2)
        else:
            await asyncio.sleep(2)
        assert len(network.attempts) == pytest.approx(2 * attempts_per_s, rel=0.25)


@pytest.mark.parametrize(
    ("nodes", "open_for_s"),
    [(100, 0.01), (20, 2), (20, 40)],
    ids=["first attempts", "retries", "late retries"],
)
@virtual_time
async def test_closing_the_client_drops_the_queued_attempts(nodes, open_for_s):
    network = Network()
    async with network.client(URLS[:nodes]) as client:
        client.watch(Desk)
        await asyncio.sleep(open_for_s)
    network.attempts.clear()
    assert await wakeups_within(60) == 0
    assert not network.attempts
