"""Sharding: key placement and the effect of losing a shard."""

from __future__ import annotations

from collections import Counter

import pytest

import rpcfw
from examples.replication.shards.client import ShardedStore
from examples.replication.shards.placing import shard_of
from examples.replication.shards.simulated import SimulatedShards
from rpcfw.testing import Simulation, simulate

KEYS = [f"user/{number}" for number in range(3000)]


def test_a_key_stays_where_it_is_in_every_version():
    assert "".join(shard_of(key, "abc") for key in KEYS[:20]) == "bbbcaccaaaabcacbccbb"


def test_shards_have_equal_shares_and_a_new_one_takes_only_its_own():
    before = {key: shard_of(key, "abc") for key in KEYS}
    assert all(900 < count < 1100 for count in Counter(before.values()).values())
    after = {key: shard_of(key, "dcba") for key in KEYS}
    assert all(after[key] in ("d", before[key]) for key in KEYS)
    assert 650 < Counter(after.values())["d"] < 850


def test_a_shard_without_a_majority_costs_its_own_keys_alone():
    async def scenario(simulation: Simulation) -> None:
        async with SimulatedShards(simulation, "ab").connect(timeout_s=2.0) as store:
            for key in KEYS[:6]:
                await store.put(key, key.encode())
            assert [entry.key for entry in await store.entries("user/")] == KEYS[:6]
            assert await store.delete(KEYS[0])
            for host in ("b1", "b2"):
                simulation.host(host).crash()
            for key in KEYS[1:6]:
                if shard_of(key, "ab") == "a":
                    assert await store.get(key) == key.encode()
                else:
                    with pytest.raises(rpcfw.RpcError):
                        await store.get(key)

    simulate(scenario)


def test_a_store_without_shards_is_rejected():
    with pytest.raises(ValueError, match="at least one shard is required"):
        ShardedStore({})
