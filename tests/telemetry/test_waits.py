"""The wait for a thread, a process or a limiter appears in the server's span, in a histogram and in gauges."""

import asyncio
import threading
import time
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import Any

import pytest
from opentelemetry.sdk.metrics import MeterProvider
from opentelemetry.sdk.metrics.export import InMemoryMetricReader
from opentelemetry.trace import SpanKind

import rpcfw
from rpcfw import Code, Limits, RpcError
from rpcfw._core.observers import waits
from rpcfw.middleware import ConcurrencyLimit, only_for
from rpcfw.telemetry import AccessLog, OpenTelemetryMetrics, Statistics, Tracing
from tests.support.harness import Harness, until
from tests.telemetry.conftest import Metrics, Spans

ONE_WORKER = Limits(threads=1, processes=1, block_threshold_s=None)


def wait_for_file(path: str) -> None:
    while not Path(path).exists():
        time.sleep(0.005)  # noqa: TID251  # another process cannot wait for an event


@rpcfw.service("shop.Reports")
class Reports:
    """Each method holds its worker until a file exists."""

    def thread(self, path: str) -> None:
        wait_for_file(path)

    @rpcfw.in_thread
    def reserved_thread(self, path: str) -> Iterator[int]:
        wait_for_file(path)
        yield 1

    @rpcfw.in_process
    def process(self, path: str) -> None:
        wait_for_file(path)

    async def limiter(self, path: str) -> None:
        await asyncio.to_thread(wait_for_file, path)


@pytest.fixture
def gate(tmp_path: Path, harness: Harness) -> Iterator[Path]:
    yield tmp_path / "gate"
    (tmp_path / "gate").touch()


async def call(stub: Any, name: str, gate: Path) -> None:
    reply = getattr(stub, name)(str(gate))
    if isinstance(reply, AsyncIterator):
        assert [item async for item in reply] == [1]
    else:
        await reply


def gauges(metrics: Metrics, pool: str) -> list[float | None]:
    return [metrics.value(f"rpcfw_server_pool_{name}", pool=pool) for name in ("size", "busy", "waiting")]


def served_waits(spans: Spans) -> list[dict[str, Any]]:
    served = [span.attributes or {} for span in spans.ended() if span.kind is SpanKind.SERVER]
    return [{name: value for name, value in each.items() if "wait" in name} for each in served]


@pytest.mark.parametrize("pool", ["thread", "reserved_thread", "process", "limiter"])
async def test_a_wait_is_in_the_span_the_histogram_and_the_gauges(
    harness: Harness, metrics: Metrics, spans: Spans, gate: Path, pool: str
) -> None:
    limit = only_for(Reports, ConcurrencyLimit(1, queue=5, max_wait_s=60), methods=["limiter"])
    observers = [metrics, Tracing(spans.provider)]
    server = await harness.serve(Reports(), limits=ONE_WORKER, middleware=[limit], observers=observers)
    reports = harness.connect(server, timeout_s=120).stub(Reports)
    calls = asyncio.gather(*(call(reports, pool, gate) for _ in range(4)))
    await until(lambda: gauges(metrics, pool) == [1, 1, 3])
    gate.touch()
    await calls
    await harness.settle()
    await until(lambda: gauges(metrics, pool) == [1, 0, 0])

    attribute = f"rpcfw.{pool}_wait_s"
    found = [each for each in served_waits(spans) if each]
    assert len(found) == (3 if pool == "limiter" else 4)  # a limiter only times the calls in its queue
    assert all(list(each) == [attribute] for each in found)
    labels = {"pool": pool, "rpc_method": f"shop.Reports/{pool}"}
    assert metrics.value("rpcfw_server_wait_seconds_count", **labels) == len(found)
    total_s = sum(each[attribute] for each in found)
    assert metrics.value("rpcfw_server_wait_seconds_sum", **labels) == pytest.approx(total_s)


async def test_a_wait_ends_when_the_method_starts(
    harness: Harness, metrics: Metrics, monkeypatch: pytest.MonkeyPatch
) -> None:
    now = 0.0
    has_started = threading.Event()
    may_end = threading.Event()

    @rpcfw.service("shop.Slow")
    class Slow:
        def run(self) -> None:
            nonlocal now
            has_started.set()
            may_end.wait(30)
            now += 2

    server = await harness.serve(Slow(), limits=ONE_WORKER, observers=[metrics])
    monkeypatch.setattr(server._dispatcher.observers, "clock", lambda: now)
    slow: Any = harness.connect(server).stub(Slow)
    calls = asyncio.gather(slow.run(), slow.run(), slow.run())
    await until(lambda: has_started.is_set() and gauges(metrics, "thread") == [1, 1, 2])
    may_end.set()
    await calls
    assert metrics.value("rpcfw_server_wait_seconds_sum") == 0 + 2 + 4


