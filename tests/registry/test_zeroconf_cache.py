"""The cache of multicast DNS records: limits, expiry and validation, with an explicit clock and no network."""

from __future__ import annotations

import contextlib
import ipaddress
import logging
from types import MappingProxyType

import pytest
from hypothesis import given
from hypothesis import strategies as st

from rpcfw._core.endpoint import Endpoint, hashed_address
from rpcfw.registry import Registration
from rpcfw.registry.zeroconf.cache import MAX_IN_ALL, MAX_INCOMPLETE, MAX_OF_A_SERVICE, RegistrationCache
from rpcfw.registry.zeroconf.network import credible
from rpcfw.registry.zeroconf.records import Address, Announcement, Parts, registration_of, txt_of
from rpcfw.testing._registry.places import registration

HERE = ipaddress.ip_address("127.0.0.1")


def said(
    entry: Registration, *, ttl_s: float = 15.0, group: str = "", addresses: tuple[Address, ...] = (HERE,)
) -> Announcement:
    """All that an announcement says."""
    return Announcement(Parts(txt_of(entry, group), entry.endpoint.port, addresses), ttl_s)


@pytest.fixture
def cache() -> RegistrationCache:
    return RegistrationCache("", credible("127.0.0.1"))


def test_records_expire_unless_they_are_refreshed(cache: RegistrationCache) -> None:
    one, two = registration(7001), registration(7002)
    assert cache.update({"one": said(one), "two": said(two)}, 100.0) == {"shop.Orders"}
    assert cache.next_expiry() == 115.0
    assert cache.update({"one": said(one)}, 110.0) == set()
    assert cache.expire(115.0) == {"shop.Orders"}
    assert cache.of("shop.Orders") == {one}
    assert cache.expire(125.0) == {"shop.Orders"}
    assert cache.services() == frozenset()
    assert cache.next_expiry() is None


@pytest.mark.parametrize(("told_s", "believed_s"), [(4_000_000.0, 120.0), (0.001, 1.0), (15.0, 15.0)])
def test_record_lifetimes_from_the_network_are_bounded(
    cache: RegistrationCache, told_s: float, believed_s: float
) -> None:
    cache.update({"one": said(registration(), ttl_s=told_s)}, 100.0)
    assert cache.next_expiry() == 100.0 + believed_s


def test_a_goodbye_takes_effect_at_once(cache: RegistrationCache) -> None:
    cache.update({"one": said(registration())}, 100.0)
    assert cache.update({"one": Announcement(goodbye=True)}, 100.0) == {"shop.Orders"}
    assert cache.update({"one": Announcement(goodbye=True)}, 100.0) == set()


def test_records_may_come_in_several_packets(cache: RegistrationCache) -> None:
    whole = said(registration())
    assert cache.update({"one": Announcement(Parts(txt=whole.parts.txt), 15.0)}, 100.0) == set()
    assert cache.update({"one": Announcement(Parts(addresses=(HERE,)), 15.0)}, 100.0) == set()
    assert cache.of("shop.Orders") == frozenset()
    assert cache.update({"one": Announcement(Parts(port=7001), 15.0)}, 100.0) == {"shop.Orders"}
    assert cache.of("shop.Orders") == {registration()}


def test_a_change_under_a_label_replaces_the_previous_entry(cache: RegistrationCache) -> None:
    cache.update({"one": said(registration(weight=1))}, 100.0)
    assert cache.update({"one": said(registration(weight=2))}, 100.0) == {"shop.Orders"}
    assert cache.of("shop.Orders") == {registration(weight=2)}
    other = registration(service="shop.Stock")
    assert cache.update({"one": said(other)}, 100.0) == {"shop.Orders", "shop.Stock"}
    assert cache.services() == {"shop.Stock"}


def test_of_two_runs_of_a_server_the_later_one_counts(cache: RegistrationCache) -> None:
    entry = registration(weight=1)
    later = Registration(entry.service, registration(weight=2).endpoint, started_at=entry.started_at + 1)
    cache.update({"later": said(later)}, 100.0)
    cache.update({"dead": said(entry)}, 100.0)
    assert cache.of("shop.Orders") == {later}


def test_nothing_is_forgotten_while_packets_are_dropped(cache: RegistrationCache) -> None:
    cache.update({"one": said(registration())}, 100.0)
    cache.freeze(200.0)
    assert cache.next_expiry() == 200.0
    assert cache.expire(199.0) == set()
    assert cache.expire(200.0) == {"shop.Orders"}


