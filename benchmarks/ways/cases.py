"""The rows of the table: the call, the subjects that make it, and the target for their ratio."""

import functools

from benchmarks.cpu_time import Comparison
from benchmarks.subject import Workload

_RPYC = {"RPyC": "ways.on_rpyc"}
_GRPCIO = {"grpcio": "ways.on_grpcio:blocking"}
_PYRO_ORDERS = {"Pyro5": "peers.on_pyro5"}
_PYRO_ECHO = {"Pyro5": "ways.on_pyro5"}
_ASYNC = "ways.on_rpcfw:async"
_STREAMS = "ways.on_rpcfw:streams"

_way = functools.partial(Comparison, "ways", side="both", in_flight=1)

WAYS = {
    "download": _way(
        "Blocking server stream, 1,000 small items", _STREAMS, _RPYC, 2, case="download 1000 32"
    ),
    "upload": _way("Blocking upload, 1,000 small items", _STREAMS, _RPYC, 2, case="upload 1000 32"),
    "relay": _way(
        "Blocking bidirectional stream, 1,000 small items", _STREAMS, _RPYC, 2, case="relay 1000 32"
    ),
    "download-large": _way(
        "Blocking server stream, 100 items of 64 kB", _STREAMS, _GRPCIO, 0.5, case="download 100 64000"
    ),
    "upload-large": _way(
        "Blocking upload, 100 items of 64 kB", _STREAMS, _GRPCIO, 0.5, case="upload 100 64000"
    ),
    "relay-large": _way(
        "Blocking bidirectional stream, 100 items of 64 kB", _STREAMS, _GRPCIO, 0.5, case="relay 100 64000"
    ),
    "def": _way("Async client, one task, def handler", "sync_calls:handler", _PYRO_ORDERS, 1),
    "blocking": _way("Blocking client, one thread, def handler", "ways.on_rpcfw:def", _PYRO_ORDERS, 1.6),
    "threads": _way(
        "Blocking client, 8 threads, blocking.serve", "ways.on_rpcfw:threads", _PYRO_ORDERS, 1, in_flight=8
    ),
    "error": _way("Declared error, async", _ASYNC, {"thriftpy2": "ways.on_thriftpy2"}, 1, case="fail 1"),
    "bytes": _way("Echo of 100 kB of bytes", _ASYNC, _PYRO_ECHO, 0.9, case="echo 100000"),
    "numpy": _way("Echo of 100 kB of numpy", _ASYNC, _PYRO_ECHO, 1.3, case="echo_array 100000"),
    "rows": _way("100,000 pydantic rows", _ASYNC, {"FastAPI": "ways.on_fastapi"}, 0.5, case="rows 100000"),
    "connect": _way(
        "New connection, async", _ASYNC, {"grpc.aio": "ways.on_grpcio:async"}, 0.5, case="connect 7"
    ),
    "connect-tls": _way(
        "New connection with TLS, async",
        _ASYNC,
        {"grpc.aio": "ways.on_grpcio:async"},
        0.8,
        case="connect_tls 7",
    ),
    "run": _way(
        "rpcfw run to its first reply",
        "ours.cold:run",
        {"grpcio": "peers.minimal.cold:grpcio"},
        4,
        workload=Workload.COLD_START,
    ),
    "gen": _way(
        "rpcfw gen, 200 services",
        "ways.generators:rpcfw",
        {"protoc": "ways.generators:protoc"},
        4,
        case="200",
    ),
}
