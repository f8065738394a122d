"""`RateLimit` enforces a rate for each key and returns a retry delay."""

from __future__ import annotations

import asyncio
import random
import types
from typing import Any

import pytest

import rpcfw
from rpcfw import Call, RpcError
from rpcfw.middleware import Retry
from rpcfw.middleware.rate import RateLimit, per_caller, per_method, per_service
from tests.middleware.overload.shop import LimitedServer, Quiet, Shop, refusal_of
from tests.support.virtual_time import now, virtual_time

METHODS = rpcfw.spec_of(Shop).methods


@virtual_time
async def test_the_rate_and_the_burst_hold_exactly() -> None:
    async with LimitedServer(RateLimit(10, 5)) as setup:
        passed: list[float] = []
        while now() < 10.0:
            try:
                await setup.shop.work(0)
                passed.append(now())
            except RpcError:
                pass
            await asyncio.sleep(0.01)
        assert len(passed) == pytest.approx(5 + 100, abs=1)
        for start in passed:
            assert sum(start <= at < start + 1.0 for at in passed) <= 5 + 10


@virtual_time
async def test_a_rejection_includes_a_retry_delay_that_retry_honors() -> None:
    async with LimitedServer(RateLimit(2, 1)) as setup:
        await setup.shop.work(0)
        error = await refusal_of(setup.shop.work(0))
        assert error.details["retry_after_s"] == pytest.approx(0.5)
        assert "2 calls per second" in error.message
        assert "try again in 0.5 s" in error.message
        patient = setup.harness.connect(setup.harness.servers[0], middleware=[Retry(rng=random.Random(1))])
        began = now()
        await patient.stub(Shop).work(0)
        assert 0.5 <= now() - began < 0.6


@virtual_time
async def test_streams_are_limited_where_they_begin() -> None:
    async with LimitedServer(RateLimit(1, 1)) as setup:
        setup.service.gate.set()
        assert [item async for item in setup.shop.count(1)] == [1, 2]
        await refusal_of(anext(setup.shop.count(1)))


@virtual_time
async def test_keys_do_not_share_a_limit() -> None:
    async with LimitedServer(RateLimit(1, 1, key=per_method)) as setup:
        await setup.shop.work(0)
        error = await refusal_of(setup.shop.work(0))
        assert "'tests.Shop/work'" in error.message
        setup.service.gate.set()
        await setup.shop.wait()
        await setup.client.stub(Quiet).ping()
    async with LimitedServer(RateLimit(1, 1, key=per_service)) as setup:
        await setup.shop.work(0)
        setup.service.gate.set()
        await refusal_of(setup.shop.wait())
        await setup.client.stub(Quiet).ping()


@virtual_time
async def test_memory_is_bounded_for_any_number_of_keys_and_active_keys_are_kept() -> None:
    limit = RateLimit(1, 1, key=lambda call: call.argument("name"), max_keys=100)
    async with LimitedServer(limit) as setup:
        await setup.shop.work(0, "busy")
        for number in range(500):
            await setup.shop.work(0, str(number))
            await refusal_of(setup.shop.work(0, "busy"))
        assert limit.keys == 100


@pytest.mark.parametrize(
    ("peer", "key"),
    [
        ("10.0.0.7:51234", "10.0.0.7"),
        ("::1:51234", "::1"),
        ("10.0.0.7:51234 (CN=ada)", "CN=ada"),
        ("a local peer", "a local peer"),
        ("", ""),
    ],
)
def test_a_caller_is_its_certificate_or_its_host_over_all_connections(peer: str, key: str) -> None:
    exchange: Any = types.SimpleNamespace(peer=peer)
    assert per_caller(Call(METHODS["work"], (), server_context=exchange)) == key


def test_an_invalid_key_limit_is_rejected() -> None:
    with pytest.raises(ValueError, match="max_keys"):
        RateLimit(1, max_keys=0)
