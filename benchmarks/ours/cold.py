"""The start time of rpcfw, and the memory of a small server."""

import contextlib
import signal
from collections.abc import Callable, Iterator, Sequence
from typing import ClassVar

from benchmarks.cold import cold_start
from benchmarks.ours.minimal import Minimal
from benchmarks.subject import Sample, Subject, Task, Workload
from rpcfw.blocking import connect


class Cold(Subject):
    """A program that serves one service. The client runs already."""

    name = "rpcfw, rpcfw.serve"
    packages = ("rpcfw", "uvloop")
    workloads = frozenset({Workload.COLD_START})
    setting = "import rpcfw; a program that calls rpcfw.serve"
    pinned = False
    server: ClassVar[Sequence[str]] = ("-m", "benchmarks.ours.minimal")

    def serve(self, ready: Callable[[str], None]) -> None:
        ready("none")
        signal.pause()

    def measure(self, address: str, task: Task) -> Sample:
        return cold_start("rpcfw", self.server, _caller)


class Run(Cold):
    """A server started by `rpcfw run`, as most are."""

    name = "rpcfw, rpcfw run"
    setting = "import rpcfw; the same service, started with `rpcfw run`"
    server = ("-m", "rpcfw", "run", "benchmarks.ours.minimal:Minimal", "--listen", "tcp://127.0.0.1:0")


@contextlib.contextmanager
def _caller(url: str) -> Iterator[Callable[[], object]]:
    with connect(url) as client:
        minimal = client.stub(Minimal)
        yield lambda: minimal.hello("Ada")


SUBJECTS: dict[str, Subject] = {"serve": Cold(), "run": Run()}
