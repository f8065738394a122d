"""A client that reads several registries at once."""

import asyncio
import collections
import contextlib
import uuid

import pytest

import rpcfw
from rpcfw import naming
from rpcfw.balancer import RoundRobin
from rpcfw.config import TrafficRules
from rpcfw.registry import MemoryRegistry, MemoryStore, Registration, StaticRegistry
from rpcfw.registry.union import RegistryUnion
from rpcfw.testing import simulate
from tests.naming.places import QUIET, Shop
from tests.registry.kubernetes.cluster import endpoint_slice, pod
from tests.registry.kubernetes.test_watch import kube, own_environment  # noqa: F401  # fixtures
from tests.registry.name_server import own_name_server

SHOP = rpcfw.spec_of(Shop).name
GRACE_S = rpcfw.ClusterOptions().stale_node_grace_s


class Fed:
    """A registry that yields the lists that a test feeds it. None ends its watch."""

    problem = ""

    def __init__(self, **attributes):
        self.lists = asyncio.Queue()
        vars(self).update(attributes)

    async def watch(self, service):
        while (entries := await self.lists.get()) is not None:
            if isinstance(entries, Exception):
                raise entries
            yield frozenset(entries)


def entry(port, **fields):
    return Registration(SHOP, rpcfw.Endpoint.parse(f"tcp://127.0.0.1:{port}"), **fields)


async def merged(*lists):
    members = [Fed() for _ in lists]
    for member, entries in zip(members, lists, strict=True):
        member.lists.put_nowait(entries)
    async with contextlib.aclosing(RegistryUnion(members, [], 0).watch(SHOP)) as snapshots:
        return await anext(snapshots)


async def shop(stack, name, *registries, **options):
    """Start a server, and register it until the stack is closed."""
    server = await stack.enter_async_context(rpcfw.serve(Shop(name), limits=QUIET))
    for registry in registries:
        registration = await stack.enter_async_context(rpcfw.register(server, registry, **options))
        await registration.registered.wait()
    return server


async def answers(client):
    return collections.Counter([await client.stub(Shop).who() for _ in range(12)])


def connect(*registries, **arguments):
    return rpcfw.connect(*registries, balancer=RoundRobin(), **arguments)


def simulated(scenario):
    async def main(simulation):
        async with contextlib.AsyncExitStack() as stack:
            await scenario(stack)

    simulate(main, seed=1)


@pytest.fixture
async def stack():
    async with contextlib.AsyncExitStack() as stack:
        yield stack


# Merging


async def test_at_one_address_the_newest_process_wins_and_then_the_first_registry():
    first = [entry(1, version="first", started_at=5), entry(2, version="first", started_at=5)]
    second = [entry(1, version="second", started_at=5), entry(2, version="second", started_at=6)]
    assert await merged(first, second) == {first[0], second[1]}


async def test_priorities_only_rank_the_servers_of_one_registry():
    found = await merged([entry(1, priority=10), entry(2, priority=20)], [entry(3)])
    assert {each.endpoint.port: each.priority for each in found} == {1: 0, 2: 10, 3: 0}


async def test_an_ended_watch_keeps_its_list_and_the_last_one_ends_the_union():
    first, second = Fed(), Fed()
    snapshots = RegistryUnion([first, second], [], 0).watch(SHOP)
    first.lists.put_nowait([entry(1)])
    first.lists.put_nowait(None)
    async with asyncio.timeout(5):
        assert await anext(snapshots) == {entry(1)}
        second.lists.put_nowait([entry(2)])
        assert await anext(snapshots) == {entry(1), entry(2)}
        second.lists.put_nowait(None)
        assert [each async for each in snapshots] == []


async def test_a_watch_that_raises_is_logged_and_started_again(caplog):
    faulty = Fed()
    faulty.lists.put_nowait(KeyError("bug"))
    faulty.lists.put_nowait([entry(1)])
    async with contextlib.aclosing(RegistryUnion([faulty, Fed()], [], 0).watch(SHOP)) as snapshots:
        assert await anext(snapshots) == {entry(1)}
    assert f"'rpcfw watch {SHOP}': KeyError: 'bug'" in caplog.text


