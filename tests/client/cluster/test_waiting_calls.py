"""How long calls and broadcasts wait for a suitable node, and what they report if there is none."""

import asyncio
import contextlib
import math
import re

import pytest

import rpcfw
from rpcfw import CallRoute, ClusterOptions, Code, EventKind, RpcError
from rpcfw._core.interface import spec_of
from rpcfw.balancer import RoundRobin
from rpcfw.breaker import ConsecutiveFailures
from rpcfw.config import TrafficRules
from rpcfw.grpc import Grpc
from rpcfw.health import Status
from rpcfw.registry import Registration
from rpcfw.router import PreferZone
from rpcfw.transport import MemoryTransport
from tests.client.cluster.fleet import Desk, Fleet, shares
from tests.client.cluster.listing import Listing, entry
from tests.config.rules.fleet import Store
from tests.support.harness import QUIET
from tests.support.virtual_time import now, virtual_time

SLOW_S = 0.8


@rpcfw.service("tests.Desk")
class NewDesk(Desk):
    async def added(self) -> str:
        return self.name

    @rpcfw.method(oneway=True)
    async def notify(self) -> None:
        pass


class Site(MemoryTransport):
    """Servers, a registry and a client. A connection to a server whose name starts with `slow` takes `SLOW_S`."""

    def __init__(self, stack):
        super().__init__()
        self.registry = Listing()
        self.store = Store()
        self.desks, self.servers, self.events = {}, {}, []
        self._stack = stack

    async def connect(self, endpoint, receiver):
        if endpoint.address.startswith("mem://slow"):
            await asyncio.sleep(SLOW_S)
        return await super().connect(endpoint, receiver)

    async def start(self, *names, service=Desk):
        for name in names:
            desk = self.desks[name] = service(name)
            self.servers[name] = await self._stack.enter_async_context(
                rpcfw.serve(
                    desk, listen=f"mem://{name}", transports={"mem": self}, limits=QUIET, protocols=[Grpc()]
                )
            )

    async def set_rules(self, **rules):
        await self.store.update(lambda _: {"rpcfw": {"rules": {"services": {"tests.Desk": rules}}}})

    async def stub(self, *entries, rules=None, cluster=None, **options):
        """List the entries, which may be plain names, and return the stub of a new client."""
        self.registry.publish(*(entry(each) if isinstance(each, str) else each for each in entries))
        if rules is not None:
            await self.set_rules(**rules)
            options["rules"] = TrafficRules(self.store)
        options.setdefault("balancer", RoundRobin())
        self.client = await self._stack.enter_async_context(
            rpcfw.connect(
                self.registry,
                transports={"mem": self},
                retry=None,
                cluster=ClusterOptions(on_event=self.events.append, **(cluster or {})),
                **options,
            )
        )
        return self.client.stub(NewDesk)

    def reasons(self, kind):
        return [event.reason for event in self.events if event.kind is kind]


@contextlib.asynccontextmanager
async def site_with(*names, service=Desk):
    async with contextlib.AsyncExitStack() as stack:
        site = Site(stack)
        await site.start(*names, service=service)
        yield site


async def error_of(call):
    with pytest.raises(RpcError) as caught:
        await call
    return caught.value


def broadcasting(stub):
    return stub.with_options(route=CallRoute(every=True))


def at(seconds):
    return pytest.approx(seconds, abs=0.02)


@pytest.mark.parametrize(
    ("options", "cluster", "expected_s"),
    [({"timeout_s": 0.4}, {}, 0.2), ({}, {"wait_s": 0.3}, 0.3), ({}, {}, SLOW_S)],
    ids=["half_of_the_timeout", "wait_s", "all_connected"],
)
@virtual_time
async def test_a_first_call_stops_waiting_for_the_other_nodes(options, cluster, expected_s):
    async with site_with("a", "slow") as site:
        stub = await site.stub("a", "slow", cluster={"first_call_wait_s": 5, **cluster}, **options)
        await stub.who()
        assert now() == at(expected_s)


@virtual_time
async def test_a_slow_connection_does_not_extend_the_wait():
    async with site_with("slow") as site:
        stub = await site.stub("slow", cluster={"wait_s": 0.2})
        assert "mem://slow: not connected" in (await error_of(stub.who())).message
        assert now() == at(0.2)


@pytest.mark.parametrize(("pauses", "expected_s"), [(1, 8), (2, 12)])
@virtual_time
async def test_only_the_first_pause_of_the_client_restarts_the_wait(pauses, expected_s):
    async with site_with() as site:
        stub = await site.stub(timeout_s=60)
        failing = asyncio.create_task(error_of(stub.who()))
        for _ in range(pauses):
            await asyncio.sleep(1)
            asyncio.get_running_loop().jump(5)
        await failing
        assert now() == at(expected_s)


