"""In the multiprocess mode of `prometheus_client`, a scrape has the client metrics of all processes."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest
from prometheus_client import CollectorRegistry
from prometheus_client.multiprocess import MultiProcessCollector

from rpcfw.health import Health
from rpcfw.telemetry import prometheus
from rpcfw.telemetry.multiprocess import MetricFiles
from tests.support.harness import Harness

WORKER = """
import asyncio, contextlib, json
from collections.abc import AsyncIterator
import prometheus_client, rpcfw
from rpcfw.telemetry import PrometheusMetrics, multiprocess

multiprocess.STATE_DELAY_S = 0.0

@rpcfw.service("shop.Stock")
class Stock:
    async def left(self, count: int) -> int:
        return count
    @rpcfw.method(raises=[LookupError])
    async def find(self) -> None:
        raise LookupError
    async def watch(self) -> AsyncIterator[int]:
        yield 1
        yield 2

async def main():
    observers = [PrometheusMetrics(buckets_s=[50, 100]), PrometheusMetrics()]
    async with rpcfw.serve(Stock()) as server:
        async with rpcfw.connect(server.endpoint, cluster=rpcfw.ClusterOptions(), observers=observers) as client:
            stock = client.stub(Stock)
            await stock.left(1)
            with contextlib.suppress(LookupError):
                await stock.find()
            async for _ in stock.watch():
                pass
            limited = rpcfw.middleware.RateLimit(0.001, burst=1)
            options = {"cluster": rpcfw.ClusterOptions(), "observers": observers, "middleware": [limited]}
            async with rpcfw.connect(server.endpoint, **options) as other:
                await other.stub(Stock).left(1)
                with contextlib.suppress(rpcfw.RpcError):
                    await other.stub(Stock).left(1)
                await asyncio.sleep(0.01)
                print(json.dumps([each for metric in prometheus_client.REGISTRY.collect() for each in metric.samples]))

asyncio.run(main())
"""

type Series = tuple[str, frozenset[tuple[str, str]]]


def test_a_scrape_adds_up_the_client_metrics_of_all_processes(tmp_path: Path) -> None:
    variables = os.environ | {"PROMETHEUS_MULTIPROC_DIR": str(tmp_path)}
    expected: dict[Series, float] = {}
    for _ in range(2):
        output = subprocess.check_output([sys.executable, "-c", WORKER], env=variables, timeout=60)
        for name, labels, value, *_rest in json.loads(output):
            if name.startswith(("rpc_client", "rpcfw_client")):
                add(expected, name, labels, value)
    scraped: dict[Series, float] = {}
    for metric in MultiProcessCollector(None, str(tmp_path)).collect():  # type: ignore[no-untyped-call]  # untyped
        for sample in metric.samples:
            add(scraped, sample.name, sample.labels, sample.value)

    assert scraped == expected
    assert {name for name, _ in scraped} >= {
        "rpc_client_call_duration_seconds_bucket",
        "rpcfw_client_declared_errors_total",
        "rpcfw_client_refused_calls_total",
        "rpcfw_client_items_received_total",
        "rpcfw_client_cluster_events_total",
        "rpcfw_client_nodes",
    }


def add(totals: dict[Series, float], name: str, labels: dict[str, str], value: float) -> None:
    """Add a sample to its series, unless it is zero or a sum of durations."""
    if value and not name.endswith("_sum"):
        series = name, frozenset(pair for pair in labels.items() if pair[0] != "pid")
        totals[series] = totals.get(series, 0) + value


async def test_a_repeated_call_does_not_look_up_its_series(
    harness: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PROMETHEUS_MULTIPROC_DIR", "unused")  # the library has already chosen to use no files
    monkeypatch.setattr(prometheus, "REGISTRY", registry := CollectorRegistry())
    server = await harness.serve()
    health = harness.connect(server, observers=[prometheus.PrometheusMetrics(registry)]).stub(Health)
    await health.check()
    lookups: list[object] = []
    monkeypatch.setattr(MetricFiles, "series", lambda *arguments: lookups.append(arguments))
    await health.check()
    assert not lookups
