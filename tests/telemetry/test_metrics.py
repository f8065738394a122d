"""Prometheus metrics for calls, servers, clients and the process."""

from __future__ import annotations

import asyncio
import gc
from collections.abc import AsyncIterator

import pytest
from opentelemetry.sdk.metrics import MeterProvider
from opentelemetry.sdk.metrics.export import HistogramDataPoint, InMemoryMetricReader

import rpcfw
from rpcfw import ClusterOptions, Code, RpcError, ServiceError
from rpcfw._core.observers.observer import RefusedRequest
from rpcfw.telemetry import OpenTelemetryMetrics, PrometheusMetrics, Tracing
from tests.protocols.native.one_way import Mail
from tests.support.harness import Harness, limits, until
from tests.telemetry.conftest import Metrics, Spans


class SoldOut(ServiceError):
    sku: str


@rpcfw.service("shop.Orders")
class Orders:
    def __init__(self) -> None:
        self.begun, self.may_end = asyncio.Event(), asyncio.Event()
        self.failures = 0

    async def get(self, order_id: int) -> str:
        return "x" * order_id

    @rpcfw.method(raises=[SoldOut])
    async def buy(self, sku: str) -> None:
        raise SoldOut(sku) if sku else ValueError("broken")

    @rpcfw.idempotent
    async def price(self) -> int:
        if self.failures:
            self.failures -= 1
            raise RpcError(Code.UNAVAILABLE, "not now")
        return 4

    async def wait(self) -> None:
        self.begun.set()
        await self.may_end.wait()

    async def ticks(self, count: int) -> AsyncIterator[int]:
        for number in range(count):
            yield number
        self.begun.set()
        await self.may_end.wait()


async def test_a_call_has_the_names_units_and_labels_of_the_conventions(
    harness: Harness, metrics: Metrics
) -> None:
    server = await harness.serve(Orders(), observers=[metrics])
    client = harness.connect(server, observers=[metrics])
    assert await client.stub(Orders).get(3) == "xxx"
    await harness.settle()
    about = {
        "rpc_system_name": "rpcfw",
        "rpc_method": "shop.Orders/get",
        "rpc_status_code": "OK",
        "error_type": "",
    }
    assert metrics.labels("rpc_server_call_duration_seconds_count") == [about]
    known = metrics.labels("rpc_client_call_duration_seconds_count")
    assert known == [{**about, "server_address": server.endpoint.host, "server_port": ""}]
    buckets = [labels["le"] for labels in metrics.labels("rpc_server_call_duration_seconds_bucket")]
    assert [*map(float, buckets[:-1])] == [
        0.005,
        0.01,
        0.025,
        0.05,
        0.075,
        0.1,
        0.25,
        0.5,
        0.75,
        1,
        2.5,
        5,
        7.5,
        10,
    ]
    for side in ("server", "client"):
        assert metrics.value(f"rpc_{side}_call_duration_seconds_count", **about) == 1
        assert metrics.value(f"rpcfw_{side}_calls_in_progress") == 0
    assert metrics.value("rpcfw_server_reply_bytes_total", rpc_method="shop.Orders/get") == 4
    assert metrics.value("rpcfw_server_request_bytes_total", rpc_method="shop.Orders/get") == 11


async def test_a_declared_error_is_the_callers_and_no_fault_of_the_server(
    harness: Harness, metrics: Metrics
) -> None:
    client = harness.connect(await harness.serve(Orders(), observers=[metrics]), observers=[metrics])
    with pytest.raises(SoldOut):
        await client.stub(Orders).buy("tea")
    with pytest.raises(RpcError):
        await client.stub(Orders).buy("")
    await harness.settle()
    server = metrics.labels("rpc_server_call_duration_seconds_count")
    assert [labels["error_type"] for labels in server] == ["", "UNKNOWN"]
    caller = metrics.labels("rpc_client_call_duration_seconds_count")
    assert [labels["error_type"] for labels in caller] == ["SoldOut", "UNKNOWN"]


async def test_early_rejections_are_counted_and_unknown_names_create_no_labels(
    harness: Harness, metrics: Metrics
) -> None:
    orders = Orders()
    server = await harness.serve(orders, observers=[metrics], limits=limits(max_running=1))
    client = harness.connect(server, middleware=[])
    waiting = asyncio.ensure_future(client.stub(Orders).wait())
    await orders.begun.wait()
    with pytest.raises(RpcError, match="RESOURCE_EXHAUSTED"):
        await client.stub(Orders).get(1)
    orders.may_end.set()
    await waiting
    stranger = metrics.attach(rpcfw.serve(Orders()))
    for number in range(3):
        stranger.refuse(
            RefusedRequest(f"shop.Orders/made_up_{number}", "", Code.UNIMPLEMENTED, "", known=False)
        )
    refusals = "rpcfw_server_refused_calls_total"
    assert metrics.value(refusals, rpc_method="shop.Orders/get", rpc_status_code="RESOURCE_EXHAUSTED") == 1
    assert metrics.value(refusals, rpc_method="_OTHER", rpc_status_code="UNIMPLEMENTED") == 3
    assert {labels["rpc_method"] for labels in metrics.labels(refusals)} == {"shop.Orders/get", "_OTHER"}


