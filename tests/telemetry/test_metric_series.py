"""Histogram buckets, declared errors, and series that must not be duplicated."""

from __future__ import annotations

import asyncio
import logging
import math
from collections import Counter
from typing import Any

import pytest
from prometheus_client import REGISTRY, CollectorRegistry, GCCollector, ProcessCollector

import rpcfw
from rpcfw._core.observers.observer import RefusedRequest
from rpcfw.telemetry import AccessLog, OpenTelemetryMetrics, PrometheusMetrics
from rpcfw.testing._loop.virtual_clock import VirtualClock
from tests.support.harness import Harness
from tests.telemetry.conftest import Metrics


class SoldOut(rpcfw.ServiceError):
    pass


class Closed(rpcfw.ServiceError):
    pass


@rpcfw.service("shop.Orders")
class Orders:
    @rpcfw.method(raises=[SoldOut, Closed])
    async def fail(self, index: int) -> None:
        raise (SoldOut, Closed, ValueError)[index]

    async def take(self, seconds: float) -> None:
        await asyncio.sleep(seconds)


def duplicates(registry: CollectorRegistry) -> list[object]:
    series = Counter(
        (sample.name, *sample.labels.items()) for metric in registry.collect() for sample in metric.samples
    )
    return [key for key, count in series.items() if count > 1]


@pytest.mark.parametrize("auto_describe", [False, True])
@pytest.mark.parametrize("existing", ["collectors", "global registry"])
def test_existing_process_metrics_are_not_duplicated(auto_describe: bool, existing: str) -> None:
    registry = CollectorRegistry(auto_describe=auto_describe)
    if existing == "collectors":
        ProcessCollector(registry=registry)
        GCCollector(registry=registry)
    else:
        registry.register(REGISTRY)
    PrometheusMetrics(registry)
    names = Counter(metric.name for metric in registry.collect())
    assert {count for name, count in names.items() if name.startswith(("process_", "python_"))} == {1}
    assert "python_info" in names


@pytest.mark.parametrize("rejected_first", [False, True])
async def test_declared_errors_are_counted_by_class_and_apart_from_crashes(
    harness: Harness, metrics: Metrics, caplog: pytest.LogCaptureFixture, rejected_first: bool
) -> None:
    caplog.set_level(logging.INFO, "rpcfw.access")
    if rejected_first:
        rejected = RefusedRequest("shop.Orders/fail", "", rpcfw.Code.INVALID_ARGUMENT, "", known=True)
        metrics.attach(rpcfw.serve(Orders())).refuse(rejected)
    server = await harness.serve(Orders(), observers=[metrics, AccessLog()])
    orders = harness.connect(server, observers=[metrics]).stub(Orders)
    for index in (0, 0, 1, 2):
        with pytest.raises((rpcfw.RpcError, SoldOut, Closed)):
            await orders.fail(index)
    await harness.settle()
    assert not duplicates(metrics.registry)
    calls = "rpc_server_call_duration_seconds_count"
    assert metrics.value(calls, rpc_status_code="UNKNOWN", error_type="") == 3
    assert metrics.value(calls, error_type="UNKNOWN") == 1
    for side in ("server", "client"):
        name = f"rpcfw_{side}_declared_errors_total"
        assert (metrics.value(name), metrics.value(name, error_type="SoldOut")) == (3, 2)
    logged = [
        vars(record).get("declared_error") for record in caplog.records if record.name == "rpcfw.access"
    ]
    assert logged == ["SoldOut", "SoldOut", "Closed", None]


async def test_durations_are_counted_in_the_configured_buckets(
    virtual_clock: VirtualClock, metrics: Metrics
) -> None:
    harness, exported = Harness("mem"), OpenTelemetryMetrics(buckets_s=[0.001, 0.003, 1])
    server = await harness.serve(Orders(), observers=[metrics])
    PrometheusMetrics(metrics.registry, buckets_s=[0.001, 0.003, 1, math.inf])
    orders = harness.connect(server, observers=[exported]).stub(Orders)
    for seconds in (0, 0.002, 0.004, 2):
        await orders.take(seconds)
    await harness.settle()
    name = "rpc_server_call_duration_seconds_bucket"
    counts = {labels["le"]: metrics.value(name, **labels) for labels in metrics.labels(name)}
    assert counts == {"0.001": 1, "0.003": 2, "1.0": 3, "+Inf": 4}
    (scope,) = exported.produce()
    (point,) = scope.metrics[0].data.data_points
    assert (point.explicit_bounds, point.bucket_counts) == ((0.001, 0.003, 1), [1, 1, 1, 1])
    await harness.close()


async def test_buckets_that_are_in_use_cannot_be_changed(harness: Harness, metrics: Metrics) -> None:
    await harness.connect(await harness.serve(Orders(), observers=[metrics])).stub(Orders).take(0)
    configured = PrometheusMetrics(CollectorRegistry(), buckets_s=[2])
    PrometheusMetrics(configured.registry, buckets_s=[2.0])
    for registry in (metrics.registry, configured.registry):
        with pytest.raises(ValueError, match=r"cannot set buckets_s=\[1.0\] because"):
            PrometheusMetrics(registry, buckets_s=[1])


@pytest.mark.parametrize(
    "buckets_s", [[], [2, 1], [1, 1], [0], [math.nan], [math.inf], ["1"], "1", 1], ids=repr
)
def test_invalid_buckets_are_rejected(buckets_s: Any) -> None:
    with pytest.raises((TypeError, ValueError), match="buckets_s"):
        OpenTelemetryMetrics(buckets_s=buckets_s)
