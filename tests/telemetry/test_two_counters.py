"""`Statistics` and Prometheus count the same calls together as each does alone."""

from __future__ import annotations

import asyncio
import random
from collections.abc import AsyncIterator
from typing import Any

import pytest

import rpcfw
from rpcfw import Code, RpcError
from rpcfw.telemetry import Statistics, statistics
from tests.seed import seeded_rng
from tests.support.harness import Harness
from tests.telemetry.conftest import Metrics

TOKEN = "0123456789abcdef"


@rpcfw.service("shop.Mixed")
class Mixed:
    def __init__(self, metrics: Metrics) -> None:
        self.metrics = metrics
        self.in_progress: set[tuple[float | None, ...]] = set()

    async def go(self, size: int, waits: bool, code: int) -> bytes:
        if waits:
            await asyncio.sleep(0)
            self.in_progress.add(
                tuple(self.metrics.value(f"rpcfw_{side}_calls_in_progress") for side in ("client", "server"))
            )
        if code:
            raise RpcError(Code(code), "no")
        return bytes(size)

    async def items(self) -> AsyncIterator[int]:
        yield 1


async def counted(
    harness: Harness, order: str, seed: float, monkeypatch: pytest.MonkeyPatch
) -> dict[str, Any]:
    """Make generated calls, and return the counts of the observers whose initials are in `order`."""
    monkeypatch.setattr(statistics, "_outgoing", statistics._Outcomes(rpcfw.Side.CLIENT))
    rng, metrics = random.Random(seed), Metrics()
    observers = [{"p": metrics, "s": Statistics(TOKEN)}[initial] for initial in order]
    server = await harness.serve(mixed := Mixed(metrics), observers=observers)
    stub = harness.connect(server, observers=observers).stub(Mixed)
    for _ in range(60):
        call = stub.go(rng.choice([1, 9, 300_000]), rng.random() < 0.3, rng.choice([0, 0, 0, 5, 13]))
        await asyncio.gather(call, return_exceptions=True)
        if rng.random() < 0.1:
            assert [item async for item in stub.items()] == [1]
        await harness.settle()
    counters = [each for each in server._observers if isinstance(each, statistics._Outcomes)]
    return {
        "s": [
            {path: (own.calls, own.codes, sum(own.buckets.values())) for path, own in totals.items()}
            for totals in map(statistics._totals, [*counters, statistics._outgoing])
        ],
        "p": [
            mixed.in_progress,
            *(metrics.value(f"rpcfw_server_{name}_bytes_total") for name in ("request", "reply")),
            *(
                metrics.value(f"rpc_{side}_call_duration_seconds_count", rpc_status_code=code)
                for side in ("client", "server")
                for code in ("OK", "NOT_FOUND", "INTERNAL")
            ),
        ],
    }


@pytest.mark.slow_cases
@pytest.mark.parametrize("order", ["ps", "sp"])
async def test_each_counter_sees_every_call(
    harness: Harness, order: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    seed = seeded_rng().random()
    together = await counted(harness, order, seed, monkeypatch)
    for initial in order:
        assert together[initial] == (await counted(harness, initial, seed, monkeypatch))[initial]
    assert together["p"][0] == {(1, 1)}
    assert [totals["shop.Mixed/go"][0] for totals in together["s"]] == [60, 60]