async def test_an_authentication_failure_counts_as_a_rejection_but_a_handler_error_does_not(
    harness: Harness, metrics: Metrics
) -> None:
    def login(handler: rpcfw.Handler) -> rpcfw.Handler:
        async def check(call: rpcfw.Call) -> object:
            if call.method.name == "get":
                raise RpcError(Code.UNAUTHENTICATED, "who are you?")
            return await handler(call)

        return check

    server = await harness.serve(Orders(), observers=[metrics], middleware=[login])
    orders = harness.connect(server).stub(Orders)
    for refused in (orders.get(1), orders.buy("")):
        with pytest.raises(RpcError):
            await refused
    await harness.settle()
    (labels,) = metrics.labels("rpcfw_server_refused_calls_total")
    assert (labels["rpc_method"], labels["rpc_status_code"]) == ("shop.Orders/get", "UNAUTHENTICATED")


async def test_calls_and_streams_in_progress_count_already(harness: Harness, metrics: Metrics) -> None:
    orders = Orders()
    client = harness.connect(await harness.serve(orders, observers=[metrics]), observers=[metrics])
    reading = client.stub(Orders).ticks(5)
    assert [await anext(reading) for _ in range(5)] == [0, 1, 2, 3, 4]
    for side, name in (("server", "sent"), ("client", "received")):
        assert metrics.value(f"rpcfw_{side}_calls_in_progress", rpc_method="shop.Orders/ticks") == 1
        assert metrics.value(f"rpcfw_{side}_items_{name}_total", rpc_method="shop.Orders/ticks") == 5
    orders.may_end.set()
    assert [number async for number in reading] == []
    await harness.settle()
    for side, name in (("server", "sent"), ("client", "received")):
        assert metrics.value(f"rpcfw_{side}_calls_in_progress", rpc_method="shop.Orders/ticks") == 0
        assert metrics.value(f"rpcfw_{side}_items_{name}_total", rpc_method="shop.Orders/ticks") == 5


async def test_metrics_of_one_registry_count_each_call_once(harness: Harness, metrics: Metrics) -> None:
    further = PrometheusMetrics(metrics.registry)
    client = harness.connect(await harness.serve(Orders(), observers=[metrics, further]))
    await client.stub(Orders).get(1)
    await harness.settle()
    assert metrics.value("rpc_server_call_duration_seconds_count") == 1


@pytest.mark.both_loops(uvloop="scenarios")
@pytest.mark.usefixtures("small_heap")
async def test_a_cluster_client_reports_its_nodes_and_its_counters_never_decrease(
    harness: Harness, metrics: Metrics
) -> None:
    servers = [await harness.serve(Orders(), observers=[metrics]) for _ in range(2)]
    client = harness.connect(*servers, observers=[metrics], cluster=ClusterOptions())
    await client.ready(Orders, 2)
    await client.stub(Orders).get(1)
    (labels,) = metrics.labels("rpc_client_call_duration_seconds_count")
    assert (labels["server_address"], labels["server_port"]) == ("shop.Orders", "")
    assert metrics.value("rpcfw_client_nodes", service="shop.Orders", state="up") == 2
    assert metrics.value("rpcfw_client_open_breakers") == 0
    assert metrics.value("rpcfw_client_cluster_events_total", event="up") == 2
    await client.close()
    harness.clients.clear()
    del client
    gc.collect()
    assert metrics.value("rpcfw_client_cluster_events_total", event="up") == 2


@pytest.mark.usefixtures("small_heap")
async def test_the_process_and_the_servers_limits_are_reported(harness: Harness, metrics: Metrics) -> None:
    server = await harness.serve(Orders(), observers=[metrics], limits=limits(max_running=7))
    await harness.connect(server).stub(Orders).get(1)
    gc.collect()
    assert metrics.value("rpcfw_server_max_running") == 7
    assert metrics.value("rpcfw_server_connections") == 1
    assert (metrics.value("rpcfw_event_loop_tasks") or 0) >= 1
    assert (metrics.value("rpcfw_gc_pause_seconds_count", cpython_gc_generation="2") or 0) >= 1
    await until(lambda: metrics.value("rpcfw_event_loop_lag_seconds_count"))


async def test_one_way_calls_in_the_backlog_are_reported(harness: Harness, metrics: Metrics) -> None:
    mail = Mail()
    server = await harness.serve(mail, observers=[metrics], limits=limits(max_running=2))
    stub = harness.connect(server).stub(Mail)
    for number in range(7):
        await stub.hold(number)
    await until(lambda: metrics.value("rpcfw_server_waiting") == 6)  # one slot is left to other calls
    mail.may_end.set()
    await until(lambda: len(mail.finished) == 7)
    assert metrics.value("rpcfw_server_waiting") == 0


