"""The start times of grpcio and Pyro5."""

# mypy: disable-error-code="import-untyped"

import contextlib
import signal
from collections.abc import Callable, Iterator

import grpc
import Pyro5.api
from google.protobuf.wrappers_pb2 import StringValue

from benchmarks.cold import cold_start
from benchmarks.subject import Sample, Subject, Task, Workload


class Cold(Subject):
    """A program that serves one method. The client is already running."""

    workloads = frozenset({Workload.COLD_START})
    pinned = False

    def serve(self, ready: Callable[[str], None]) -> None:
        ready("none")
        signal.pause()


class Grpcio(Cold):
    """grpcio's synchronous server."""

    name = "grpcio, minimal server"
    packages = ("grpcio", "protobuf")
    setting = "import grpc; the synchronous server with protobuf messages"

    def measure(self, address: str, task: Task) -> Sample:
        return cold_start("grpc", ["-m", "benchmarks.peers.minimal.on_grpcio"], _grpcio_caller)


class Pyro(Cold):
    """Pyro5's multiplexing server."""

    name = "Pyro5, minimal server"
    packages = ("Pyro5",)
    setting = "import Pyro5.api; the multiplexing server"

    def measure(self, address: str, task: Task) -> Sample:
        return cold_start("Pyro5.api", ["-m", "benchmarks.peers.minimal.on_pyro5"], _pyro_caller)


@contextlib.contextmanager
def _grpcio_caller(url: str) -> Iterator[Callable[[], object]]:
    with grpc.insecure_channel(url, options=[("grpc.enable_http_proxy", 0)]) as channel:
        hello = channel.unary_unary(
            "/bench.Minimal/Hello", StringValue.SerializeToString, StringValue.FromString
        )
        yield lambda: hello(StringValue(value="Ada"))


@contextlib.contextmanager
def _pyro_caller(url: str) -> Iterator[Callable[[], object]]:
    with Pyro5.api.Proxy(url) as proxy:
        yield lambda: proxy.hello("Ada")


SUBJECTS: dict[str, Subject] = {"grpcio": Grpcio(), "pyro5": Pyro()}
