"""rpcfw's metrics have the same form in an export as those of the SDK's own instruments."""

import io
import math

import pytest
from opentelemetry.sdk.metrics import Counter, Histogram, MeterProvider
from opentelemetry.sdk.metrics.export import (
    AggregationTemporality,
    ConsoleMetricExporter,
    InMemoryMetricReader,
    PeriodicExportingMetricReader,
)

from rpcfw.telemetry import OpenTelemetryMetrics
from tests.telemetry.test_metric_series import Orders

DELTA = AggregationTemporality.DELTA
CUMULATIVE = AggregationTemporality.CUMULATIVE
DELTAS = {Counter: DELTA, Histogram: DELTA}
DURATION = "rpc.server.call.duration"
REQUEST = "rpcfw.server.request"


def by_name(export):
    (resource,) = export.resource_metrics
    return {metric.name: metric.data for scope in resource.scope_metrics for metric in scope.metrics}


async def connect(harness, metrics):
    server = await harness.serve(Orders(), observers=[metrics])
    orders = harness.connect(server, observers=[metrics]).stub(Orders)

    async def call(times):
        for _ in range(times):
            await orders.take(0)
        await harness.settle()

    return call


@pytest.mark.parametrize("preference", [None, DELTAS], ids=["cumulative", "delta"])
async def test_every_exported_metric_has_data_points(harness, preference):
    metrics = OpenTelemetryMetrics()
    reader = InMemoryMetricReader(preference, metric_producers=[metrics])
    MeterProvider([reader], shutdown_on_exit=False)
    call = await connect(harness, metrics)
    for times in (0, 1, 0):
        await call(times)
        exported = by_name(reader.get_metrics_data())
        assert [name for name, data in exported.items() if not data.data_points] == []
        assert "rpcfw.server.running" in exported


@pytest.mark.parametrize("preference", [None, DELTAS, {Counter: DELTA}, {Histogram: DELTA}], ids=repr)
async def test_the_temporality_and_the_values_match_the_sdks_instruments(harness, preference):
    metrics = OpenTelemetryMetrics()
    reader = InMemoryMetricReader(preference, metric_producers=[metrics])
    meter = MeterProvider([reader], shutdown_on_exit=False).get_meter("shop")
    counter, histogram = meter.create_counter("bytes"), meter.create_histogram("seconds")
    call = await connect(harness, metrics)
    request_bytes = None
    for times in (1, 3, 0, 2):
        await call(times)
        for _ in range(times):
            counter.add(1)
            histogram.record(0)
        exported = by_name(reader.get_metrics_data())
        for ours, theirs in ((REQUEST, "bytes"), (DURATION, "seconds")):
            assert (ours in exported) == (theirs in exported)
            if ours in exported:
                assert exported[ours].aggregation_temporality is exported[theirs].aggregation_temporality
        if REQUEST in exported:
            (point,) = exported[REQUEST].data_points
            request_bytes = request_bytes or point.value
            assert point.value == request_bytes * exported["bytes"].data_points[0].value
        if DURATION in exported:
            (point,) = exported[DURATION].data_points
            assert point.count == sum(point.bucket_counts) == exported["seconds"].data_points[0].count
        assert exported["rpcfw.server.connections"].data_points[0].value == 1


async def test_an_exporter_that_prefers_deltas_receives_adjacent_intervals(harness):
    exports = []
    exporter = ConsoleMetricExporter(io.StringIO(), lambda export: exports.append(export) or "", DELTAS)
    metrics = OpenTelemetryMetrics()
    reader = PeriodicExportingMetricReader(exporter, math.inf, metric_producers=[metrics])
    provider = MeterProvider([reader], shutdown_on_exit=False)
    call = await connect(harness, metrics)
    for times in (2, 1):
        await call(times)
        provider.force_flush()
    first, second = (by_name(export)[DURATION].data_points[0] for export in exports)
    assert (first.count, second.count) == (2, 1)
    assert second.start_time_unix_nano == first.time_unix_nano


def periodic_provider(metrics, exports):
    exporter = ConsoleMetricExporter(io.StringIO(), lambda export: exports.append(export) or "", DELTAS)
    reader = PeriodicExportingMetricReader(exporter, 3_600_000, metric_producers=[metrics])
    return MeterProvider([reader], shutdown_on_exit=False)


async def test_a_reader_that_replaces_a_closed_one_receives_deltas(harness):
    exports, providers = [], []
    metrics = OpenTelemetryMetrics()
    call = await connect(harness, metrics)
    for times in (2, 1):
        providers.append(periodic_provider(metrics, exports))
        await call(times)
        providers[-1].shutdown()  # this exports once
    durations = [by_name(export)[DURATION] for export in exports]
    assert [(each.aggregation_temporality, each.data_points[0].count) for each in durations] == [
        (DELTA, 2),
        (DELTA, 1),
    ]


async def test_a_reader_that_has_received_totals_does_not_switch_to_deltas(harness, caplog):
    exports = []
    metrics = OpenTelemetryMetrics()
    first, second = periodic_provider(metrics, []), periodic_provider(metrics, exports)
    call = await connect(harness, metrics)
    await call(2)
    second.force_flush()
    first.shutdown()
    second.shutdown()
    assert [by_name(export)[DURATION].aggregation_temporality for export in exports] == [CUMULATIVE] * 2
    assert caplog.text.count("create one OpenTelemetryMetrics for each reader") == 1


async def test_the_variable_of_the_otlp_exporter_does_not_affect_other_readers(harness, monkeypatch):
    monkeypatch.setenv("OTEL_EXPORTER_OTLP_METRICS_TEMPORALITY_PREFERENCE", "delta")
    metrics = OpenTelemetryMetrics()
    reader = InMemoryMetricReader(metric_producers=[metrics])
    MeterProvider([reader], shutdown_on_exit=False)
    call = await connect(harness, metrics)
    await call(1)
    assert by_name(reader.get_metrics_data())[DURATION].aggregation_temporality is CUMULATIVE


@pytest.mark.parametrize(("preference", "warnings"), [(None, 0), (DELTAS, 1)], ids=["cumulative", "delta"])
async def test_readers_that_share_an_observer_receive_totals(harness, caplog, preference, warnings):
    metrics = OpenTelemetryMetrics()
    readers = [InMemoryMetricReader(each, metric_producers=[metrics]) for each in (preference, None)]
    MeterProvider(readers, shutdown_on_exit=False)
    call = await connect(harness, metrics)
    await call(2)
    for reader in readers:
        durations = by_name(reader.get_metrics_data())[DURATION]
        assert (durations.aggregation_temporality, durations.data_points[0].count) == (CUMULATIVE, 2)
    assert caplog.text.count("create one OpenTelemetryMetrics for each reader") == warnings


async def test_each_reader_has_its_preference_with_an_observer_of_its_own(harness):
    observers = [OpenTelemetryMetrics(), OpenTelemetryMetrics()]
    deltas = InMemoryMetricReader(DELTAS, metric_producers=observers[:1])
    totals = InMemoryMetricReader(metric_producers=observers[1:])
    MeterProvider([deltas, totals], shutdown_on_exit=False)
    orders = harness.connect(await harness.serve(Orders(), observers=observers)).stub(Orders)
    for total in (1, 2):
        await orders.take(0)
        await harness.settle()
        assert by_name(deltas.get_metrics_data())[DURATION].data_points[0].count == 1
        assert by_name(totals.get_metrics_data())[DURATION].data_points[0].count == total
