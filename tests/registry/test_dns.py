"""Endpoints from DNS, query_received of real name servers over loopback; when to ask again, in virtual time."""

from __future__ import annotations

import asyncio
import logging
import random
import sys
from collections.abc import AsyncIterator, Sequence
from pathlib import Path

import pytest

from rpcfw._core.endpoint import Endpoint
from rpcfw.errors import Code, RpcError
from rpcfw.registry import Registration, Registry, open_registry
from rpcfw.registry.dns import DnsRegistry
from rpcfw.registry.dns.endpoints import MAX_TARGETS, DnsOptions, Finder
from rpcfw.registry.dns.lookup import DnsAnswer, DnsResolver, LookupFailed, SrvRecord
from rpcfw.testing import registry_contract
from rpcfw.testing._loop.virtual_clock import VirtualClock
from rpcfw.testing.registry_contract import Check, Offers
from tests.registry.name_server import NameServer, OwnNameServer, Record, dnsmasq, own_name_server

ORDERS = "shop.Orders"
FAST = "min_ttl_s=0.02&max_ttl_s=0.02&timeout_s=5"


@pytest.fixture
async def own() -> AsyncIterator[OwnNameServer]:
    async with own_name_server() as server:
        yield server


@pytest.fixture(params=["own", pytest.param("dnsmasq", marks=pytest.mark.integration)])
async def server(request: pytest.FixtureRequest, tmp_path: Path) -> AsyncIterator[NameServer]:
    if request.param == "own":
        async with own_name_server() as made:
            yield made
    else:
        async with dnsmasq(tmp_path) as process:
            yield process


def opened(server: NameServer, rest: str) -> DnsRegistry:
    registry = open_registry(f"dns://127.0.0.1:{server.port}/{rest}")
    assert isinstance(registry, DnsRegistry)
    return registry


async def first(registry: Registry, service: str = ORDERS) -> list[str]:
    """The endpoints of the first snapshot; the registry is closed then."""
    watch = registry.watch(service)
    async with asyncio.timeout(30.0):
        snapshot = await anext(watch)
    await registry.close()
    return sorted(str(entry.endpoint) for entry in snapshot)


# ----------------------------------------------------------------------------------------------- contract


class DnsPlace:
    """SRV records, one name for each service."""

    patience_s = 10.0

    def __init__(self, server: NameServer) -> None:
        self._server = server
        self._offered: dict[str, list[Record]] = {}

    def open(self) -> Registry:
        return opened(self._server, f"_{{service}}._tcp.test?{FAST}")

    async def offer(self, service: str, endpoints: Sequence[Endpoint]) -> None:
        name = f"_{service.lower().replace('.', '-')}._tcp.test"
        self._offered[service] = [
            (name, "SRV", f"1 {endpoint.weight} {endpoint.port} a.test.") for endpoint in endpoints
        ]
        services = [record for records in self._offered.values() for record in records]
        await self._server.serve([("a.test", "A", "127.0.0.1"), *services])


@pytest.mark.parametrize("check", registry_contract.WATCHING, ids=registry_contract.name_of)
async def test_contract(check: Check[Offers], server: NameServer) -> None:
    await check(DnsPlace(server))


# ------------------------------------------------------------------------------------------------ records


async def test_addresses_of_a_name_take_the_port_of_the_url(server: NameServer) -> None:
    await server.serve([("shop.test", "A", "127.0.0.2"), ("shop.test", "A", "127.0.0.1")])
    found = await first(opened(server, "shop.test:7000?zone=a&weight=50"))
    assert found == ["tcp://127.0.0.1:7000?weight=50&zone=a", "tcp://127.0.0.2:7000?weight=50&zone=a"]


