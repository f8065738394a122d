"""Runs gRPC's own interop client or service: ``interop.py client|server``.

The client reads command lines from its input, and prints the outcome of each. The server prints its port, and stops
when its input ends.
"""

import json
import sys
import traceback
from concurrent.futures import ThreadPoolExecutor

import grpc
from src.proto.grpc.testing import test_pb2_grpc
from tests.interop import client, service

if sys.argv[1] == "client":
    for line in sys.stdin:
        sys.argv[1:] = line.split()
        try:
            client.test_interoperability()
        except Exception:
            print(json.dumps(traceback.format_exc()), flush=True)
        else:
            print(json.dumps("passed"), flush=True)
else:
    server = grpc.server(ThreadPoolExecutor(8))
    test_pb2_grpc.add_TestServiceServicer_to_server(service.TestService(), server)
    port = server.add_insecure_port("127.0.0.1:0")
    server.start()
    print(port, flush=True)
    sys.stdin.read()
    server.stop(None)
