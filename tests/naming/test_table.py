"""The registry's table of leases, registrations and names, with an explicit clock."""

from __future__ import annotations

import math
from typing import Any

import pytest

from rpcfw.errors import Code, RpcError
from rpcfw.naming.interface import Claim, Refusal
from rpcfw.naming.limits import RegistryLimits
from rpcfw.naming.table import LeaseTable
from rpcfw.registry import Registration
from rpcfw.testing._registry.places import ORDERS, STOCK, registration
from tests.seed import seeded_rng


class TableHarness:
    """A table, its notifications, and shortcuts for its operations."""

    def __init__(self, **bounds: Any) -> None:
        self.news: list[str] = []
        self.table = LeaseTable(10.0, RegistryLimits(**bounds), self.news.append)
        self._number = 0

    def register(
        self,
        lease: str,
        *registrations: Registration,
        names: list[Claim] | None = None,
        now: float = 0.0,
        client: str = "10.0.0.1",
        number: int | None = None,
    ) -> list[Refusal]:
        self._number += 1
        texts = [(one.to_json().decode(), one) for one in registrations]
        return self.table.register(now, client, (lease, number or self._number), texts, names or [])

    def renew(self, lease: str, now: float) -> list[Refusal] | None:
        held = self.table._leases.get(lease)
        return self.table.renew(now, lease, held.number if held else 0)

    def shown(self, service: str = ORDERS) -> set[Registration]:
        return {Registration.from_json(listed.registration) for listed in self.table.listed(service)}

    def name(self, name: str) -> str:
        binding = self.table.names.get(name)
        return Registration.from_json(binding.registration).endpoint.address if binding else ""


@pytest.fixture
def harness() -> TableHarness:
    return TableHarness()


def claim(name: str, port: int, *, number: int = 1, replace: bool = False) -> Claim:
    return Claim(name, number, registration(port).to_json().decode(), replace)


ONE, OTHER, LIGHTER = registration(7001), registration(7002), registration(7001, weight=10)


def test_a_registration_goes_when_its_lease_ends_and_not_before(harness: TableHarness) -> None:
    harness.register("a", ONE)
    assert harness.table.next_end() == 10.0
    harness.table.expire(9.999)
    assert harness.shown() == {ONE}
    harness.table.expire(10.0)
    assert harness.shown() == set()
    assert harness.table.services() == []
    assert harness.table.next_end() == math.inf


def test_a_renewal_restarts_the_lease_without_a_notification(harness: TableHarness) -> None:
    harness.register("a", ONE)
    harness.register("b", OTHER)
    harness.news.clear()
    assert harness.renew("a", 6.0) == []
    assert harness.news == []
    harness.table.expire(10.0)
    assert harness.shown() == {ONE}
    harness.table.expire(16.0)
    assert harness.shown() == set()


def test_a_lease_that_is_not_known_is_not_renewed(harness: TableHarness) -> None:
    assert harness.renew("a", 1.0) is None
    harness.register("a", ONE, number=4)
    assert harness.table.renew(1.0, "a", 3) is None
    harness.table.expire(10.0)
    assert harness.table.renew(11.0, "a", 4) is None


def test_entries_omitted_from_an_update_are_removed(harness: TableHarness) -> None:
    stock = registration(7001, service=STOCK)
    harness.register("a", ONE, stock)
    assert harness.table.services() == [ORDERS, STOCK]
    harness.register("a", stock)
    assert harness.table.services() == [STOCK]


def test_a_request_that_comes_late_changes_nothing(harness: TableHarness) -> None:
    harness.register("a", ONE, number=1)
    harness.register("a", number=2)
    with pytest.raises(RpcError) as caught:
        harness.register("a", ONE, number=1)
    assert caught.value.code is Code.ABORTED
    assert harness.shown() == set()
    assert harness.register("a", OTHER, number=2) == []  # a retry of the same request
    harness.table.expire(10.0)
    assert len(harness.table._leases) == 0


def test_the_same_request_twice_is_one_change(harness: TableHarness) -> None:
    harness.register("a", ONE, number=1)
    revision = harness.table.revision(ORDERS)
    harness.register("a", ONE, number=1)
    assert harness.table.revision(ORDERS) == revision
    assert harness.news == [ORDERS]