@pytest.mark.parametrize(("pinned", "reason"), [(None, "the registry has not"), ("mem://slow", "mem://slow")])
@virtual_time
async def test_a_route_notes_once_what_its_call_waits_for(pinned, reason):
    async with site_with("slow") as site:
        route = CallRoute(pinned=pinned)
        await (await site.stub("slow")).with_options(route=route).who()
        (note,) = (note.what for note in route.notes if note.who == "cluster")
        assert note.startswith(f"waiting for a node: {reason}")


@virtual_time
async def test_an_outage_opens_a_breaker_until_a_server_is_reachable():
    async with site_with() as site:
        stub = await site.stub("a", cluster={"breaker": lambda: ConsecutiveFailures(2)})
        for _ in range(2):
            assert site.reasons(EventKind.BREAKER) == []
            await error_of(stub.who())
        error = await error_of(stub.who())
        assert error.message.endswith("the circuit breaker is open, so the call did not wait")
        assert now() == at(4)
        await site.start("a")
        await site.client.ready(Desk)
        assert site.reasons(EventKind.BREAKER) == [
            "closed -> open, no server is reachable",
            "open -> closed, a server is reachable again",
        ]


# Errors


@pytest.mark.parametrize(("count", "rest"), [(5, []), (7, ["2"])])
@virtual_time
async def test_the_error_lists_at_most_five_nodes(count, rest):
    async with site_with() as site:
        error = await error_of((await site.stub(*"abcdefg"[:count])).who())
        assert error.message.count("cannot connect") == 5
        assert re.findall(r"; and (\d+) more$", error.message) == rest


@virtual_time
async def test_the_error_names_an_unhealthy_node_that_is_no_longer_listed():
    async with site_with("a") as site:
        site.servers["a"].health.set("tests.Desk", Status.NOT_SERVING)
        stub = await site.stub("a")
        assert (await error_of(stub.who())).message.endswith("for tests.Desk: mem://a: unhealthy")
        site.registry.publish()
        error = await error_of(stub.who())
        assert error.message.endswith("the registry lists no servers for tests.Desk; mem://a: unhealthy")


@virtual_time
async def test_the_error_names_the_outage_of_a_registry_that_listed_no_servers():
    async with Fleet() as fleet:
        stub = fleet.connect().stub(Desk)
        assert (await error_of(stub.who())).message.endswith("the registry lists no servers for tests.Desk")
        fleet.store.stop()
        error = await error_of(stub.who())
        assert "lists no servers for tests.Desk; the in-memory store is stopped" in error.message
        fleet.store.start()


@virtual_time
async def test_a_call_that_is_pinned_to_an_unknown_address_is_not_reported_as_redirected():
    async with site_with("a") as site:
        stub = (await site.stub("a")).with_options(route=CallRoute(pinned="mem://b"))
        error = await error_of(stub.who())
        assert error.message == "the call is pinned to mem://b, which cannot be reached"


@virtual_time
async def test_a_handler_does_not_reveal_the_nodes_that_it_waited_for(caplog):
    @rpcfw.service("tests.Front")
    class Front:
        def __init__(self, name):
            pass

        async def who(self) -> str:
            return await backend.who()

    async with site_with("front", service=Front) as site:
        backend = await site.stub("secret", wait_for_ready=True, timeout_s=1)
        async with rpcfw.connect("mem://front", transports={"mem": site}) as client:
            error = await error_of(client.stub(Front).who())
        assert error.code is Code.DEADLINE_EXCEEDED
        assert "secret" not in error.message
        assert "mem://secret" in caplog.text


# Broadcasts and searches


@pytest.mark.parametrize("wait_for_ready", [False, True])
@virtual_time
async def test_a_broadcast_waits_until_each_node_has_connected_or_failed(wait_for_ready):
    async with site_with("a", "slow") as site:
        stub = await site.stub("a", "slow", "dead", wait_for_ready=wait_for_ready)
        outcomes = dict(await broadcasting(stub).who())
        assert outcomes.pop("mem://dead").code is Code.UNAVAILABLE
        assert outcomes == {"mem://a": "a", "mem://slow": "slow"}
        assert now() == at(SLOW_S)