def test_removals_are_only_final_if_they_are_in_every_registry():
    kubernetes, file = Fed(authoritative=True), Fed(empty_is_deliberate=True)
    for members, expected in [
        ([kubernetes, kubernetes], (True, True)),
        ([kubernetes, file], (False, True)),
        ([kubernetes, Fed()], (False, False)),
    ]:
        union = RegistryUnion(members, [], 0)
        assert (union.authoritative, union.empty_is_deliberate) == expected


def test_requests_for_a_lookup_reach_the_registries_that_poll():
    asked = []
    RegistryUnion([Fed(), Fed(resolve_now=asked.append)], [], 0).resolve_now(SHOP)
    assert asked == [SHOP]


# Kinds of registry


async def test_srv_records_share_the_calls_with_another_registry(stack):
    dns, other = await stack.enter_async_context(own_name_server()), MemoryRegistry()
    servers = [await shop(stack, "dns"), await shop(stack, "both", other), await shop(stack, "standby")]
    await shop(stack, "other", other)
    records = [
        ("_shop._tcp.test", "SRV", f"{priority} 1 {server.endpoint.port} a.test.")
        for server, priority in zip(servers, (10, 10, 20), strict=True)
    ]
    await dns.serve([*records, ("a.test", "A", "127.0.0.1")])
    client = await stack.enter_async_context(connect(f"dns://127.0.0.1:{dns.port}/_shop._tcp.test", other))
    async with asyncio.timeout(30):
        while sum(node.available for node in client.nodes) < 4:
            client.watch(Shop)
            await asyncio.sleep(0.01)
    assert await answers(client) == {"dns": 4, "both": 4, "other": 4}


async def test_pods_share_the_calls_with_another_registry(stack, kube):  # noqa: F811
    other = MemoryRegistry()
    servers = [await shop(stack, "pod"), await shop(stack, "both", other)]
    await shop(stack, "other", other)
    kube.slices = [
        endpoint_slice(str(each.endpoint.port), [pod("127.0.0.1")], [("rpc", each.endpoint.port)])
        for each in servers
    ]
    async with connect(f"kubernetes://default/greeter?api_server={kube.url}", other) as client:
        await client.ready(Shop, nodes=3, timeout_s=30)
        assert await answers(client) == {"pod": 4, "both": 4, "other": 4}


async def test_zeroconf_shares_the_calls_with_the_built_in_registry(stack):
    zeroconf = f"zeroconf://?group={uuid.uuid4().hex}"
    registry = await stack.enter_async_context(naming.serve("tcp://127.0.0.1:0"))
    built_in = f"rpcfw://127.0.0.1:{registry.endpoint.port}"
    await asyncio.gather(
        shop(stack, "old", zeroconf), shop(stack, "both", zeroconf, built_in), shop(stack, "new", built_in)
    )
    async with connect(zeroconf, built_in) as client:
        await client.ready(Shop, nodes=3, timeout_s=30)
        assert await answers(client) == {"old": 4, "both": 4, "new": 4}


# Outages


def test_a_registry_that_is_down_at_the_start_joins_later():
    async def scenario(stack):
        old, new = MemoryStore(), MemoryStore()
        await shop(stack, "old", MemoryRegistry(old))
        await shop(stack, "new", MemoryRegistry(new))
        old.stop()
        async with connect(MemoryRegistry(old), MemoryRegistry(new)) as client:
            assert await answers(client) == {"new": 12}
            old.start()
            await client.ready(Shop, nodes=2, timeout_s=30)
            assert await answers(client) == {"old": 6, "new": 6}

    simulated(scenario)


