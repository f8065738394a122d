"""Lower priorities are rejected first, and a call's priority propagates to downstream calls."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

import pytest

import rpcfw
from rpcfw import Call, Middleware
from rpcfw._core.metadata import pack_metadata
from rpcfw.limiter import PRIORITY, Gradient, Priority, priority_of
from rpcfw.middleware.adaptive import AdaptiveLimit
from rpcfw.middleware.bulkhead import Bulkhead
from rpcfw.middleware.concurrency import ConcurrencyLimit
from rpcfw.middleware.priority import PropagatePriority
from tests.middleware.overload.shop import LimitedServer, Shop, cancel, refusal_of
from tests.support.harness import Harness
from tests.support.virtual_time import virtual_time

METHOD = rpcfw.spec_of(Shop).methods["wait"]


def of(setup: LimitedServer, priority: Priority) -> Shop:
    return rpcfw.with_options(setup.shop, metadata=priority.metadata)


@pytest.mark.parametrize(
    "make",
    [
        lambda: ConcurrencyLimit(10),
        lambda: Bulkhead(10, share=1.0),
        lambda: AdaptiveLimit(Gradient(10, min_limit=10, max_limit=10)),
    ],
    ids=["concurrency", "bulkhead", "adaptive"],
)
def test_a_high_class_passes_while_a_low_one_is_rejected(make: Callable[[], Middleware]) -> None:
    @virtual_time
    async def scenario() -> None:
        async with LimitedServer(make()) as setup:
            tasks = await setup.fill(8)
            await refusal_of(of(setup, Priority.SHEDDABLE).wait())
            tasks += await setup.fill(1)
            critical = asyncio.ensure_future(of(setup, Priority.CRITICAL).wait("high"))
            await asyncio.sleep(0.01)
            assert setup.service.began[-1] == "high"
            await refusal_of(of(setup, Priority.SHEDDABLE).wait())
            await refusal_of(setup.shop.wait())
            await refusal_of(of(setup, Priority.CRITICAL).wait())
            tasks.pop().cancel()
            await asyncio.sleep(0.01)
            await refusal_of(setup.shop.wait())  # the last tenth is for critical ones now
            tasks.append(asyncio.ensure_future(of(setup, Priority.CRITICAL).wait()))
            await asyncio.sleep(0.01)
            setup.service.gate.set()
            await asyncio.gather(critical, *tasks)

    scenario()


@virtual_time
async def test_a_rejection_names_the_reserved_capacity_and_the_priority() -> None:
    async with LimitedServer(ConcurrencyLimit(10)) as setup:
        tasks = await setup.fill(8)
        error = await refusal_of(of(setup, Priority.SHEDDABLE).wait())
        assert "8 of 10 slots are in use (sheddable calls may use 8)" in error.message
        await cancel(tasks)
        await setup.harness.settle()


@rpcfw.service("tests.Relay")
class Relay:
    """Says what priority a call came with, at the last of a number of hops."""

    def __init__(self) -> None:
        self.next: Relay | None = None

    async def hop(self, hops: int) -> str:
        if hops:
            assert self.next is not None
            return await self.next.hop(hops - 1)
        return str(rpcfw.current_call().metadata.get(PRIORITY, "none"))


@virtual_time
async def test_a_priority_holds_from_hop_to_hop() -> None:
    harness, relay = Harness("mem"), Relay()
    server = await harness.serve(relay)
    relay.next = harness.connect(server, middleware=[PropagatePriority()]).stub(Relay)
    first = harness.connect(server, middleware=[PropagatePriority(Priority.SHEDDABLE)]).stub(Relay)
    plain = harness.connect(server, middleware=[]).stub(Relay)
    for hops in (0, 1, 3):
        assert await first.hop(hops) == "sheddable"
        assert await plain.hop(hops) == "none"
        critical = rpcfw.with_options(first, metadata={**Priority.CRITICAL.metadata, "who": "ada"})
        assert await critical.hop(hops) == "critical"
        named = rpcfw.with_options(first, metadata={"who": "ada"})
        assert await named.hop(hops) == "sheddable"
    await harness.close()


@virtual_time
async def test_other_metadata_stay_beside_the_priority() -> None:
    seen: list[rpcfw.Metadata] = []

    async def look(call: Call) -> None:
        seen.append(call.metadata)

    carry = PropagatePriority(Priority.CRITICAL)(look)
    await carry(Call(METHOD, ("",)))
    await carry(Call(METHOD, ("",), metadata_bytes=pack_metadata({"who": "ada"})))
    await carry(Call(METHOD, ("",), metadata_bytes=pack_metadata({"who": "ada", PRIORITY: "sheddable"})))
    assert seen == [
        {PRIORITY: "critical"},
        {"who": "ada", PRIORITY: "critical"},
        {"who": "ada", PRIORITY: "sheddable"},
    ]


@pytest.mark.parametrize(
    "data",
    [
        b"",
        pack_metadata({"who": ":priority"}),
        pack_metadata({PRIORITY: "utmost"}),
        pack_metadata({PRIORITY: b"\xff"}),
        b"\xff:priority",
        b":priority",
    ],
)
def test_an_unknown_priority_is_treated_as_normal(data: bytes) -> None:
    assert priority_of(Call(METHOD, ("",), metadata_bytes=data)) is Priority.NORMAL


@pytest.mark.parametrize("priority", list(Priority))
def test_the_priority_is_read_from_the_metadata(priority: Priority) -> None:
    data = pack_metadata({"who": "ada", **priority.metadata})
    assert priority_of(Call(METHOD, ("",), metadata_bytes=data)) is priority