@pytest.mark.linux(reason="prometheus_client reads the process metrics from /proc")
async def test_the_cpu_time_of_the_process_is_reported(metrics: Metrics) -> None:
    assert (metrics.value("process_cpu_seconds_total") or 0) > 0


async def test_opentelemetry_reads_the_same_by_its_own_names(harness: Harness) -> None:
    metrics = OpenTelemetryMetrics()
    reader = InMemoryMetricReader(metric_producers=[metrics])
    provider = MeterProvider([reader])
    await harness.connect(await harness.serve(Orders(), observers=[metrics])).stub(Orders).get(3)
    await harness.settle()
    data = reader.get_metrics_data()
    assert data is not None
    found = {
        metric.name: metric for part in data.resource_metrics[0].scope_metrics for metric in part.metrics
    }
    duration = found["rpc.server.call.duration"]
    assert duration.unit == "s"
    (point,) = duration.data.data_points
    assert isinstance(point, HistogramDataPoint)
    assert point.attributes == {
        "rpc.system.name": "rpcfw",
        "rpc.method": "shop.Orders/get",
        "rpc.status_code": "OK",
    }
    assert (point.count, len(point.bucket_counts), len(point.explicit_bounds)) == (1, 15, 14)
    assert found["rpcfw.server.reply"].unit == "By"
    provider.shutdown()


@pytest.mark.both_loops
async def test_fast_path_counts_match_observer_events(harness: Harness, metrics: Metrics) -> None:
    told = Metrics()
    full = [told, rpcfw.Observer()]  # an observer of every call disables the fast path
    for observers in ([metrics], full):
        service = Orders()
        orders = harness.connect(await harness.serve(service, observers=observers)).stub(Orders)
        await orders.get(3)
        await orders.get(100_000)
        for sku in ("tea", ""):
            with pytest.raises((SoldOut, RpcError)):
                await orders.buy(sku)
        given_up = asyncio.ensure_future(orders.wait())
        await service.begun.wait()
        given_up.cancel()
        await harness.settle()

    def seen(by: Metrics) -> dict[tuple[str, ...], float]:
        return {
            (sample.name, *map(str, sorted(sample.labels.items()))): sample.value
            for metric in by.registry.collect()
            for sample in metric.samples
            if sample.name.startswith(("rpc_server", "rpcfw_server_re")) and not sample.name.endswith("_sum")
            if sample.labels.get("le") in (None, "+Inf") and "connections" not in sample.name
        }

    assert seen(metrics) == seen(told)
    assert len(seen(told)) > 10


@pytest.mark.slow_cases
@pytest.mark.both_loops
@pytest.mark.parametrize("traced", [None, 0, 0.5, 1])
async def test_a_client_counts_each_call_once_for_every_outcome(
    harness: Harness, metrics: Metrics, spans: Spans, traced: float | None
) -> None:
    tracing = [] if traced is None else [Tracing(spans.provider, sample_ratio=traced)]
    service = Orders()
    client = harness.connect(await harness.serve(service), observers=[metrics, *tracing])
    orders = client.stub(Orders)
    for _ in range(3):  # the first call of a method, and quicker ones
        assert [await orders.get(size) for size in (3, 100_000)] == ["xxx", "x" * 100_000]
        for sku in ("tea", ""):
            with pytest.raises((SoldOut, RpcError)):
                await orders.buy(sku)
        service.failures = 1
        assert await orders.price() == 4
        with pytest.raises(RpcError, match="deadline"):
            await rpcfw.with_options(orders, timeout_s=0.01).wait()
        service.begun.clear()
        given_up = asyncio.ensure_future(orders.wait())
        await service.begun.wait()
        assert metrics.value("rpcfw_client_calls_in_progress", rpc_method="shop.Orders/wait") == 1
        given_up.cancel()
        service.may_end.set()
        assert [number async for number in orders.ticks(2)] == [0, 1]
        service.may_end.clear()
    orders.get(1).close()  # type: ignore[attr-defined]  # a call that is never made
    await harness.settle()
    duration = "rpc_client_call_duration_seconds_count"
    counted = {
        (labels["rpc_method"].partition("/")[2], labels["error_type"]): metrics.value(duration, **labels)
        for labels in metrics.labels(duration)
    }
    assert counted == {
        ("get", ""): 6,
        ("buy", "SoldOut"): 3,
        ("buy", "UNKNOWN"): 3,
        ("price", ""): 3,
        ("wait", "DEADLINE_EXCEEDED"): 3,
        ("wait", "CANCELLED"): 3,
        ("ticks", ""): 3,
    }
    assert metrics.value("rpcfw_client_calls_in_progress") == 0