def test_entries_per_service_are_bounded_and_known_ones_are_kept(
    cache: RegistrationCache, caplog: pytest.LogCaptureFixture
) -> None:
    known = registration()
    cache.update({"known": said(known)}, 100.0)
    with caplog.at_level(logging.WARNING, logger="rpcfw.registry"):
        for number in range(2 * MAX_OF_A_SERVICE):
            cache.update({f"flood-{number}": said(registration(8000 + number))}, 100.0)
    assert len(cache.of("shop.Orders")) == MAX_OF_A_SERVICE
    assert known in cache.of("shop.Orders")
    assert cache.update({"known": said(registration(weight=5))}, 100.0) == {"shop.Orders"}, (
        "news of it is heard"
    )
    assert len(caplog.records) == 1
    assert cache.update({"other": said(registration(service="shop.Stock"))}, 100.0) == {"shop.Stock"}


def test_all_services_have_a_bound_together(
    cache: RegistrationCache, caplog: pytest.LogCaptureFixture
) -> None:
    with caplog.at_level(logging.WARNING, logger="rpcfw.registry"):
        for number in range(MAX_IN_ALL + 1000):
            cache.update({f"flood-{number}": said(registration(service=f"shop.S{number}"))}, 100.0)
    assert len(cache.services()) == MAX_IN_ALL
    assert len(caplog.records) == 1


def test_incomplete_entries_are_bounded(cache: RegistrationCache) -> None:
    for number in range(3 * MAX_INCOMPLETE):
        cache.update({f"flood-{number}": Announcement(Parts(port=7001), 15.0)}, 100.0)
    assert len(cache) == MAX_INCOMPLETE


def test_bad_records_are_logged_once_each_up_to_a_limit(
    cache: RegistrationCache, caplog: pytest.LogCaptureFixture
) -> None:
    with caplog.at_level(logging.WARNING, logger="rpcfw.registry"):
        for number in range(3000):
            label = f"bad-{number % 1000}"
            assert (
                cache.update({label: Announcement(Parts(b"\x05hello", 7001, (HERE,)), 15.0)}, 100.0) == set()
            )
    assert len(caplog.records) == 100
    assert len(cache) == 0


@pytest.mark.parametrize(
    ("interface", "address", "is_credible"),
    [
        ("127.0.0.1", "127.0.0.1", True),
        ("127.0.0.1", "10.0.0.5", True),
        ("10.0.0.1", "10.0.0.5", True),
        ("10.0.0.1", "127.0.0.1", False),
        ("all", "127.0.0.1", False),
        ("all", "::1", False),
        ("127.0.0.1", "::1", True),
        ("127.0.0.1", "::2", False),
        ("all", "fd00::2", True),
        ("all", "fe80::1", False),
        ("127.0.0.1", "0.0.0.0", False),
        ("127.0.0.1", "224.0.0.251", False),
        ("127.0.0.1", "255.255.255.255", False),
    ],
)
def test_an_address_has_to_be_one_that_a_server_can_have(
    interface: str, address: str, is_credible: bool
) -> None:
    assert credible(interface)(ipaddress.ip_address(address)) is is_credible


def test_the_address_is_that_of_the_records_and_ipv4_comes_first(cache: RegistrationCache) -> None:
    addresses = (ipaddress.ip_address("fd00::2"), ipaddress.ip_address("10.0.0.9"))
    cache.update({"one": said(registration(7001), addresses=addresses)}, 100.0)
    (found,) = cache.of("shop.Orders")
    assert found.endpoint.address == "tcp://10.0.0.9:7001"


def strings(**facts: str) -> bytes:
    """A TXT record."""
    all_of_them = {"txtvers": "1", "service": "shop.Orders", "scheme": "tcp", **facts}
    encoded = [f"{name.replace('_', '.', 1)}={value}".encode() for name, value in all_of_them.items()]
    return b"".join(bytes([len(string)]) + string for string in encoded)


@pytest.mark.parametrize(
    ("txt", "why"),
    [
        (strings(txtvers="2"), "unsupported TXT record version '2'"),
        (strings(service=""), "the service name is missing"),
        (strings(scheme="unix"), "unsupported scheme 'unix'"),
        (strings(weight="-1"), "weight must be a non-negative integer of at most 9 digits, got '-1'"),
        (strings(weight="9" * 10), "of at most 9 digits"),
        (strings(started="nan"), "nan is not a valid start time"),
        (strings(started="soon"), "could not convert"),
        (strings() + b"\x0fservice=another", "duplicate key 'service'"),
        (strings() + b"\xffservice", "is truncated"),
        (strings() + b"\x03\xff=x", "utf-8"),
        (strings(**{f"l_x{n}": "1" for n in range(33)}), "33 labels, but the limit is 32"),
        (strings() + b"\xff" * 1300, "exceeds the limit of 1,300"),
    ],
)
def test_the_invalid_part_of_a_record_is_named(txt: bytes, why: str) -> None:
    with pytest.raises(ValueError, match=why):
        registration_of(txt, HERE, 7001, "")


