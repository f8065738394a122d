"""`rpcfw run --metrics`: totals for one or several processes, and invalid addresses."""

from __future__ import annotations

import asyncio
import re
import signal
import urllib.request
from pathlib import Path

import pytest
from prometheus_client import REGISTRY, Gauge
from prometheus_client.parser import text_string_to_metric_families

import rpcfw
from rpcfw._cli.serve.metrics import collect_metrics, serve_metrics_to_supervisor, sockets
from tests.cli.conftest import TIMEOUT_S, Start


@rpcfw.service("shop.Orders", version="2.1")
class Orders:
    async def nothing(self) -> None: ...


@rpcfw.service("shop.Front")
class Front:
    async def hello(self) -> None: ...


def calls_by_worker(url: str) -> dict[str, float]:
    """How many calls of `nothing` each worker has served."""
    with urllib.request.urlopen(url, timeout=TIMEOUT_S) as reply:
        text = reply.read().decode()
    return {
        sample.labels.get("worker", ""): sample.value
        for family in text_string_to_metric_families(text)
        for sample in family.samples
        if sample.name == "rpc_server_call_duration_seconds_count"
        and sample.labels["rpc_method"] == "shop.Orders/nothing"
    }


CALLING = """
import contextlib

import rpcfw
from rpcfw.telemetry import PrometheusMetrics
from shop import Orders


@rpcfw.service("shop.Front")
class Front:
    def __init__(self, shop):
        self.shop = shop

    async def hello(self) -> None:
        await self.shop.nothing()


@contextlib.asynccontextmanager
async def create():
    async with (
        rpcfw.serve(Orders()) as behind,
        rpcfw.connect(behind.endpoint, observers=[PrometheusMetrics()]) as client,
    ):
        yield rpcfw.serve(Front(client.stub(Orders)))
"""


@pytest.mark.slow
@pytest.mark.parametrize("workers", [(), ("--workers", "2")], ids=["one", "workers"])
async def test_the_page_has_right_totals(start: Start, workers: tuple[str, ...]) -> None:
    running = await asyncio.to_thread(
        start, "run", "shop.py", "--listen", "tcp://127.0.0.1:0", "--metrics", "127.0.0.1:0", *workers
    )
    found = re.search(r"metrics: (http://\S+/metrics)", running.wait_for("metrics: "))
    assert found
    endpoint, _ = running.serving()
    if workers:
        running.wait_for("2 workers serve")
    served: dict[str, float] = {}
    total = 0
    while len(served) < max(1, 2 * bool(workers)):  # the OS distributes connections randomly
        async with rpcfw.connect(endpoint) as client:
            for _ in range(3):
                await client.stub(Orders).nothing()
        total += 3
        served = await asyncio.to_thread(calls_by_worker, found[1])
        assert sum(served.values()) == total
    assert set(served) == ({"1", "2"} if workers else {""})
    running.signal(signal.SIGTERM)
    assert await asyncio.to_thread(running.code) == 0


@pytest.mark.slow
async def test_the_page_includes_calls_that_the_program_makes(start: Start, folder: Path) -> None:
    (folder / "front.py").write_text(CALLING)
    running = await asyncio.to_thread(
        start, "run", "front.py:create", "--listen", "tcp://127.0.0.1:0", "--metrics", "127.0.0.1:0"
    )
    found = re.search(r"metrics: (http://\S+/metrics)", running.wait_for("metrics: "))
    assert found
    endpoint, _ = running.serving()
    async with rpcfw.connect(endpoint) as client:
        await client.stub(Front).hello()
    text = await asyncio.to_thread(
        lambda: urllib.request.urlopen(found[1], timeout=TIMEOUT_S).read().decode()
    )
    (made,) = re.findall(r'rpc_client_call_duration_seconds_count{.*"shop.Orders/nothing".*} (.*)', text)
    assert float(made) == 1


async def test_a_worker_label_of_the_program_is_kept_as_exported_worker() -> None:
    gauge = Gauge("test_jobs", "Jobs.", ["worker"])
    gauge.labels("mail").set(1)
    gauge.labels("video").set(2)
    try:
        with sockets() as folder:
            async with serve_metrics_to_supervisor(str(folder / "1")):
                (jobs,) = [metric for metric in await collect_metrics(folder) if metric.name == "test_jobs"]
    finally:
        REGISTRY.unregister(gauge)
    assert [sample.labels for sample in jobs.samples] == [
        {"worker": "1", "exported_worker": "mail"},
        {"worker": "1", "exported_worker": "video"},
    ]


@pytest.mark.slow
def test_a_wrong_address_is_reported(start: Start) -> None:
    running = start("run", "shop.py", "--metrics", "here")
    running.wait_for("--metrics 'here' is not a host and a port")
    assert running.code() == 2