async def test_ipv6_is_used_where_there_is_no_ipv4(server: NameServer) -> None:
    both = [("both.test", "A", "127.0.0.1"), ("both.test", "AAAA", "::1")]
    await server.serve([("six.test", "AAAA", "::1"), *both])
    assert await first(opened(server, "six.test:7000")) == ["tcp://[::1]:7000"]
    assert await first(opened(server, "both.test:7000")) == ["tcp://127.0.0.1:7000"]
    assert await first(opened(server, "both.test:7000?family=6")) == ["tcp://[::1]:7000"]
    assert await first(opened(server, "both.test:7000?family=any")) == [
        "tcp://127.0.0.1:7000",
        "tcp://[::1]:7000",
    ]


async def test_srv_records_keep_their_priority_and_share_the_calls_within_it(server: NameServer) -> None:
    await server.serve(
        [
            ("a.test", "A", "127.0.0.1"),
            ("b.test", "A", "127.0.0.2"),
            ("_orders._tcp.test", "SRV", "10 60 7001 a.test."),
            ("_orders._tcp.test", "SRV", "10 0 7002 b.test."),
            ("_orders._tcp.test", "SRV", "20 0 7003 b.test."),
        ]
    )
    registry = opened(server, "_orders._tcp.test")
    snapshot = await anext(registry.watch(ORDERS))
    await registry.close()
    assert {entry.endpoint.port: (entry.priority, entry.endpoint.weight) for entry in snapshot} == {
        7001: (10, 6000),
        7002: (10, 1),
        7003: (20, 100),
    }


async def test_a_name_that_does_not_exist_has_no_endpoints_and_is_a_problem(server: NameServer) -> None:
    registry = opened(server, "typo.test:7000")
    assert await anext(registry.watch(ORDERS)) == frozenset()
    assert registry.problem == "typo.test does not exist in DNS"
    await registry.close()


async def test_a_name_that_appears_is_seen(server: NameServer) -> None:
    registry = opened(server, f"late.test:7000?{FAST}")
    watch = registry.watch(ORDERS)
    assert await anext(watch) == frozenset()
    await server.serve([("late.test", "A", "127.0.0.1")])
    assert [entry.endpoint.address for entry in await anext(watch)] == ["tcp://127.0.0.1:7000"]
    assert registry.problem == ""
    await registry.close()


async def test_an_answer_too_large_for_a_datagram_is_taken_over_tcp(own: OwnNameServer) -> None:
    await own.serve([("many.test", "A", f"127.0.{high}.{low}") for high in (1, 2) for low in range(1, 101)])
    found = await first(opened(own, "many.test:7000"))
    assert len(found) == 200
    assert own.over_tcp == 1


async def test_the_last_answer_holds_while_the_name_server_fails(
    own: OwnNameServer, caplog: pytest.LogCaptureFixture
) -> None:
    await own.serve([("shop.test", "A", "127.0.0.1")])
    registry = opened(own, f"shop.test:7000?{FAST}")
    watch = registry.watch(ORDERS)
    assert len(await anext(watch)) == 1
    own.failing.add("shop.test")
    after = asyncio.ensure_future(anext(watch))
    while not registry.problem:
        await asyncio.sleep(0.01)
    assert "failed to look up A records for shop.test" in registry.problem
    assert "SERVFAIL" in registry.problem
    assert not after.done()
    await own.serve([("shop.test", "A", "127.0.0.2")])
    own.failing.clear()
    assert [entry.endpoint.address for entry in await after] == ["tcp://127.0.0.2:7000"]
    assert registry.problem == ""
    assert [record.message for record in caplog.records if "using the previous result" in record.message]
    await registry.close()


async def test_a_silent_name_server_is_a_problem_within_the_timeout(own: OwnNameServer) -> None:
    own.silent.add("shop.test")
    registry = opened(own, "shop.test:7000?timeout_s=0.05")
    waiting = asyncio.ensure_future(anext(registry.watch(ORDERS), None))
    async with asyncio.timeout(4.0):  # less than dnspython's own, which are five
        while not registry.problem:
            await asyncio.sleep(0.01)
    assert not waiting.done()
    await registry.close()
    assert await waiting is None