def test_a_record_cannot_name_local_files_or_trust_settings() -> None:
    found = registration_of(
        strings(scheme="tls", l_ca="/etc/evil.pem", l_hostname="evil", l_zone="a"), HERE, 7001, ""
    )
    assert found is not None
    assert str(found.endpoint) == "tls://127.0.0.1:7001?zone=a"


@given(st.binary(max_size=1400), st.integers(-1, 70_000))
def test_arbitrary_records_cause_at_most_a_rejection(txt: bytes, port: int) -> None:
    with contextlib.suppress(ValueError):
        registration_of(txt, HERE, port, "")


names = st.text(min_size=1, max_size=12)


@pytest.mark.slow
@given(st.dictionaries(names, st.text(max_size=20), max_size=8), names, st.integers(0, 999_999_999))
def test_an_announcement_survives_a_round_trip(labels: dict[str, str], service: str, weight: int) -> None:
    trusted = {"ca", "cert", "key", "verify_client", "hostname"}
    kept = MappingProxyType({name: value for name, value in labels.items() if name not in trusted})
    entry = Registration(service, Endpoint("tcp", str(HERE), 7001, weight=weight, labels=kept), "2", "i", 0.1)
    assert registration_of(txt_of(entry, "g"), HERE, 7001, "g") == entry
    assert registration_of(txt_of(entry, "g"), HERE, 7001, "other") is None


def test_a_packet_without_the_srv_record_keeps_its_ttl(cache: RegistrationCache) -> None:
    cache.update({"one": said(registration(), addresses=())}, 100.0)
    for _ in range(2):  # completes the registration, then refreshes it
        cache.update({"one": Announcement(Parts(addresses=(HERE,)))}, 100.0)
        assert cache.next_expiry() == 115.0


def announce(
    cache: RegistrationCache, urls: list[str], source: str, now: float = 100.0, instance: str = "a"
) -> set[str]:
    """Receive one server's endpoints from `source`, and return the changed services."""
    announcements = {}
    for url in urls:
        entry = Registration("shop.Orders", Endpoint.parse(url), instance=instance)
        announcement = said(entry, addresses=(ipaddress.ip_address(entry.endpoint.host),))
        announcement.source = ipaddress.ip_address(source)
        announcements[instance + url] = announcement
    return cache.update(announcements, now)


def listed(cache: RegistrationCache) -> list[str]:
    return sorted(str(entry.endpoint) for entry in cache.of("shop.Orders"))


def test_a_server_is_listed_at_the_lowest_address_that_it_still_sends_from(cache: RegistrationCache) -> None:
    urls = ["tcp://10.0.0.1:7000", "tcp://10.1.0.1:7000", "tcp://[fd00::1]:7000"]
    for source in ("fd00::1", "10.1.0.1", "fd00::1"):
        announce(cache, urls, source)
    assert announce(cache, urls, "fd00::1", now=110.0) == set()
    assert listed(cache) == ["tcp://10.1.0.1:7000"]
    assert announce(cache, urls, "fd00::1", now=116.0) == {"shop.Orders"}
    assert listed(cache) == ["tcp://[fd00::1]:7000"]


def test_servers_that_share_a_bridge_address_stay_apart(cache: RegistrationCache) -> None:
    for host in ("192.168.0.1", "192.168.0.2"):
        announce(cache, ["tcp://172.17.0.1:7000", f"tcp://{host}:7000"], host, instance=host)
    assert listed(cache) == ["tcp://192.168.0.1:7000", "tcp://192.168.0.2:7000"]


def announce_wildcard(
    cache: RegistrationCache, hosts: str, source: str, instance: str, port: int = 7000
) -> None:
    urls = [f"tcp://{host}:{port}?wildcard={hosts.split(maxsplit=1)[0]}" for host in hosts.split()]
    announce(cache, urls, source, instance=instance)


def hashed(cache: RegistrationCache) -> list[str]:
    return sorted(hashed_address(entry.endpoint) for entry in cache.of("shop.Orders"))


@pytest.mark.parametrize("source", ["192.168.0.1", "172.17.0.1", "10.8.0.1"])
def test_a_wildcard_listener_is_hashed_alike_on_all_of_its_networks(cache, source):
    for port in (7000, 7001):
        announce_wildcard(cache, "192.168.0.1 172.17.0.1 10.8.0.1", source, str(port), port)
    assert hashed(cache) == ["tcp://192.168.0.1:7000", "tcp://192.168.0.1:7001"]