@pytest.mark.parametrize(
    ("names", "wait_for_ready", "code", "expected_s"),
    [([], False, Code.UNAVAILABLE, 2), (["dead"], True, Code.DEADLINE_EXCEEDED, 5)],
)
@virtual_time
async def test_a_broadcast_fails_if_it_waits_in_vain(names, wait_for_ready, code, expected_s):
    async with site_with() as site:
        stub = await site.stub(*names, wait_for_ready=wait_for_ready, timeout_s=5)
        error = await error_of(broadcasting(stub).who())
        assert "no server is reachable" in error.message
        assert (error.code, now()) == (code, at(expected_s))


async def test_only_a_one_way_broadcast_includes_datagram_nodes(simulation):
    urls = ["tcp://host:7000", "udp://host:7001"]

    async def main():
        async with (
            rpcfw.serve(NewDesk("a"), listen=urls),
            rpcfw.connect(*urls) as mixed,
            rpcfw.connect(urls[1], cluster=ClusterOptions()) as datagrams,
        ):
            assert await broadcasting(mixed.stub(NewDesk)).who() == [(urls[0], "a")]
            assert dict(await broadcasting(mixed.stub(NewDesk)).notify()) == dict.fromkeys(urls)
            ((_, error),) = await broadcasting(datagrams.stub(NewDesk)).who()
            assert "one-way" in error.message

    await simulation.host("host").call(main)


@virtual_time
async def test_a_transactions_search_waits_for_each_server_and_prefers_those_that_routers_select():
    call = rpcfw.Call(spec_of(Desk).methods["who"], ())
    async with site_with("a", "slow") as site:
        await site.stub("a", "slow?zone=eu", "dead", cluster={"routers": [PreferZone("eu")]})
        is_up, preferred = await site.client._servers(call)
        assert is_up == {"mem://a": True, "mem://slow": True, "mem://dead": False}
        assert preferred == {"mem://slow"}


# Traffic rules


def route_to(**selector):
    return {"route": {"all": selector}}


BLUE = route_to(labels={"pool": "blue"})
NO_FIRST_WAIT = {"first_call_wait_s": 0}


@pytest.mark.parametrize(
    ("priorities", "expected", "expected_s"),
    [
        ({"standby": 1, "slow": 0, "slow-standby": 1}, "slow", SLOW_S),
        ({"standby": 1, "preferred": 0, "slow": 0}, "preferred", 0),
    ],
)
@virtual_time
async def test_a_rule_only_waits_for_a_better_priority_than_it_has(priorities, expected, expected_s):
    async with site_with("other", *priorities) as site:
        entries = [entry(f"{name}?pool=blue", priority=priority) for name, priority in priorities.items()]
        stub = await site.stub("other", *entries, rules=BLUE, cluster=NO_FIRST_WAIT)
        site.client.watch(Desk)
        await asyncio.sleep(0.01)
        assert (await stub.who(), now()) == (expected, at(expected_s))


@virtual_time
async def test_a_rule_waits_for_a_connecting_node_that_may_have_the_method():
    async with site_with("a") as site:
        await site.start("slow", service=NewDesk)
        stub = await site.stub("a?pool=blue", "slow?pool=blue", rules=BLUE)
        assert await stub.added() == "slow"


@pytest.mark.parametrize(
    ("timeout_s", "wait_for_ready", "waits"),
    [(10, False, True), (10, True, True), (math.inf, False, True), (math.inf, True, False)],
)
@virtual_time
async def test_a_forced_rule_waits_for_its_server_unless_the_wait_has_no_limit(
    timeout_s, wait_for_ready, waits
):
    async with site_with("a") as site:
        stub = await site.stub("a", "b?pool=blue", rules={**BLUE, "force": True})
        call = asyncio.ensure_future(
            stub.with_options(timeout_s=timeout_s, wait_for_ready=wait_for_ready).who()
        )
        await asyncio.sleep(0.5)
        await site.start("b")
        if waits:
            assert await call == "b"
        else:
            assert "no permitted instance" in (await error_of(call)).message


@virtual_time
async def test_the_node_that_a_rule_selects_connects_ahead_of_the_queue(monkeypatch):
    monkeypatch.setattr("rpcfw._client.cluster.pacing.BURST", 1)
    monkeypatch.setattr("rpcfw._client.cluster.known_nodes.MAX_UNPACED", 1)
    monkeypatch.setattr("rpcfw._client.cluster.known_nodes.FIRST_ATTEMPTS_PER_S", 0.1)
    async with site_with("a", "b", "c", "d") as site:
        stub = await site.stub("a", rules=BLUE)
        await site.client.ready(Desk)
        site.registry.publish(entry("a"), entry("b"), entry("c"))
        await asyncio.sleep(0.01)
        site.registry.publish(entry("a"), entry("b"), entry("c"), entry("d?pool=blue"))
        await asyncio.sleep(0.01)
        assert (await stub.who(), now()) == ("d", at(0.02))