def test_the_latest_registration_of_an_endpoint_wins(harness: TableHarness) -> None:
    harness.register("a", ONE)
    harness.register("b", LIGHTER)
    assert harness.shown() == {LIGHTER}
    harness.register("a", ONE, OTHER)  # of which only the other is new
    assert harness.shown() == {LIGHTER, OTHER}
    assert harness.renew("a", 1.0) == []
    assert harness.shown() == {LIGHTER, OTHER}
    harness.register("a", OTHER)
    assert harness.shown() == {LIGHTER, OTHER}


def test_a_displaced_registration_returns_on_renewal_once_its_endpoint_is_free(
    harness: TableHarness,
) -> None:
    harness.register("a", ONE)
    harness.register("b", LIGHTER)
    harness.register("b")
    assert harness.shown() == set()
    harness.renew("a", 1.0)
    assert harness.shown() == {ONE}


def test_an_expired_registration_does_not_return_when_its_successor_leaves(harness: TableHarness) -> None:
    harness.register("dead", ONE)
    harness.register("next", LIGHTER)
    harness.register("next")
    assert harness.shown() == set()


def test_revisions_differ_between_states_even_when_a_service_was_gone_in_between(
    harness: TableHarness,
) -> None:
    harness.register("a", ONE)
    first = harness.table.revision(ORDERS)
    harness.register("a")
    assert harness.table.revision(ORDERS) == 0
    harness.register("a", ONE)
    assert harness.table.revision(ORDERS) > first


# ------------------------------------------------------------------------------------------------ names


def test_a_name_belongs_to_its_first_binder(harness: TableHarness) -> None:
    assert harness.register("a", names=[claim("orders", 7001)]) == []
    (refusal,) = harness.register("b", names=[claim("orders", 7002)])
    assert (refusal.what, refusal.code) == ("orders", Code.ALREADY_EXISTS)
    assert "shop.Orders at tcp://127.0.0.1:7001" in refusal.message
    assert harness.name("orders") == "tcp://127.0.0.1:7001"


def test_a_name_lives_as_long_as_the_lease_of_its_binder(harness: TableHarness) -> None:
    harness.register("a", names=[claim("orders", 7001)])
    harness.renew("a", 5.0)
    harness.table.expire(14.9)
    assert harness.name("orders")
    harness.table.expire(15.0)
    assert harness.name("orders") == ""
    assert harness.register("b", names=[claim("orders", 7002)], now=15.0) == []


def test_a_previous_owner_is_notified_and_never_reclaims_the_name(harness: TableHarness) -> None:
    harness.register("a", names=[claim("orders", 7001, replace=True)])
    assert harness.register("b", names=[claim("orders", 7002, replace=True)]) == []
    (lost,) = harness.renew("a", 1.0) or []
    assert (lost.what, lost.is_name, lost.code) == ("orders", True, Code.ABORTED)
    assert "rebound to shop.Orders at tcp://127.0.0.1:7002" in lost.message
    (again,) = harness.register("a", names=[claim("orders", 7001, replace=True)])  # it has not heard yet
    assert again == lost
    assert harness.name("orders") == "tcp://127.0.0.1:7002"
    harness.register("a")
    assert harness.renew("a", 2.0) == []
    assert harness.register("a", names=[claim("orders", 7003, number=2, replace=True)]) == []
    assert harness.name("orders") == "tcp://127.0.0.1:7003"


def test_an_unbound_name_is_free_and_its_binder_is_notified(harness: TableHarness) -> None:
    harness.register("a", names=[claim("orders", 7001)])
    assert harness.table.unbind("orders")
    assert not harness.table.unbind("orders")
    (lost,) = harness.renew("a", 1.0) or []
    assert "'orders' was unbound" in lost.message
    assert harness.register("b", names=[claim("orders", 7002)]) == []


def test_leaving_releases_only_the_leases_own_names(harness: TableHarness) -> None:
    harness.register("a", names=[claim("orders", 7001), claim("stock", 7001)])
    harness.register("b", names=[claim("orders", 7002, replace=True)])
    harness.register("a")
    assert harness.name("orders") == "tcp://127.0.0.1:7002"
    assert harness.name("stock") == ""


# ------------------------------------------------------------------------------------------------ bounds


