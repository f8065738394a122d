"""`ZeroconfRegistry` on a fake network in virtual time: timing, packet loss, outages and changing addresses."""

from __future__ import annotations

import asyncio
import itertools
import socket
from collections.abc import Iterator
from unittest.mock import Mock

import pytest
from zeroconf import DNSAddress, DNSIncoming, DNSOutgoing, DNSPointer, DNSQuestion, DNSService, DNSText

from rpcfw._core.endpoint import Endpoint
from rpcfw.errors import Code, RpcError
from rpcfw.registry import Registration
from rpcfw.registry.zeroconf.network import BURST, MAX_PACKET_BYTES, PACKETS_PER_S
from rpcfw.registry.zeroconf.records import TYPE, txt_of
from rpcfw.testing._loop.virtual_clock import VirtualClock
from tests.registry.fake_lan import MDNS_PORT, ORDERS, Host, Lan, Packet

ONE, TWO = "tcp://10.0.0.1:7000", "tcp://10.0.0.2:7000"
CLIENT = "10.0.0.9/24"
NO_ECHO = "is not working: this process did not receive its own packets"
A, PTR, TXT, SRV, IN = 1, 12, 16, 33, 1


@pytest.fixture
def lan(virtual_clock: VirtualClock, monkeypatch: pytest.MonkeyPatch) -> Iterator[Lan]:
    lan = Lan(virtual_clock.loop, monkeypatch)
    yield lan
    virtual_clock.run(lan.close)


def about(seconds: float | list[float]) -> object:
    """Allow for the latency of a few packets."""
    return pytest.approx(seconds, abs=0.005)


def everything(packet: Packet) -> bool:
    return True


def nothing(packet: Packet) -> bool:
    return False


def announcement(url: str, ttl_s: int = 120) -> bytes:
    endpoint = Endpoint.parse(url)
    label = f"{endpoint.host.replace('.', '-')}-{endpoint.port}"
    name, host = f"{label}.{TYPE}", f"{label}.local."
    out = DNSOutgoing(0x8400)
    for record in (
        DNSPointer(TYPE, PTR, IN, ttl_s, name),
        DNSService(name, SRV, IN, ttl_s, 0, 0, endpoint.port, host),
        DNSText(name, TXT, IN, ttl_s, txt_of(Registration(ORDERS, endpoint), "")),
        DNSAddress(host, A, IN, ttl_s, socket.inet_aton(endpoint.host)),
    ):
        out.add_answer_at_time(record, 0)
    return out.packets()[0]


def query(name: str = TYPE, kind: int = PTR) -> bytes:
    out = DNSOutgoing(0)
    out.add_question(DNSQuestion(name, kind, IN))
    return out.packets()[0]


def flood(host: Host, count: int = BURST + 1) -> None:
    """Use up the rate limit with queries for another program's service."""
    data = query("_http._tcp.local.")
    for _ in range(count):
        host.receive(data)