async def test_closing_during_a_query_leaks_nothing(own: OwnNameServer) -> None:
    own.silent.add("shop.test")
    registry = opened(own, "shop.test:7000?timeout_s=60")
    waiting = asyncio.ensure_future(anext(registry.watch(ORDERS), None))
    while not own.query_received:
        await asyncio.sleep(0.01)
    await registry.close()
    assert await waiting is None
    assert asyncio.all_tasks() == {asyncio.current_task()}


async def test_services_of_one_name_share_queries_until_the_last_watcher_leaves(
    own: OwnNameServer,
) -> None:
    await own.serve([("shop.test", "A", "127.0.0.1")])
    registry = opened(own, f"shop.test:7000?{FAST}")
    one, other = registry.watch(ORDERS), registry.watch("shop.Stock")
    assert {entry.service for entry in await anext(one)} == {ORDERS}
    assert {entry.service for entry in await anext(other)} == {"shop.Stock"}
    assert len(registry._followed) == 1
    await one.aclose()
    await own.serve([("shop.test", "A", "127.0.0.2")])
    assert {entry.endpoint.host for entry in await anext(other)} == {"127.0.0.2"}
    await other.aclose()
    await asyncio.sleep(0)
    assert asyncio.all_tasks() == {asyncio.current_task()}
    assert len(await anext(registry.watch(ORDERS))) == 1
    await registry.close()


async def test_dns_does_not_list_services() -> None:
    registry = DnsRegistry("shop.test", 7000, lookup=Planned())
    with pytest.raises(RpcError, match="the DNS registry does not support listing services") as caught:
        await registry.services()
    assert caught.value.code is Code.UNIMPLEMENTED


# ------------------------------------------------------------------------------------- a planned name server


class Planned:
    """Answers with what stands in it; a text is a failure."""

    def __init__(self) -> None:
        self.hosts: dict[str, DnsAnswer | str] = {}
        self.srv: DnsAnswer | str = DnsAnswer((), 0.0)
        self.queried_at: list[float] = []

    async def addresses(self, host: str, kind: str) -> DnsAnswer:
        if kind == "A":
            self.queried_at.append(asyncio.get_running_loop().time())
            return _given(self.hosts.get(host, DnsAnswer((), None, exists=False)))
        return DnsAnswer(())

    async def targets(self, name: str) -> DnsAnswer:
        return _given(self.srv)


def _given(answer: DnsAnswer | str) -> DnsAnswer:
    if isinstance(answer, str):
        raise LookupFailed(answer)
    return answer


def finder(lookup: Planned, **options: str) -> Finder:
    return Finder("_orders._tcp.shop.test", None, lookup, DnsOptions(**options))  # type: ignore[arg-type]


def targets(*weights: int) -> DnsAnswer:
    return DnsAnswer(
        tuple(SrvRecord(1, weight, f"h{number}", 7000 + number) for number, weight in enumerate(weights)),
        60.0,
    )


async def weights_of(*weights: int) -> list[int]:
    lookup = Planned()
    lookup.srv = targets(*weights)
    lookup.hosts = {f"h{number}": DnsAnswer((f"10.0.0.{number}",), 60.0) for number in range(len(weights))}
    found = await finder(lookup).find()
    return [endpoint.weight for endpoint, _ in sorted(found.endpoints, key=lambda ranked: ranked[0].port)]


async def test_srv_weights_are_shares_and_zero_is_a_small_one() -> None:
    assert await weights_of(60, 40) == [60, 40]
    assert await weights_of(0, 0) == [100, 100]
    assert await weights_of(0, 3) == [1, 300]


async def weights_by_target(*records: tuple[int, int]) -> list[list[int]]:
    """Return the endpoint weights of each SRV target, given its weight and its number of addresses."""
    lookup = Planned()
    lookup.srv = targets(*(weight for weight, _ in records))
    for number, (_, count) in enumerate(records):
        lookup.hosts[f"h{number}"] = DnsAnswer(tuple(f"10.0.{number}.{low}" for low in range(count)), 60.0)
    found = await finder(lookup).find()
    return [
        [endpoint.weight for endpoint, _ in found.endpoints if endpoint.port == 7000 + number]
        for number in range(len(records))
    ]