def test_one_client_cannot_fill_a_registry() -> None:
    harness = TableHarness(max_registrations=8, per_client=0.5)
    flood = [registration(port) for port in range(7000, 7020)]
    refused = harness.register("a", *flood, client="10.0.0.66")
    assert len(refused) == 16
    assert refused[0].code == Code.RESOURCE_EXHAUSTED
    assert "10.0.0.66 has reached the per-client limit of 4 registrations" in refused[0].message
    assert harness.register("b", registration(7101), client="10.0.0.2") == []
    assert len(harness.table) == 5


def test_a_client_does_not_gain_by_many_leases() -> None:
    harness = TableHarness(max_leases=8, max_registrations=8, per_client=0.5)
    for number in range(4):
        harness.register(f"lease {number}", registration(7000 + number), client="10.0.0.66")
    with pytest.raises(RpcError) as caught:
        harness.register("lease 5", client="10.0.0.66")
    assert caught.value.code is Code.RESOURCE_EXHAUSTED
    harness.register("mine", ONE, client="10.0.0.2")
    harness.table.expire(10.0)
    assert harness.register("lease 5", registration(7009), client="10.0.0.66", now=10.0) == []


def test_a_rejected_request_does_not_affect_existing_entries() -> None:
    harness = TableHarness(max_registrations=2, per_client=1.0)
    harness.register("a", ONE)
    (refusal,) = harness.register("a", ONE, OTHER, registration(7003))
    assert refusal.what == registration(7003).key
    assert harness.shown() == {ONE, OTHER}
    (refusal,) = harness.register("a", ONE, registration(7003), registration(7004))
    assert refusal.what == registration(7004).key
    assert harness.shown() == {ONE, registration(7003)}


def test_one_service_is_bounded_in_number_and_bytes() -> None:
    size = len(ONE.to_json())
    by_number, by_bytes = TableHarness(max_per_service=2), TableHarness(max_service_bytes=2 * size + 20)
    for harness in (by_number, by_bytes):
        (refusal,) = harness.register("a", ONE, OTHER, registration(7003))
        assert "the limit of" in refusal.message
        assert harness.register("a", LIGHTER, OTHER) == []  # updates are allowed within the limit
        assert harness.register("b", registration(7003, service=STOCK)) == []


def test_names_are_bounded_for_one_client_and_for_all() -> None:
    harness = TableHarness(max_names=4, per_client=0.5)
    refused = harness.register("a", names=[claim(str(number), 7001) for number in range(5)])
    assert [refusal.what for refusal in refused] == ["2", "3", "4"]
    harness.register("b", names=[claim("x", 7001), claim("y", 7001)], client="10.0.0.2")
    (refusal,) = harness.register("c", names=[claim("z", 7001)], client="10.0.0.3")
    assert "the registry has reached its limit of 4 names" in refusal.message


def test_joining_and_leaving_in_any_order_leaves_no_state() -> None:
    rng, harness, now = seeded_rng(), TableHarness(max_registrations=40, max_names=6, per_client=0.4), 0.0
    ports = range(7000, 7012)
    for number in range(1, 2000):
        now += rng.expovariate(1.0)
        harness.table.expire(now)
        lease = f"lease {rng.randrange(8)}"
        if rng.random() < 0.3:
            harness.renew(lease, now)
        elif rng.random() < 0.1:
            harness.table.unbind(rng.choice("abcdefgh"))
        else:
            wanted = [
                registration(port, weight=rng.randrange(3)) for port in rng.sample(ports, rng.randrange(6))
            ]
            names = [
                claim(name, rng.choice(ports), number=number, replace=rng.random() < 0.5)
                for name in rng.sample("abcdefgh", rng.randrange(4))
            ]
            harness.register(lease, *wanted, names=names, now=now, client=f"10.0.0.{lease[-1]}")
        table = harness.table
        assert table._declared == sum(len(held.declared) for held in table._leases.values())
        claimed = {name for held in table._leases.values() for name in held.claims}
        assert set(table.names) == claimed
        for of_service in table._by_service.values():
            assert of_service.size == sum(
                len(listed.registration) for listed, _ in of_service.entries.values()
            )
            assert all(key in held.declared for key, (_, held) in of_service.entries.items())
        ends = [held.ends_at for held in table._leases.values()]
        assert ends == sorted(ends)
    harness.table.expire(now + 10.0)
    assert len(harness.table) == len(harness.table.names) == len(harness.table._leases) == 0
    assert not harness.table._declared_of
    assert not harness.table._leases_of
    assert not harness.table._names_of
