"""A failing contract test says what is wrong with the registry."""

import asyncio
import contextlib
import dataclasses
from types import SimpleNamespace

import pytest

from rpcfw.registry import MemoryRegistry, MemoryStore
from rpcfw.testing import registry_contract


class DropsTheVersion(MemoryRegistry):
    def register(self, registration):
        return super().register(dataclasses.replace(registration, version="1.0"))


class YieldsOnce(MemoryRegistry):
    async def watch(self, service):
        yield frozenset()


class YieldsAddresses(MemoryRegistry):
    async def watch(self, service):
        yield frozenset({"tcp://127.0.0.1:7001"})


class HangsIfWatchedAfterClosing(MemoryRegistry):
    async def watch(self, service):
        snapshot = None
        async with contextlib.aclosing(super().watch(service)) as snapshots:
            async for snapshot in snapshots:
                yield snapshot
        if snapshot is None:
            await asyncio.Event().wait()


def place_of(kind):
    store = MemoryStore()
    return SimpleNamespace(patience_s=5, open=lambda: kind(store))


@pytest.mark.parametrize(
    ("kind", "message"),
    [
        (DropsTheVersion, "has version='1.0' instead of '2.1'"),
        (YieldsOnce, "it must continue until the registry is closed"),
        (YieldsAddresses, "must contain Registration objects, not 'tcp:"),
    ],
)
async def test_a_failure_names_its_cause(kind, message, virtual_clock):
    with pytest.raises(AssertionError, match=message):
        await registry_contract.a_registration_is_seen_and_goes_on_leaving(place_of(kind))


async def test_a_watch_that_hangs_after_closing_fails_the_test(virtual_clock):
    with pytest.raises(AssertionError, match="did not stop after the registry was closed"):
        await registry_contract.closing_ends_watches_and_leaves_no_task(place_of(HangsIfWatchedAfterClosing))