async def test_the_addresses_of_a_srv_target_share_its_weight() -> None:
    assert await weights_by_target((90, 1), (10, 4)) == [[180], [5, 5, 5, 5]]
    assert await weights_by_target((90, 3), (10, 2)) == [[30, 30, 30], [5, 5]]
    assert await weights_by_target((1, 1), (1, 3)) == [[3], [1, 1, 1]]
    assert await weights_by_target((0, 1), (0, 2)) == [[100], [50, 50]]
    assert await weights_by_target((1, 1), (0, 2)) == [[200], [1, 1]]
    assert await weights_by_target((7, 1), (3, 0)) == [[7], []]


async def test_srv_weights_stay_small_and_positive_with_many_addresses() -> None:
    for weights in await weights_by_target(*((1, count) for count in range(1, 41))):
        assert sum(weights) == pytest.approx(1000, rel=0.02)
    assert await weights_by_target((1, 2500)) == [[1] * 2500]


async def test_an_address_of_two_srv_targets_has_both_weights_within_its_best_priority() -> None:
    lookup = Planned()
    records = [(1, 30, "a"), (1, 20, "alias"), (1, 50, "b"), (2, 99, "a")]
    lookup.srv = DnsAnswer(tuple(SrvRecord(*record, 7000) for record in records), 60.0)
    one, other = DnsAnswer(("10.0.0.1",), 60.0), DnsAnswer(("10.0.0.2",), 60.0)
    lookup.hosts = {"a": one, "alias": one, "b": other}
    found = await finder(lookup).find()
    assert [(endpoint.weight, priority) for endpoint, priority in found.endpoints] == [(50, 1), (50, 1)]


class Families(Planned):
    """Answers by the kind of record, for every host."""

    def __init__(self, **answers: DnsAnswer | str) -> None:
        super().__init__()
        self.answers = answers
        self.srv = targets(1)

    async def addresses(self, host: str, kind: str) -> DnsAnswer:
        return _given(self.answers[kind])


FOUR, SIX, NXDOMAIN = (
    DnsAnswer(("10.0.0.1",), 60.0),
    DnsAnswer(("fd00::1",), 60.0),
    DnsAnswer((), exists=False),
)


@pytest.mark.parametrize("port", [7000, None])
@pytest.mark.parametrize("missing", [DnsAnswer(()), NXDOMAIN, "no answer"])
async def test_a_missing_family_does_not_drop_the_other(missing: DnsAnswer | str, port: int | None) -> None:
    for lookup, host in (
        (Families(A=FOUR, AAAA=missing), "10.0.0.1"),
        (Families(A=missing, AAAA=SIX), "fd00::1"),
    ):
        found = await Finder("shop.test", port, lookup, DnsOptions(family="any")).find()
        assert [endpoint.host for endpoint, _ in found.endpoints] == [host]
        assert (found.problem, found.ttl_s) == (("no answer", 0.0) if missing == "no answer" else ("", 60.0))


@pytest.mark.parametrize("port", [7000, None])
async def test_a_failing_family_keeps_its_addresses_until_the_name_is_gone(port: int | None) -> None:
    lookup = Families(A=FOUR, AAAA=SIX)
    names = Finder("shop.test", port, lookup, DnsOptions(family="any"))
    await names.find()
    lookup.answers = {"A": DnsAnswer(("10.0.0.2",), 60.0), "AAAA": "no answer"}
    for _ in range(2):
        assert [endpoint.host for endpoint, _ in (await names.find()).endpoints] == ["10.0.0.2", "fd00::1"]
    lookup.answers["A"] = "no answer"
    with pytest.raises(LookupFailed):
        await names.find()
    lookup.answers["A"] = NXDOMAIN
    found = await names.find()
    assert not found.endpoints
    assert "does not exist" in found.problem


async def test_a_failed_ipv4_lookup_does_not_switch_to_ipv6() -> None:
    with pytest.raises(LookupFailed):
        await Finder("shop.test", 7000, Families(A="no answer", AAAA=SIX), DnsOptions()).find()