def test_a_registry_that_goes_down_keeps_its_list_while_the_other_changes():
    async def scenario(stack):
        old, new = MemoryStore(), MemoryStore()
        await shop(stack, "old", MemoryRegistry(old))
        async with connect(MemoryRegistry(old), MemoryRegistry(new)) as client:
            assert await answers(client) == {"old": 12}
            old.stop(forget=True)
            await shop(stack, "new", MemoryRegistry(new))
            await asyncio.sleep(3 * GRACE_S)
            assert await answers(client) == {"old": 6, "new": 6}

    simulated(scenario)


@pytest.mark.parametrize(("other_lists_one", "at_last"), [(True, {"new": 12}), (False, {"old": 12})])
def test_the_servers_of_a_registry_that_lost_its_data_stay_until_others_can_take_over(
    other_lists_one, at_last
):
    async def scenario(stack):
        old, new = Fed(), MemoryRegistry()
        if other_lists_one:
            await shop(stack, "new", new)
        server = await shop(stack, "old")
        old.lists.put_nowait([Registration(SHOP, server.endpoint)])
        async with connect(old, new) as client:
            await client.ready(Shop, nodes=1 + other_lists_one)
            old.lists.put_nowait([])
            await asyncio.sleep(GRACE_S / 2)
            assert "old" in await answers(client)
            await asyncio.sleep(3 * GRACE_S)
            assert await answers(client) == at_last

    simulated(scenario)


@pytest.mark.parametrize(
    ("attributes", "lists", "message"),
    [
        ({"problem": "cannot reach old"}, [], "has not answered yet: cannot reach old"),
        ({"empty_list_hint": "only this host"}, [[]], f"lists no servers for {SHOP}; only this host"),
    ],
)
def test_an_error_has_the_reason_that_one_registry_gives(attributes, lists, message):
    async def scenario(stack):
        old = Fed(**attributes)
        for entries in lists:
            old.lists.put_nowait(entries)
        async with connect(MemoryRegistry(), old) as client:
            with pytest.raises(rpcfw.RpcError, match=message):
                await client.stub(Shop).who()

    simulated(scenario)


@pytest.mark.parametrize("clients_first", [True, False])
def test_two_deploys_move_to_another_registry_without_a_failed_call(clients_first):
    async def scenario(stack):
        old, new = MemoryStore(), MemoryStore()
        running, calls = {}, collections.Counter()

        async def call(client, stopping):
            while not stopping.is_set():
                calls[await client.stub(Shop).who()] += 1
                await asyncio.sleep(0.05)

        async def replace(name, stores):
            process = await stack.enter_async_context(contextlib.AsyncExitStack())
            registries = [MemoryRegistry(store) for store in stores]
            if name == "client":
                client = await process.enter_async_context(connect(*registries, retry=None))
                stopping = asyncio.Event()
                process.push_async_callback(asyncio.gather, asyncio.create_task(call(client, stopping)))
                process.callback(stopping.set)
            else:
                await shop(process, name, *registries)
            await asyncio.sleep(1)
            if name in running:
                await running[name].aclose()
            running[name] = process
            await asyncio.sleep(1)

        for name in ("a", "b", "client"):
            await replace(name, [old])
        for stores in ([old, new], [new]):
            for name in ("client", "a", "b") if clients_first else ("a", "b", "client"):
                await replace(name, stores)
        old.stop(forget=True)
        calls.clear()
        await asyncio.sleep(2 * GRACE_S)
        assert calls.keys() == {"a", "b"}

    simulated(scenario)


# Traffic rules


async def test_traffic_rules_select_among_the_servers_of_all_registries(stack, tmp_path):
    old, new = MemoryRegistry(MemoryStore()), MemoryRegistry(MemoryStore())
    disabled = await shop(stack, "disabled", old, new)
    await shop(stack, "old", old)
    await shop(stack, "canary", new, labels={"tag": "canary"})
    (tmp_path / "rules.toml").write_text(
        f'[rpcfw.rules.services."{SHOP}"]\n'
        f'disabled."{disabled.endpoint.address}" = true\n'
        'route.acme = { metadata.tenant = "acme", labels.tag = "canary" }\n'
    )
    async with connect(old, new, rules=TrafficRules(tmp_path / "rules.toml")) as client:
        acme = rpcfw.with_options(client.stub(Shop), metadata={"tenant": "acme"})
        assert {await acme.who() for _ in range(6)} == {"canary"}
        assert await answers(client) == {"old": 6, "canary": 6}


