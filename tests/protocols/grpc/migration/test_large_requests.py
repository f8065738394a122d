"""With the default limits, a servicer accepts the ordinary requests that grpcio accepts."""

import importlib
import subprocess
import sys
from pathlib import Path

import grpc
import pytest

import rpcfw
from rpcfw.grpc import Grpc, from_servicer


@pytest.fixture
def spans(tmp_path, monkeypatch):
    """The modules that protoc generates from spans.proto."""
    options = ["-I.", f"--python_out={tmp_path}", f"--grpc_python_out={tmp_path}", "spans.proto"]
    subprocess.run(
        [sys.executable, "-m", "grpc_tools.protoc", *options], cwd=Path(__file__).parent, check=True
    )
    monkeypatch.syspath_prepend(tmp_path)
    return [*map(importlib.import_module, ("spans_pb2", "spans_pb2_grpc"))]


@pytest.mark.slow
async def test_a_batch_of_8192_spans_with_16_attributes_is_accepted(spans):
    pb2, stubs = spans

    class Collector(stubs.CollectorServicer):
        def Export(self, request, context):
            return pb2.Stored(spans=len(request.spans))

    attributes = [pb2.Attribute(key=f"key{number}", value=pb2.Value(number=number)) for number in range(16)]
    batch = pb2.Batch(spans=[pb2.Span(name="GET /", attributes=attributes)] * 8192)
    async with (
        rpcfw.serve(
            from_servicer(Collector(), pb2), listen="tcp://127.0.0.1:0", protocols=[Grpc()]
        ) as server,
        grpc.aio.insecure_channel(f"127.0.0.1:{server.endpoint.port}") as channel,
    ):
        assert (await stubs.CollectorStub(channel).Export(batch, timeout=60)).spans == 8192