async def test_a_srv_host_without_an_answer_keeps_its_last_address() -> None:
    lookup = Planned()
    lookup.srv = targets(1, 1)
    lookup.hosts = {"h0": DnsAnswer(("10.0.0.1",), 60.0), "h1": DnsAnswer(("10.0.0.2",), 30.0)}
    names = finder(lookup)
    found = await names.find()
    assert [endpoint.host for endpoint, _ in found.endpoints] == ["10.0.0.1", "10.0.0.2"]
    assert (found.ttl_s, found.problem) == (30.0, "")
    lookup.hosts = {"h0": DnsAnswer(("10.0.0.9",), 60.0), "h1": "no answer for h1"}
    found = await names.find()
    assert [endpoint.host for endpoint, _ in found.endpoints] == ["10.0.0.9", "10.0.0.2"]
    assert (found.ttl_s, found.problem) == (0.0, "no answer for h1")  # query_received again soon
    lookup.hosts["h0"] = "no answer for h0"
    with pytest.raises(LookupFailed, match="no answer for h0"):
        await names.find()
    lookup.hosts = {"h1": DnsAnswer(("10.0.0.2",), 60.0)}
    found = await names.find()
    assert [endpoint.host for endpoint, _ in found.endpoints] == ["10.0.0.2"]
    assert found.problem == "h0 does not exist in DNS"


async def test_with_tls_servers_prove_the_name_that_was_looked_up() -> None:
    lookup = Planned()
    lookup.srv = targets(1)
    lookup.hosts = {"h0": DnsAnswer(("10.0.0.1",), 60.0), "shop.test": DnsAnswer(("10.0.0.2",), 60.0)}
    by_srv = await finder(lookup, scheme="tls").find()
    assert [str(endpoint) for endpoint, _ in by_srv.endpoints] == [
        "tls://10.0.0.1:7000?weight=1&hostname=shop.test"
    ]
    by_name = await Finder("shop.test", 7443, lookup, DnsOptions(scheme="tls")).find()
    assert [str(endpoint) for endpoint, _ in by_name.endpoints] == ["tls://10.0.0.2:7443?hostname=shop.test"]
    told = DnsOptions(scheme="tls", labels={"hostname": "other.test"})
    by_label = await Finder("shop.test", 7443, lookup, told).find()
    assert [str(endpoint) for endpoint, _ in by_label.endpoints] == [
        "tls://10.0.0.2:7443?hostname=other.test"
    ]


async def test_a_bounded_number_of_srv_records_is_looked_up(caplog: pytest.LogCaptureFixture) -> None:
    lookup = Planned()
    lookup.srv = DnsAnswer(
        tuple(SrvRecord(1, 1, f"h{number}", 7000) for number in range(MAX_TARGETS + 5)), 60.0
    )
    lookup.hosts = {
        f"h{number}": DnsAnswer((f"10.0.{number >> 8}.{number & 255}",), 60.0)
        for number in range(MAX_TARGETS + 5)
    }
    found = await finder(lookup).find()
    assert len(found.endpoints) == MAX_TARGETS == len(lookup.queried_at)
    assert f"{MAX_TARGETS + 5} SRV records" in caplog.text


async def asked_for(lookup: Planned, seconds: float, options: DnsOptions) -> list[float]:
    """The pauses between the questions that a registry sends in a number of seconds."""
    registry = DnsRegistry("shop.test", 7000, lookup=lookup, options=options, rng=random.Random(7))
    watching = asyncio.ensure_future(_read(registry))
    await asyncio.sleep(seconds)
    await registry.close()
    await watching
    return [later - earlier for earlier, later in zip(lookup.queried_at, lookup.queried_at[1:], strict=False)]


async def _read(registry: DnsRegistry) -> list[frozenset[Registration]]:
    return [snapshot async for snapshot in registry.watch(ORDERS)]


