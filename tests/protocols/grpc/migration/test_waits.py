"""The waits for the threads of sync servicers are measured."""

from prometheus_client import CollectorRegistry

from rpcfw.telemetry import PrometheusMetrics
from tests.protocols.grpc.migration.serving import serving


async def test_unary_calls_and_streams_report_their_waits(notes):
    class Notes(notes.stubs.NotesServicer):
        def Get(self, request, context):
            return request

        def List(self, request, context):
            yield request

    registry = CollectorRegistry()
    async with serving(notes, Notes(), observers=[PrometheusMetrics(registry)]) as channel:
        stub = notes.stubs.NotesStub(channel)
        await stub.Get(notes.Note())
        assert len([note async for note in stub.List(notes.Note())]) == 1
        samples = [sample for metric in registry.collect() for sample in metric.samples]
        assert registry.get_sample_value("rpcfw_server_pool_size", {"pool": "servicer_thread"}) == 32
    waits = [sample for sample in samples if sample.name == "rpcfw_server_wait_seconds_count"]
    assert [(each.labels["pool"], each.value) for each in waits] == [("servicer_thread", 1)] * 2