@pytest.mark.parametrize("source", ["192.168.0.1", "10.0.2.15", "172.17.0.1"])
def test_hosts_with_the_same_first_address_are_hashed_by_one_that_differs(cache, source):
    announce_wildcard(cache, "10.0.2.15 192.168.0.1 172.17.0.1", source, "a")
    announce_wildcard(cache, "10.0.2.15 192.168.0.2 172.17.0.1", "192.168.0.2", "b")
    announce_wildcard(cache, "10.0.2.15 192.168.0.2 172.17.0.1", "192.168.0.2", "c", port=7001)
    assert hashed(cache) == ["tcp://10.0.2.15:7001", "tcp://192.168.0.1:7000", "tcp://192.168.0.2:7000"]


@pytest.mark.parametrize("source", ["192.168.0.1", "172.17.0.1"])
def test_a_crashed_predecessor_does_not_change_how_a_server_is_hashed(cache, source):
    announce_wildcard(cache, "192.168.0.1 172.17.0.1", source, "crashed")
    announce_wildcard(cache, "192.168.0.1 172.17.0.1 10.8.0.1", source, "restarted")
    assert hashed(cache) == ["tcp://192.168.0.1:7000"]


def test_a_server_stays_one_node_while_its_first_address_changes(cache: RegistrationCache) -> None:
    announce_wildcard(cache, "192.168.0.1", "192.168.0.1", "a")
    announce_wildcard(cache, "10.0.0.1", "192.168.0.1", "a")
    assert [entry.endpoint.host for entry in cache.of("shop.Orders")] == ["192.168.0.1"]


@pytest.mark.parametrize(
    ("second", "source", "instance"),
    [
        pytest.param("tcp://10.0.0.2:7000", "10.0.0.9", "a", id="proxies"),
        pytest.param("tcp://10.0.0.2:7000", "10.0.0.1", "", id="no instance"),
        pytest.param("tcp://10.0.0.2:7001", "10.0.0.1", "a", id="port"),
        pytest.param("udp://10.0.0.2:7000", "10.0.0.1", "a", id="scheme"),
        pytest.param("tcp://10.0.0.2:7000?zone=b", "10.0.0.1", "a", id="label"),
        pytest.param("tcp://10.0.0.2:7000?weight=1", "10.0.0.1", "a", id="weight"),
    ],
)
def test_endpoints_that_are_not_interchangeable_are_all_listed(
    cache: RegistrationCache, second: str, source: str, instance: str
) -> None:
    urls = ["tcp://10.0.0.1:7000", second]
    announce(cache, urls, source, instance=instance)
    assert listed(cache) == urls


@pytest.mark.parametrize(
    ("query", "source", "is_listed"),
    [("?wildcard=1", "10.0.0.9", False), ("?wildcard=1", "127.0.0.1", True), ("", "10.0.0.9", True)],
)
def test_a_remote_wildcard_listener_is_never_listed_at_a_local_address(cache, query, source, is_listed):
    announce(cache, [f"tcp://127.0.0.1:7000{query}"], source)
    assert bool(listed(cache)) == is_listed


def test_of_two_duplicates_with_the_same_start_time_the_last_to_arrive_counts(
    cache: RegistrationCache,
) -> None:
    for weight in range(1, 9):
        cache.update({f"label-{weight}": said(registration(weight=weight))}, 100.0)
        assert cache.of("shop.Orders") == {registration(weight=weight)}


def test_a_renewal_can_change_the_ttl(cache: RegistrationCache) -> None:
    cache.update({"one": said(registration(), ttl_s=15)}, 100.0)
    cache.update({"one": said(registration(), ttl_s=60)}, 100.0)
    cache.update({"one": Announcement(Parts(addresses=(HERE,)))}, 110.0)
    assert cache.next_expiry() == 170.0


def test_a_goodbye_discards_an_incomplete_registration(cache: RegistrationCache) -> None:
    cache.update({"one": said(registration(), addresses=())}, 100.0)
    cache.update({"one": Announcement(goodbye=True)}, 100.0)
    assert cache.update({"one": Announcement(Parts(addresses=(HERE,)))}, 100.0) == set()


def test_an_invalid_update_removes_the_registration_and_is_logged_once(cache, caplog):
    cache.update({"one": said(registration())}, 100.0)
    invalid = said(registration(), addresses=(ipaddress.ip_address("224.0.0.1"),))
    assert [cache.update({"one": invalid}, 100.0) for _ in range(2)] == [{"shop.Orders"}, set()]
    assert caplog.messages == [
        "ignoring invalid announcement 'one': 224.0.0.1 is not a valid server address on this network"
    ]


@pytest.mark.parametrize(("group", "warnings"), [("blog", 0), ("shop", 1)])
def test_a_local_server_only_causes_a_warning_in_its_own_group(group, warnings, caplog):
    cache = RegistrationCache("shop", credible("all"))
    assert cache.update({"one": said(registration(), group=group)}, 100.0) == set()
    assert len(caplog.messages) == warnings