@pytest.mark.parametrize(
    ("query", "version", "expected"),
    [("", "", 3), ("", "1.0", 1), ("?protocol=grpc", "", 1)],
    ids=["unknown", "listed", "grpc"],
)
@virtual_time
async def test_a_subset_only_grows_if_a_handshake_may_reveal_the_required_version(
    query, version, expected, caplog
):
    async with site_with(*"abc") as site:
        entries = [entry(name + query, version=version) for name in "abc"]
        stub = await site.stub(*entries, rules=route_to(version="2.0"), cluster={"subset": 1})
        await stub.who()
        assert len(site.client.nodes) == expected
        assert "would leave no instance" in caplog.text


@virtual_time
async def test_a_rule_does_not_wait_for_a_server_whose_scheme_the_client_lacks(caplog):
    async with site_with("a") as site:
        unusable = Registration("tests.Desk", rpcfw.Endpoint.parse("tcp://127.0.0.1:1?pool=blue"), priority=1)
        stub = await site.stub("a", unusable, rules=BLUE, cluster={"subset": 1})
        assert (await stub.who(), now()) == ("a", at(0))
        assert "would leave no instance" in caplog.text


@virtual_time
async def test_disabling_an_ejected_node_ends_its_ejection():
    async with site_with(*"abc") as site:
        stub = await site.stub(*"abc", rules={"disabled": {"mem://c": True}})
        site.desks["a"].fails = True
        for _ in range(5):
            await error_of(stub.with_options(route=CallRoute(pinned="mem://a")).who())
        site.desks["a"].fails = False
        assert await shares(stub, 2) == {"b": 2}
        assert site.reasons(EventKind.RETURNED) == []

        await site.set_rules(disabled={"mem://a": True})
        await asyncio.sleep(1)
        await stub.who()
        assert site.reasons(EventKind.RETURNED) == ["a traffic rule excludes it"]

        await site.set_rules(timeout_s=5)
        await asyncio.sleep(1)
        assert await shares(stub, 3) == {"a": 1, "b": 1, "c": 1}


class RecordingBalancer:
    """Picks the node with the lowest address, and records each list of candidates."""

    def __init__(self):
        self.offered = []

    def pick(self, nodes, call):
        self.offered.append(nodes)
        return min(nodes, key=lambda node: node.address)


@virtual_time
async def test_a_balancer_receives_the_same_list_while_the_nodes_of_a_rule_are_unchanged():
    async with site_with("a", "b", service=NewDesk) as site:
        balancer = RecordingBalancer()
        stub = await site.stub("a?pool=blue", "b?pool=blue", rules=BLUE, balancer=balancer)
        for _ in range(3):
            await stub.other()
            await stub.notify()
            await asyncio.sleep(10)
        assert len({id(nodes) for nodes in balancer.offered[::2]}) == 1


@virtual_time
async def test_rules_do_not_keep_the_replaced_nodes_that_lacked_a_method_in_memory():
    names = [f"old{number}" for number in range(8)]
    async with site_with(*names) as site:
        stub = await site.stub(rules=BLUE, cluster={"stale_node_grace_s": 0})
        for name in names:
            site.registry.publish(entry(f"{name}?pool=blue"))
            await asyncio.sleep(0.1)
            assert (await error_of(stub.added())).code is Code.UNIMPLEMENTED
        assert len(site.client._cluster.watch("tests.Desk")._candidate_cache) <= 3


# Missing methods


@virtual_time
async def test_a_standby_node_takes_the_calls_that_the_preferred_node_lacks():
    async with site_with("a") as site:
        await site.start("standby", service=NewDesk)
        stub = await site.stub("a", entry("standby", priority=1))
        assert [await stub.added(), await stub.who()] == ["standby", "a"]


@virtual_time
async def test_a_client_with_connection_pools_tries_a_node_without_the_method_only_once():
    async with site_with("a") as site:
        await site.start("b", service=NewDesk)
        balancer = RecordingBalancer()
        stub = await site.stub("a", "b", balancer=balancer, options=rpcfw.ConnectionOptions(pool_size=2))
        assert [await stub.added() for _ in range(3)] == ["b"] * 3
        assert len(balancer.offered) == 1


@virtual_time
async def test_a_waiting_broadcast_learns_that_its_client_was_closed():
    async with site_with("slow") as site:
        stub = await site.stub("slow")
        failing = asyncio.ensure_future(error_of(broadcasting(stub).who()))
        await asyncio.sleep(SLOW_S / 2)
        await site.client.close()
        assert (await failing).message == "this client was closed"