@pytest.mark.parametrize(("ttl_s", "pause_s"), [(60.0, 60.0), (1.0, 5.0), (86_400.0, 300.0)])
async def test_a_name_is_resolved_again_after_its_ttl_within_bounds(
    ttl_s: float, pause_s: float, virtual_clock: VirtualClock
) -> None:
    lookup = Planned()
    lookup.hosts = {"shop.test": DnsAnswer(("10.0.0.1",), ttl_s)}
    pauses = await asked_for(lookup, 20 * pause_s, DnsOptions())
    assert 17 <= len(pauses) <= 19
    assert all(pause_s <= pause <= pause_s * 1.1 + 1e-6 for pause in pauses)
    assert len(set(pauses)) > 1  # not all clients at once


async def test_failed_queries_back_off(virtual_clock: VirtualClock) -> None:
    lookup = Planned()
    lookup.hosts = {"shop.test": "no answer"}
    pauses = await asked_for(lookup, 300.0, DnsOptions())
    for pause, least in zip(pauses, [1.0, 2.0, 4.0, 8.0, 16.0, 30.0, 30.0], strict=False):
        assert least <= pause <= least * 1.1


async def test_the_same_failure_is_logged_once(
    virtual_clock: VirtualClock, caplog: pytest.LogCaptureFixture
) -> None:
    lookup = Planned()
    lookup.hosts = {"shop.test": "no answer"}
    with caplog.at_level(logging.WARNING):
        await asked_for(lookup, 300.0, DnsOptions())
    assert [record.message for record in caplog.records] == ["no answer"]


# --------------------------------------------------------------------------------------------------- URLs


@pytest.mark.parametrize(
    ("url", "message"),
    [
        ("dns:///shop.test", "missing port in 'shop.test'; use shop.test:7000, or an SRV record name"),
        ("dns://10.0.0.1", "expected a DNS name as the path"),
        ("dns:///a/b:1", "expected a DNS name as the path"),
        ("dns:///shop.test:x", "port must be an integer between 1 and 65535, got 'x'"),
        ("dns:///[::1]", "missing port in '::1'; use [::1]:7000"),
        ("dns:///::1:7000", "put an IPv6 address in brackets"),
        ("dns:///a.test:7000,b.test:7000", "expected one DNS name"),
        ("dns:///a.test,b.test:7000", "expected one DNS name"),
        ("dns:///shop.test:7000?zone=a & weight=0", "remove the space"),
        ("dns:///shop.test:0", "port must be between 1 and 65535, got 0"),
        ("dns://ns.test/shop.test:7000", "the name server 'ns.test' must be an IP address"),
        ("dns:///shop.test:7000?scheme=unix", "scheme='unix' is not supported with DNS"),
        ("dns:///shop.test:7000?family=5", "family must be one of auto, 4, 6, any, got '5'"),
        ("dns:///shop.test:7000?min_ttl_s=0", "min_ttl_s=0 and max_ttl_s=300"),
        ("dns:///shop.test:7000?min_ttl_s=soon", "min_ttl_s must be a number, got 'soon'"),
        ("dns:///shop.test:7000?timeout_s=0", "timeout_s must be a positive number, got 0"),
        ("dns:///shop.test:7000?weight=1.5", "weight must be a non-negative integer, got '1.5'"),
    ],
)
def test_an_invalid_url_is_rejected_with_the_fix(url: str, message: str) -> None:
    with pytest.raises(ValueError, match="dns://") as caught:
        open_registry(url)
    assert message in str(caught.value)


def test_without_dnspython_the_error_says_what_to_install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "dns.asyncresolver", None)
    with pytest.raises(ImportError, match=r"pip install 'rpcfw\[dns\]'"):
        open_registry("dns:///shop.test:7000")


async def test_missing_system_name_servers_are_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    import dns.resolver

    def unconfigured(self: object, path: str) -> None:
        raise dns.resolver.NoResolverConfiguration("no nameservers")  # type: ignore[no-untyped-call]

    resolver = DnsResolver()
    monkeypatch.setattr(dns.resolver.BaseResolver, "read_resolv_conf", unconfigured)
    with pytest.raises(LookupFailed, match="failed to look up A records for shop: no nameservers"):
        await resolver.addresses("shop", "A")