async def test_the_first_call_waits_for_a_slower_registry_that_has_the_servers_of_its_route(stack, tmp_path):
    old, slow = MemoryRegistry(), Fed()
    await shop(stack, "old", old)
    canary = rpcfw.Endpoint.parse(f"{(await shop(stack, 'canary')).endpoint}?tag=canary")
    (tmp_path / "rules.toml").write_text(
        f'[rpcfw.rules.services."{SHOP}"]\nroute.acme = {{ metadata.tenant = "acme", labels.tag = "canary" }}\n'
    )
    cluster = rpcfw.ClusterOptions(first_call_wait_s=30, wait_s=30)
    async with connect(old, slow, rules=TrafficRules(tmp_path / "rules.toml"), cluster=cluster) as client:
        asyncio.get_running_loop().call_later(0.05, slow.lists.put_nowait, [Registration(SHOP, canary)])
        assert await rpcfw.with_options(client.stub(Shop), metadata={"tenant": "acme"}).who() == "canary"


# Arguments and closing


@pytest.mark.parametrize(
    ("other", "message"),
    [
        ("tcp://127.0.0.1:1", "the endpoint 'tcp://127.0.0.1:1' with a registry.*static://"),
        (rpcfw.Endpoint.parse("tcp://127.0.0.1:1"), "the endpoint 'tcp://127.0.0.1:1' with a registry"),
        ("rpcfw://127.0.0.1:1/stock", "'rpcfw://127.0.0.1:1/stock' names one server"),
        ("redsi://127.0.0.1:1", "did you mean redis://"),
        ("static://127.0.0.1:1?scheme=grpc&keepalive_s=20", "same keepalive options"),
    ],
)
def test_what_cannot_join_a_union_is_named(other, message):
    with pytest.raises(ValueError, match=message):
        rpcfw.connect("static://127.0.0.1:2?scheme=grpc&keepalive_s=30", other)


async def test_the_client_class_takes_a_list_of_one_registry(stack):
    server = await shop(stack, "one")
    async with rpcfw.Client([StaticRegistry([server.endpoint])]) as client:
        assert await client.stub(Shop).who() == "one"


async def test_closing_ends_every_watch_and_only_closes_what_the_client_opened(stack):
    registry = await stack.enter_async_context(naming.serve("tcp://127.0.0.1:0"))
    url, given = f"rpcfw://127.0.0.1:{registry.endpoint.port}", MemoryRegistry()
    await shop(stack, "given", given)
    async with connect(url, given, url) as client:
        await client.stub(Shop).who()
    assert not [task for task in asyncio.all_tasks() if task.get_name().startswith("rpcfw watch")]
    assert await given.services() >= {SHOP}


async def test_an_error_in_closing_one_registry_does_not_leave_another_open():
    closed = []

    async def fail():
        raise OSError("bug")

    async def close():
        await asyncio.sleep(0.01)
        closed.append(True)

    members = [Fed(close=close), Fed(close=fail), Fed(close=close)]
    with pytest.raises(OSError, match="bug"):
        await RegistryUnion(members, members, 0).close()
    assert closed == [True, True]


def test_a_client_opens_its_registries_again_on_a_later_loop():
    with rpcfw.blocking.serve(Shop("a")) as a, rpcfw.blocking.serve(Shop("b")) as b:
        client = connect(*(f"static://127.0.0.1:{each.endpoint.port}" for each in (a, b)))

        async def call():
            await client.ready(Shop, nodes=2, timeout_s=30)
            return await answers(client)

        assert [asyncio.run(call()) for _ in range(2)] == [{"a": 6, "b": 6}] * 2
