"""A grpcio server with one method. It prints its address and serves.

It uses a generated message that comes with protobuf, so that protoc does not have to run.
"""

# mypy: disable-error-code="import-untyped"

from concurrent.futures import ThreadPoolExecutor

import grpc
from google.protobuf.wrappers_pb2 import StringValue


def _hello(name: StringValue, context: object) -> StringValue:
    return StringValue(value=f"Hello, {name.value}!")


if __name__ == "__main__":
    hello = grpc.unary_unary_rpc_method_handler(_hello, StringValue.FromString, StringValue.SerializeToString)
    service = grpc.method_handlers_generic_handler("bench.Minimal", {"Hello": hello})
    server = grpc.server(ThreadPoolExecutor(), [service])
    port = server.add_insecure_port("127.0.0.1:0")
    server.start()
    print(f"serving Minimal at 127.0.0.1:{port}", flush=True)
    server.wait_for_termination()
