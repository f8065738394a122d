"""Applying a registry's changes one by one gives the same nodes as reading its whole list."""

import random

import pytest

from rpcfw import Endpoint
from rpcfw._client.cluster.membership import Membership
from rpcfw.registry import Registration
from rpcfw.router import subset

ENTRIES = [
    Registration("Stock", Endpoint("mem", f"n{number}"), version=str(version), priority=version % 2)
    for number in range(12)
    for version in range(3)
]


@pytest.mark.parametrize("size", [None, 2])
def test_changes_add_up_to_the_subset_of_the_current_list(size):
    rng = random.Random(1)
    membership = Membership("client", size)
    snapshot, used = frozenset(), {}
    for _ in range(300):
        snapshot ^= set(rng.sample(ENTRIES, rng.randint(1, 4)))
        used.update(membership.update(snapshot))
        listed = {entry.endpoint.address: entry for entry in ENTRIES if entry in snapshot}
        assert membership.listed == listed
        for priority in 0, 1:
            group = [address for address, entry in listed.items() if entry.priority == priority]
            expected = {listed[address] for address in subset(group, "client", size or 100)}
            assert {entry for entry in used.values() if entry and entry.priority == priority} == expected


def test_a_server_that_a_rule_has_added_to_the_subset_does_not_rejoin_it_after_leaving_the_registry():
    listed = frozenset(entry for entry in ENTRIES if entry.version == "0")
    membership = Membership("client", 1)
    used = membership.update(listed)
    needed = next(entry for entry in ENTRIES if entry in listed and entry not in used.values())
    assert membership.extend([needed]) == {needed.endpoint.address: needed}
    assert membership.update(listed - {needed}) == {needed.endpoint.address: None}
    assert membership.update(listed) == {}