@pytest.fixture
def small_burst(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("rpcfw.registry.zeroconf.network.BURST", 10)


# ---------------------------------------------------------------------------------------------- discovery


async def test_without_servers_the_first_snapshot_is_empty_after_a_second_of_queries(lan, virtual_clock):
    client = lan.host(CLIENT)
    watcher = client.watch()
    assert await client.services() == frozenset()
    assert lan.now == about(1.0)
    await asyncio.sleep(0.1)
    assert (watcher.snapshots, watcher.times) == ([[]], about([1.0]))
    assert client.times_of("one-shot query") == about([0, 0.08, 0.16, 0.32, 0.64])


async def test_clients_that_list_services_right_after_one_another_all_get_every_name(lan, virtual_clock):
    await lan.host("10.0.0.1/24").register(ONE)
    await lan.host("10.0.0.2/24").register(TWO, service="shop.Stock")
    for _ in range(5):
        client = lan.host(CLIENT)
        assert await client.services() == {ORDERS, "shop.Stock"}
        await client.registry.close()


async def test_listing_services_waits_a_second_for_the_first_server(lan, virtual_clock):
    server = lan.host("10.0.0.1/24")
    await server.register(ONE)
    server.latency_s = 0.8
    assert await lan.host(CLIENT).services() == {ORDERS}


@pytest.mark.parametrize(
    ("latencies_s", "first_snapshot_s"),
    [([0.01], 0.24), ([0.01, 0.2], 0.32), ([0.01, 0.2, 0.28], 0.4), ([0.5], 0.64)],
)
async def test_the_first_snapshot_comes_once_a_round_finds_no_new_server(
    lan, virtual_clock, latencies_s, first_snapshot_s
):
    await lan.host("10.0.0.8/24").register("tcp://10.0.0.8:7000", service="shop.Stock")
    urls = [f"tcp://10.0.0.1:{7000 + number}" for number in range(len(latencies_s))]
    servers = [lan.host("10.0.0.1/24") for _ in urls]
    for server, url, latency_s in zip(servers, urls, latencies_s, strict=True):
        await server.register(url)
        server.latency_s = latency_s
    started_at, watcher = lan.now, lan.host(CLIENT).watch()
    await asyncio.sleep(2)
    assert watcher.snapshots == [urls]
    assert watcher.times == about([started_at + first_snapshot_s])


async def test_a_server_that_has_answered_does_not_answer_the_next_rounds(lan, virtual_clock):
    server, client = lan.host("10.0.0.1/24"), lan.host(CLIENT)
    await server.register(ONE)
    await client.services()
    assert len(server.times_of("answer")) == 1
    known = [[record.ttl for record in DNSIncoming(packet.data).answers()] for packet in client.sent]
    assert known == [[], [15], [15]]


async def test_a_client_queries_again_after_two_seconds_and_then_twice_a_minute(lan, virtual_clock):
    client = lan.host(CLIENT)
    await client.services()
    client.watch()
    await asyncio.sleep(100)
    times = client.times_of("query")
    assert times[0] == about(3.0)
    assert len(times) >= 4
    assert all(24 <= later - earlier <= 30.01 for earlier, later in itertools.pairwise(times))
    assert max(client.times_of("one-shot query")) < 1


async def test_the_second_query_finds_a_server_whose_answers_were_lost(lan, virtual_clock):
    await lan.host("10.0.0.1/24", options="ttl_s=120").register(ONE)
    client = lan.host(CLIENT)
    client.drops = lambda packet: packet.source[0] == "10.0.0.1" and packet.at < 2
    watcher = client.watch()
    await asyncio.sleep(5)
    assert watcher.snapshots == [[], [ONE]]


async def test_changes_are_published_at_once_but_at_most_every_50_ms(lan, virtual_clock):
    client = lan.host(CLIENT)
    watcher = client.watch()
    await asyncio.sleep(5)
    for port in range(7000, 7008):
        client.receive(announcement(f"tcp://10.0.0.1:{port}"))
        await asyncio.sleep(0.012)
    await asyncio.sleep(1)
    assert watcher.times == about([1.0, 5.0, 5.05, 5.1])
    assert [len(snapshot) for snapshot in watcher.snapshots] == [0, 1, 5, 8]


async def test_each_registration_expires_after_its_own_ttl(lan, virtual_clock):
    client = lan.host(CLIENT)
    watcher = client.watch()
    await asyncio.sleep(5.1)
    client.receive(announcement(ONE, ttl_s=10))
    await asyncio.sleep(0.2)
    client.receive(announcement(TWO, ttl_s=1))
    await asyncio.sleep(12)
    assert watcher.snapshots == [[], [ONE], [ONE, TWO], [ONE], []]
    assert watcher.times == about([1.0, 5.1, 5.3, 6.3, 15.1])


async def test_an_idle_client_rarely_wakes_up(lan, virtual_clock, monkeypatch):
    client = lan.host(CLIENT)
    await client.services()
    client.receive(announcement(ONE, ttl_s=10))
    call_at = Mock(wraps=lan.loop.call_at)
    monkeypatch.setattr(lan.loop, "call_at", call_at)
    await asyncio.sleep(20)
    assert 0 < call_at.call_count < 40


async def test_a_later_watch_starts_at_once_with_the_current_registrations(lan, virtual_clock):
    client = lan.host(CLIENT)
    first = client.watch()
    await asyncio.sleep(2)
    await first.stop()
    client.receive(announcement(ONE))
    await asyncio.sleep(2)
    second = client.watch()
    await asyncio.sleep(1)
    assert (second.snapshots, second.times) == ([[ONE]], about([4.0]))


async def test_closing_ends_watches_and_withdraws_registrations(lan, virtual_clock):
    server = lan.host("10.0.0.1/24")
    await server.register(ONE)
    own, other = server.watch(), lan.host(CLIENT).watch()
    await asyncio.sleep(2)
    await server.registry.close()
    await asyncio.sleep(1)
    assert own.task.done()
    assert other.snapshots == [[ONE], []]


async def test_a_closed_registry_does_not_start_discovery(lan, virtual_clock):
    client = lan.host(CLIENT, options="timeout_s=2")
    await client.registry.close()
    with pytest.raises(RpcError) as caught:
        await client.services()
    assert caught.value.code is Code.UNAVAILABLE
    assert not client.sent


async def test_listing_services_times_out_if_discovery_takes_longer(lan, virtual_clock):
    with pytest.raises(RpcError, match="multicast DNS discovery timed out"):
        await lan.host(CLIENT, options="timeout_s=0.5").services()
    assert lan.now == about(0.5)


# ---------------------------------------------------------------------------------------------- announcing


async def test_a_registration_is_announced_three_times_per_ttl_and_withdrawn_twice(lan, virtual_clock):
    server = lan.host("10.0.0.1/24", options="ttl_s=6")
    registered = await server.register(ONE)
    assert lan.now == about(0)
    await asyncio.sleep(20)
    await registered.aclose()
    times = server.times_of("announcement")
    assert len(times) >= 10
    assert all(1.6 <= later - earlier <= 2.01 for earlier, later in itertools.pairwise(times))
    assert {record.ttl for record in DNSIncoming(server.sent[0].data).answers()} == {6}
    assert server.times_of("goodbye") == about([20, 20])


async def test_renewals_are_sent_in_batches_of_50(lan, virtual_clock):
    server = lan.host("10.0.0.1/24")
    await server.register(*(f"tcp://10.0.0.1:{7000 + number}" for number in range(53)))
    await asyncio.sleep(6)
    assert server.times_of("announcement", since=1) == about([4] * 50 + [4.01] * 3)


async def test_a_lost_announcement_is_sent_again(lan, virtual_clock):
    server = lan.host("10.0.0.1/24")
    server.drops = lambda packet: packet.at < 0.7
    await server.register(ONE)
    assert server.times_of("announcement") == about([0, 0.25, 0.5, 0.75])


async def test_an_update_is_not_confirmed_by_the_previous_announcement(lan, virtual_clock):
    server = lan.host("10.0.0.1/24")
    await server.register(ONE)
    server.drops = lambda packet: b"zone" in packet.data and packet.at < 0.2
    lan.loop.call_later(0.1, server.receive, server.sent[0].data)
    await server.register(f"{ONE}?zone=a")
    assert lan.now == about(0.25)


@pytest.mark.parametrize("reopens", [False, True])
async def test_a_server_answers_only_for_its_current_registrations(lan, virtual_clock, reopens):
    server = lan.host("10.0.0.1/24", interface="all")
    await server.register(ONE)
    withdrawn = await server.register("tcp://10.0.0.1:7001")
    await withdrawn.aclose()
    server.sent.clear()
    if reopens:
        server.interfaces["eth1"] = ["10.1.0.1/24"]
    await server.register(TWO)
    watcher = lan.host(CLIENT).watch()
    await asyncio.sleep(1)
    assert watcher.snapshots == [[ONE, TWO]]
    assert server.times_of("goodbye") == []


async def test_a_queued_answer_is_not_sent_after_the_goodbye(lan, virtual_clock):
    server = lan.host("10.0.0.1/24")
    registered = await server.register(ONE)
    server.receive(query())
    await registered.aclose()
    await asyncio.sleep(2)
    assert [packet.kind for packet in server.sent] == ["announcement", "goodbye", "goodbye"]


async def test_a_host_name_is_resolved_before_it_is_announced(lan, virtual_clock, monkeypatch, caplog):
    async def resolve(host, port, **options):
        if host != "shop.example":
            raise socket.gaierror("unknown name")
        return [(socket.AF_INET, socket.SOCK_STREAM, 0, "", (ip, 0)) for ip in ("10.0.0.2", "10.0.0.1")]

    monkeypatch.setattr(lan.loop, "getaddrinfo", resolve)
    server, watcher = lan.host("10.0.0.1/24"), lan.host(CLIENT).watch()
    await server.register("tcp://shop.example:7000")
    with pytest.raises(RpcError, match=r"failed to resolve 'typo\.example': unknown name; register an IP"):
        await server.register("tcp://typo.example:7000")
    await asyncio.sleep(1)
    assert watcher.snapshots == [[ONE]]
    assert server.registry.problem == ""


async def test_a_registration_that_is_too_large_is_rejected_at_once(lan, virtual_clock):
    with pytest.raises(RpcError, match="exceeds the limit of 255 bytes") as caught:
        await lan.host("10.0.0.1/24").register(f"{ONE}?note={'x' * 300}")
    assert caught.value.code is Code.INVALID_ARGUMENT


# ---------------------------------------------------------------------------------------------- outages


async def test_a_server_reports_an_outage_and_recovers_on_new_sockets(lan, virtual_clock, caplog):
    server = lan.host("10.0.0.1/24")
    await server.register(ONE)
    sockets = set(server.sockets)
    server.failing = {"send"}
    await asyncio.sleep(6.5)
    assert f"multicast DNS on 10.0.0.1 {NO_ECHO}" in server.registry.problem
    server.failing = set()
    await asyncio.sleep(3)
    assert server.registry.problem == ""
    assert sockets.isdisjoint(server.sockets)


async def test_two_lost_queries_are_not_an_outage(lan, virtual_clock):
    client = lan.host(CLIENT)
    client.drops = lambda packet: packet.at < 0.4
    await client.services()
    assert client.times_of("one-shot query")[:3] == about([0, 0.25, 0.5])


async def test_a_client_keeps_its_registrations_during_an_outage(lan, virtual_clock, caplog):
    await lan.host("10.0.0.1/24").register(ONE)
    client = lan.host(CLIENT)
    watcher = client.watch()
    await asyncio.sleep(1)
    sockets = set(client.sockets)
    client.drops = everything
    await asyncio.sleep(30)
    with pytest.raises(RpcError, match=NO_ECHO) as caught:
        await client.services()
    assert caught.value.code is Code.UNAVAILABLE
    client.drops = lambda packet: packet.kind == "announcement" and packet.at < 38
    await asyncio.sleep(15)
    assert await client.services() == {ORDERS}
    assert watcher.snapshots == [[ONE]]
    assert sockets.isdisjoint(client.sockets)


async def test_the_backoff_starts_again_with_each_outage(lan, virtual_clock, caplog):
    client = lan.host(CLIENT)
    await client.services()
    for _ in range(2):
        started_at = lan.now
        client.drops = everything
        await asyncio.sleep(50)
        times = client.times_of("query", since=started_at)
        pauses = [later - earlier - 0.75 for earlier, later in itertools.pairwise(times[::3])]
        assert 0.02 <= pauses[0] <= 0.06
        assert 0.99 <= pauses[-1] <= 2.01
        client.drops = nothing
        await asyncio.sleep(3)


@pytest.mark.parametrize(("ttl_s", "snapshots"), [(120, [[ONE, TWO]]), (1, [[ONE]])])
async def test_a_watch_that_starts_in_an_outage_gets_the_unexpired_registrations(
    lan, virtual_clock, caplog, ttl_s, snapshots
):
    host = lan.host("10.0.0.1/24", options="ttl_s=120")
    await host.register(ONE)
    host.receive(announcement(TWO, ttl_s))
    await asyncio.sleep(2)
    host.drops = everything
    watcher = host.watch()
    await asyncio.sleep(3)
    assert (watcher.snapshots, watcher.times) == (snapshots, about([2.75]))


async def test_an_outage_is_not_reported_as_an_empty_service(lan, virtual_clock, caplog):
    client = lan.host(CLIENT)
    client.failing = {"send"}
    watcher = client.watch()
    with pytest.raises(RpcError, match=NO_ECHO):
        await client.services()
    assert watcher.snapshots == []


# ---------------------------------------------------------------------------------------------- lost multicast


def lose_multicast(*hosts: Host) -> None:
    """Drop the multicast packets that reach these hosts from other hosts."""
    for host in hosts:
        own = {address.partition("/")[0] for each in host.interfaces.values() for address in each}
        host.drops = lambda packet, own=own: packet.is_multicast and packet.source[0] not in own


@pytest.mark.parametrize("ttl_s", [1, 15, 120])
@pytest.mark.parametrize("both_ways", [False, True])
async def test_the_servers_of_a_host_stay_listed_without_multicast(lan, virtual_clock, both_ways, ttl_s):
    urls = [ONE, "tcp://10.0.0.1:7001"]
    servers = [lan.host("10.0.0.1/24", options=f"ttl_s={ttl_s}") for _ in urls]
    for server, url in zip(servers, urls, strict=True):
        await server.register(url)
    client = lan.host(CLIENT)
    watcher = client.watch()
    await asyncio.sleep(1)
    lose_multicast(client, *(servers if both_ways else ()))
    await asyncio.sleep(4 * ttl_s)
    assert watcher.snapshots == [urls]


@pytest.mark.parametrize("address", ["10.0.0.{}/24", "fd00::{}/64"])
async def test_many_registrations_behind_a_proxy_stay_listed_without_multicast(lan, virtual_clock, address):
    server, client = (lan.host(address.format(number), interface="all") for number in (1, 9))
    urls = [f"tcp://192.0.2.1:{7000 + number}" for number in range(100)]
    await server.register(*urls)
    watcher = client.watch()
    await asyncio.sleep(6)
    watcher.snapshots.clear()
    lose_multicast(client, server)
    await asyncio.sleep(40)
    assert watcher.snapshots == []
    assert all(packet.data[2] == 0 for packet in client.sent), (
        "responders delay their answer to a split query"
    )


async def test_a_server_that_has_reopened_its_sockets_stays_listed_without_multicast(lan, virtual_clock):
    await lan.host("10.0.0.1/24").services()  # this process receives the unicast packets for port 5353
    server, client = lan.host("10.0.0.1/24", interface="all"), lan.host(CLIENT)
    await server.register(ONE)
    watcher = client.watch()
    await asyncio.sleep(1)
    lose_multicast(client, server)
    server.interfaces["eth1"] = ["10.1.0.1/24"]
    await asyncio.sleep(40)
    assert watcher.snapshots == [[ONE]]


async def test_a_server_whose_query_port_is_taken_still_reopens_its_sockets(lan, virtual_clock):
    server = lan.host("10.0.0.1/24", interface="all")
    await server.register(ONE)
    server.taken_ports = {each.address[1] for each in server.sockets} - {MDNS_PORT}
    server.interfaces["eth1"] = ["10.1.0.1/24"]
    await asyncio.sleep(6)
    assert server.registry.problem == ""
    assert "10.1.0.1" in {each.address[0] for each in server.sockets}


@pytest.mark.parametrize("is_alone", [False, True])
async def test_a_server_without_a_query_port_is_reached_on_port_5353(
    lan, virtual_clock, monkeypatch, is_alone
):
    monkeypatch.setattr("rpcfw.registry.zeroconf.announcer.txt_of", lambda entry, *_: txt_of(entry, ""))
    if not is_alone:
        await lan.host("10.0.0.1/24").services()  # only multicast queries reach the server
    server, client = lan.host("10.0.0.1/24"), lan.host(CLIENT)
    await server.register(ONE)
    watcher = client.watch()
    await asyncio.sleep(1)
    lose_multicast(client, *([server] if is_alone else []))
    await asyncio.sleep(40)
    assert watcher.snapshots == [[ONE]]


async def test_a_server_keeps_its_address_if_only_that_network_loses_multicast(lan, virtual_clock):
    server, client = lan.host("10.0.0.1/24", interface="all"), lan.host(CLIENT, interface="all")
    server.interfaces["eth1"], client.interfaces["eth1"] = ["10.1.0.1/24"], ["10.1.0.9/24"]
    with server.running():
        for url in (ONE, "tcp://10.1.0.1:7000"):
            entry = Registration(ORDERS, Endpoint.parse(url), instance="a")
            await lan.cleanup.enter_async_context(server.registry.register(entry))
    watcher = client.watch()
    await asyncio.sleep(1)
    client.drops = lambda packet: packet.is_multicast and packet.source[0] == "10.0.0.1"
    await asyncio.sleep(40)
    assert watcher.snapshots == [[ONE]]
    client.sent.clear()
    client.drops = lambda packet: packet.source[0] == "10.0.0.1"
    await asyncio.sleep(40)
    assert watcher.snapshots == [[ONE], ["tcp://10.1.0.1:7000"]]
    assert len(client.sent) < 50


async def test_a_lost_update_arrives_and_a_lost_goodbye_expires_on_time(lan, virtual_clock):
    server, client = lan.host("10.0.0.1/24"), lan.host(CLIENT)
    await server.register(ONE)
    withdrawn = await server.register(TWO)
    watcher = client.watch()
    await asyncio.sleep(1)
    lose_multicast(client, server)
    await withdrawn.aclose()
    await server.register(f"{ONE}?weight=5")
    await asyncio.sleep(40)
    assert watcher.snapshots == [[ONE, TWO], [f"{ONE}?weight=5", TWO], [f"{ONE}?weight=5"]]
    assert watcher.times[-1] == pytest.approx(15, abs=0.2)


async def test_a_silent_server_is_queried_four_times_before_it_expires(lan, virtual_clock):
    client = lan.host(CLIENT)
    watcher = client.watch()
    await asyncio.sleep(5)
    client.sent.clear()
    client.receive(announcement(ONE, ttl_s=100))
    await asyncio.sleep(130)
    queries = [packet for packet in client.sent if packet.kind == "one-shot query"]
    for is_multicast in (True, False):
        times = [packet.at - 5 for packet in queries if packet.is_multicast == is_multicast]
        assert times == pytest.approx([81, 86, 91, 96], abs=1)
    assert watcher.times == about([1, 5, 105])


async def test_a_server_is_not_queried_while_its_announcements_arrive(lan, virtual_clock):
    await lan.host("10.0.0.1/24").register(ONE)
    client = lan.host(CLIENT)
    client.watch()
    await asyncio.sleep(60)
    assert client.times_of("one-shot query", since=1) == []


# ---------------------------------------------------------------------------------------------- the packet filter


@pytest.mark.parametrize(
    ("data", "source", "is_accepted"),
    [
        pytest.param(announcement(ONE), "10.0.0.1", True, id="same network"),
        pytest.param(announcement(ONE), "fe80::1%eth0", True, id="scope ID"),
        pytest.param(announcement(ONE), "10.0.1.1", False, id="other network"),
        pytest.param(announcement(ONE), "", False, id="no source"),
        pytest.param(announcement(ONE).ljust(MAX_PACKET_BYTES, b"\0"), "10.0.0.1", True, id="largest"),
        pytest.param(announcement(ONE).ljust(MAX_PACKET_BYTES + 1, b"\0"), "10.0.0.1", False, id="too large"),
        pytest.param(b"\0\0", "10.0.0.1", False, id="too short"),
    ],
)
async def test_packets_are_filtered_by_source_and_size(lan, virtual_clock, data, source, is_accepted):
    client = lan.host(CLIENT, "fd00::9/64", "fe80::9/64", interface="all")
    await client.services()
    client.receive(data, source)
    assert bool(await client.services()) is is_accepted


async def test_the_rate_limit_allows_a_burst_and_then_a_steady_rate(lan, virtual_clock, caplog):
    client = lan.host(CLIENT)
    watcher = client.watch()
    await asyncio.sleep(10)
    for pause_s, allowed, port in [(0, BURST, 7000), (0.0105, PACKETS_PER_S // 100, 7002)]:
        await asyncio.sleep(pause_s)
        flood(client, allowed - 1)
        client.receive(announcement(f"tcp://10.0.0.1:{port}"))
        client.receive(announcement(f"tcp://10.0.0.1:{port + 1}"))
    await asyncio.sleep(1)
    assert watcher.snapshots[-1] == ["tcp://10.0.0.1:7000", "tcp://10.0.0.1:7002"]


async def test_responses_of_other_programs_do_not_count_towards_the_rate_limit(
    lan, virtual_clock, small_burst
):
    client = lan.host(CLIENT)
    await client.services()
    for _ in range(20):
        client.receive(announcement(TWO).replace(b"_rpcfw", b"_other"))
    client.receive(announcement(ONE))
    assert await client.services() == {ORDERS}


async def test_dropped_packets_are_logged_once_per_flood_and_delay_expiry(
    lan, virtual_clock, small_burst, caplog
):
    client = lan.host(CLIENT)
    watcher = client.watch()
    await asyncio.sleep(5)
    client.receive(announcement(ONE, ttl_s=1))
    for pause_s, floods in [(0, 1), (100, 1), (100, 1), (121, 2)]:
        await asyncio.sleep(pause_s)
        flood(client, 20)
        assert (
            caplog.messages == ["multicast DNS on 10.0.0.9: rate limit exceeded, dropping packets"] * floods
        )
    assert watcher.snapshots == [[], [ONE], []]
    assert watcher.times == about([1, 5, 20])


@pytest.mark.parametrize("role", ["server", "client"])
async def test_missing_own_packets_are_an_outage_only_without_a_flood(
    lan, virtual_clock, small_burst, caplog, role
):
    def flood_first(packet: Packet) -> bool:
        if packet.source[0] == "10.0.0.1":
            flood(host, 20)
        return False

    host = lan.host("10.0.0.1/24")
    await (host.register(ONE) if role == "server" else host.services())
    host.drops = flood_first
    await asyncio.sleep(10)
    assert caplog.messages == ["multicast DNS on 10.0.0.1: rate limit exceeded, dropping packets"]
    host.drops = everything
    await asyncio.sleep(31)
    assert NO_ECHO in host.registry.problem


async def test_queries_of_other_programs_do_not_hide_an_outage(lan, virtual_clock, caplog):
    client = lan.host(CLIENT)
    client.failing = {"send"}
    client.watch()
    for _ in range(8):
        await asyncio.sleep(0.1)
        if client.sockets:
            flood(client, 1)
    assert NO_ECHO in client.registry.problem


# ---------------------------------------------------------------------------------------------- interfaces


@pytest.mark.parametrize(
    ("interface", "addresses", "announced", "sources"),
    [
        ("127.0.0.1", "10.0.0.1/24", "127.0.0.1", "127.0.0.1"),
        ("10.0.0.2", "10.0.0.1/24 10.0.0.2/24 fd00::1/64", "10.0.0.2", "10.0.0.2"),
        ("[FD00:0::1]", "10.0.0.1/24 fd00::1/64", "fd00::1", "fd00::1"),
        ("all", "10.0.0.1/24 fe80::1/64", "10.0.0.1", "127.0.0.1 10.0.0.1"),
        ("all", "10.0.0.1/24 fe80::1/64 fd00::1/64", "10.0.0.1 fd00::1", "127.0.0.1 10.0.0.1 fd00::1"),
        ("all", "fd00::1/128 fe80::1/64", "fd00::1", "127.0.0.1 fe80::1"),
        ("all", "fd00::bad/64 fd00::1/64", "fd00::1", "127.0.0.1 fd00::1"),
    ],
)
async def test_the_url_selects_the_addresses_to_announce_and_to_send_from(
    lan, virtual_clock, interface, addresses, announced, sources
):
    host = lan.host(*addresses.split(), interface=interface)
    host.tentative = {"fd00::bad"}
    with host.running():
        assert host.registry.host_addresses() == announced.split()
    await host.services()
    assert {packet.source[0] for packet in host.sent} == set(sources.split())
    assert {each.address[0] for each in host.sockets} == set(sources.split())


async def test_a_wildcard_listener_is_announced_at_16_addresses_at_most(lan, virtual_clock):
    addresses = [f"10.0.0.{number}" for number in range(1, 21)]
    host = lan.host(*(f"{address}/24" for address in addresses), interface="all")
    with host.running():
        assert host.registry.host_addresses() == addresses[:16]


async def test_one_shot_queries_reach_the_servers_on_every_interface(lan, virtual_clock):
    urls = [ONE, "tcp://10.1.0.1:7000", "tcp://[fd00::1]:7000"]
    servers = [lan.host("10.0.0.1/24"), lan.host("10.1.0.1/24"), lan.host("fd00::1/64", interface="all")]
    servers[1].interfaces["eth1"] = servers[1].interfaces.pop("eth0")
    for server, url in zip(servers, urls, strict=True):
        await server.register(url)
    client = lan.host(CLIENT, "fd00::9/64", interface="all")
    client.interfaces["eth1"] = ["10.1.0.9/24"]
    watcher = client.watch()
    await asyncio.sleep(0.3)
    assert watcher.snapshots == [urls]
    assert len({packet.data for packet in client.sent}) == len(client.sent), (
        "responders ignore identical packets"
    )
    for each in client.sockets:
        if each.address[1] != MDNS_PORT:  # all servers answer at once
            assert each.getsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF) >= 1 << 20


async def test_a_server_with_two_addresses_is_listed_at_the_reachable_one(lan, virtual_clock):
    server, watcher = lan.host("10.0.0.2/24"), lan.host(CLIENT).watch()
    with server.running():
        for url in (ONE, TWO):
            entry = Registration(ORDERS, Endpoint.parse(url), instance="a", started_at=1.0)
            await lan.cleanup.enter_async_context(server.registry.register(entry))
    await asyncio.sleep(1)
    assert watcher.snapshots == [[TWO]]


@pytest.mark.parametrize(("failing", "listed"), [(set(), [ONE]), ({"list"}, [ONE, "tcp://10.0.0.9:7000"])])
async def test_a_remote_wildcard_listener_is_not_listed_at_a_known_local_address(
    lan, virtual_clock, failing, listed
):
    client = lan.host(CLIENT)
    watcher = client.watch()
    await asyncio.sleep(2)
    client.failing = failing
    with client.running():
        for url in (ONE, "tcp://10.0.0.9:7000"):
            client.receive(announcement(f"{url}?wildcard=1"))
    await asyncio.sleep(5)
    assert watcher.snapshots[-1] == [f"{url}?wildcard=1" for url in listed]
    assert client.registry.problem == ""


async def test_a_client_queries_twice_on_a_new_address_within_seconds(lan, virtual_clock):
    client = lan.host(CLIENT, interface="all")
    await client.services()
    await asyncio.sleep(9)
    client.interfaces["eth0"] = ["10.5.0.9/24"]
    await asyncio.sleep(10)
    assert [packet.at for packet in client.sent if packet.source[0] == "10.5.0.9"] == about([11, 13])
    assert {each.address[0] for each in client.sockets} == {"127.0.0.1", "10.5.0.9"}


async def test_sockets_stay_open_while_the_addresses_do_not_change(lan, virtual_clock):
    server = lan.host("10.0.0.1/24")
    await server.register(ONE)
    sockets = [*server.sockets]
    await asyncio.sleep(10)
    assert server.sockets == sockets


@pytest.mark.parametrize(("failing", "source"), [("join IPv4", "fd00::9"), ("join IPv6", "10.0.0.9")])
async def test_one_working_ip_version_is_enough(lan, virtual_clock, failing, source):
    client = lan.host(CLIENT, "fd00::9/64", interface="all")
    client.failing = {failing}
    await client.services()
    assert {packet.source[0] for packet in client.sent} - {"127.0.0.1"} == {source}


@pytest.mark.parametrize(
    ("interface", "failing", "problem"),
    [
        ("all", "list", "this host has no IP address"),
        ("10.0.0.2", "", "10.0.0.2 is not an address of this host; use zeroconf://127.0.0.1"),
        ("10.0.0.1", "join IPv4", "multicast DNS on 10.0.0.1 failed to start: cannot join IPv4; use"),
        ("10.0.0.1", "bind", "multicast DNS on 10.0.0.1 failed to start: cannot bind; use"),
        ("10.0.0.1", "connect", "multicast DNS on 10.0.0.1 failed to start: cannot connect; use"),
    ],
)
async def test_a_failure_to_start_is_explained_and_leaves_no_socket_open(
    lan, virtual_clock, caplog, interface, failing, problem
):
    host = lan.host("10.0.0.1/24", interface=interface, options="timeout_s=0.2")
    host.failing = {failing}
    with pytest.raises(RpcError, match=problem):
        await host.services()
    assert host.registry.problem.startswith(problem)
    assert host.sockets == []


async def test_closing_while_the_query_sockets_are_opening_leaves_none_open(lan, virtual_clock):
    client = lan.host(CLIENT, interface="all")
    client.watch()
    for _ in range(100):
        await asyncio.sleep(0)
        if any(each.address[1] != MDNS_PORT for each in client.sockets):
            break
    else:
        pytest.fail("no query socket was opened")
    await client.registry.close()
    assert (client.sockets, client.sent) == ([], [])


@pytest.mark.parametrize("turns", range(2, 10))
async def test_closing_while_the_sockets_are_opening_leaves_none_open(lan, virtual_clock, turns):
    client = lan.host(CLIENT, interface="all")
    client.watch()
    for _ in range(turns):
        await asyncio.sleep(0)
    await client.registry.close()
    await asyncio.sleep(1)
    assert client.sockets == []