@pytest.mark.parametrize("pool", ["thread", "reserved_thread", "process", "limiter"])
async def test_a_call_that_is_cancelled_in_the_queue_shows_its_wait(
    harness: Harness, metrics: Metrics, spans: Spans, gate: Path, pool: str
) -> None:
    limit = only_for(Reports, ConcurrencyLimit(1, queue=5, max_wait_s=60), methods=["limiter"])
    observers = [metrics, Tracing(spans.provider)]
    server = await harness.serve(Reports(), limits=ONE_WORKER, middleware=[limit], observers=observers)
    reports = harness.connect(server, timeout_s=120).stub(Reports)
    first = asyncio.create_task(call(reports, pool, gate))
    await until(lambda: gauges(metrics, pool) == [1, 1, 0])
    second = asyncio.create_task(call(reports, pool, gate))
    await until(lambda: gauges(metrics, pool) == [1, 1, 1])
    second.cancel()
    await asyncio.wait([second])
    await harness.connect(server).stub(rpcfw.health.Health).check()  # lets the cancellation arrive
    gate.touch()
    await first
    await harness.settle()
    await until(lambda: gauges(metrics, pool) == [1, 0, 0])
    (cancelled,) = [
        span.attributes or {}
        for span in spans.ended()
        if (span.attributes or {})["rpc.status_code"] == "CANCELLED"
    ]
    assert f"rpcfw.{pool}_wait_s" in cancelled


async def test_a_call_that_a_limiter_rejects_after_a_wait_shows_it(
    harness: Harness, spans: Spans, gate: Path
) -> None:
    limit = ConcurrencyLimit(1, queue=1, max_wait_s=0.01)
    server = await harness.serve(Reports(), middleware=[limit], observers=[Tracing(spans.provider)])
    reports = harness.connect(server, retry=None).stub(Reports)
    first = asyncio.create_task(reports.limiter(str(gate)))
    await until(lambda: limit.running)
    with pytest.raises(RpcError) as caught:
        await reports.limiter(str(gate))
    assert caught.value.code is Code.RESOURCE_EXHAUSTED
    await until(spans.ended)
    assert [list(each) for each in served_waits(spans)] == [["rpcfw.limiter_wait_s"]]
    gate.touch()
    await first


async def test_metrics_that_are_added_to_a_running_server_get_its_waits(
    harness: Harness, metrics: Metrics, tmp_path: Path
) -> None:
    server = await harness.serve(Reports())
    await call(harness.connect(server).stub(Reports), "thread", tmp_path)
    server.reconfigure(observers=[metrics])
    await call(harness.connect(server).stub(Reports), "thread", tmp_path)
    assert metrics.value("rpcfw_server_wait_seconds_count", pool="thread") == 1


async def test_opentelemetry_exports_waits_and_pools(harness: Harness, tmp_path: Path) -> None:
    metrics = OpenTelemetryMetrics()
    reader = InMemoryMetricReader(metric_producers=[metrics])
    provider = MeterProvider([reader])
    server = await harness.serve(Reports(), observers=[metrics])
    await call(harness.connect(server).stub(Reports), "thread", tmp_path)
    data: Any = reader.get_metrics_data()
    provider.shutdown()
    scopes = [scope for resource in data.resource_metrics for scope in resource.scope_metrics]
    names = {metric.name for scope in scopes for metric in scope.metrics}
    assert names >= {f"rpcfw.server.{name}" for name in ("wait", "pool.size", "pool.busy", "pool.waiting")}


async def test_a_server_without_metrics_or_tracing_times_nothing(
    harness: Harness, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(waits, "Wait", None)
    server = await harness.serve(Reports(), observers=[AccessLog(), Statistics("0123456789abcdef")])
    reports = harness.connect(server).stub(Reports)
    for pool in ("thread", "reserved_thread"):
        await call(reports, pool, tmp_path)


async def test_a_call_that_is_not_sampled_is_not_timed(
    harness: Harness, spans: Spans, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(waits, "Wait", None)
    server = await harness.serve(Reports(), observers=[Tracing(spans.provider, sample_ratio=0)])
    await call(harness.connect(server).stub(Reports), "thread", tmp_path)
