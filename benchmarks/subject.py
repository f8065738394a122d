"""The interface of all subjects: rpcfw in several configurations, other frameworks, and the limits.

Each subject runs as two processes, so that no interpreter, import or garbage collector is shared:

    python -m benchmarks.subject MODULE serve            prints {"address": ...} when ready, serves until its input ends
    python -m benchmarks.subject MODULE measure ADDRESS  reads a task per line, answers each with a sample

MODULE is a module below `benchmarks`. It defines one `SUBJECT`, as ``peers.grpc_aio`` does, or several in a dict
`SUBJECTS`, of which ``ours.orders:tls`` names one.
"""

import abc
import contextlib
import dataclasses
import enum
import gc
import importlib
import importlib.metadata
import json
import os
import resource
import sys
import threading
import time
from collections.abc import Callable
from typing import Any, ClassVar

SMALL_BYTES = 16
"""The body of an echo."""
LARGE_BYTES = 1 << 20
"""The body of an upload, a download or a large echo."""
STREAM_ITEMS = 20_000
"""Number of items in a stream of small items. Streams of Orders have a tenth of that."""

SERVER_CORE, CLIENT_CORE = 0, 1
SERVER_PID = "BENCH_SERVER_PID"
"""An environment variable of the measuring process: the process id of the server."""
WARM_UP = "BENCH_WARM_UP_S"
"""An environment variable: seconds of calls before the measurement."""


class Workload(enum.StrEnum):
    """The kinds of measurements."""

    GET_ORDER = "get_order"
    """Send a number, and receive an Order of five items, as objects of the subject's own type on both sides."""
    ECHO = "echo"
    """Send `SMALL_BYTES`, and receive them back."""
    DOWNLOAD = "download"
    """Send a number, and receive `LARGE_BYTES`."""
    UPLOAD = "upload"
    """Send `LARGE_BYTES`, and receive their length."""
    LARGE_ECHO = "large_echo"
    """Send `LARGE_BYTES`, and receive them back."""
    SERVER_STREAM = "server_stream"
    """One call with a reply of `STREAM_ITEMS` small items (two ints, a float, a short text)."""
    CLIENT_STREAM = "client_stream"
    """Send `STREAM_ITEMS` small items, and receive their number."""
    ORDER_STREAM = "order_stream"
    """Like SERVER_STREAM, with a tenth as many items, which are Orders."""
    IDLE = "idle"
    """Open this number of connections, use each once, and leave them idle.

    The result is the growth of the server's memory.
    """
    MANY_CLIENTS = "many_clients"
    """GET_ORDER by sixteen tasks, each with its own connection and one call in flight."""
    ONEWAY = "oneway"
    """Send a number without a reply. The calls that arrived are counted."""
    WORKERS = "workers"
    """Calls that compute, over many connections. No process is bound to a core."""
    COLD_START = "cold_start"
    """Start fresh interpreters, and measure the import, the first reply, and the memory of a server."""
    OFFERED_LOAD = "offered_load"
    """GET_ORDER at a constant rate, `Task.rate`, whether or not replies arrive.

    `in_flight` is the percentage of the peak.
    """
    OVERLOAD = "overload"
    """Calls that compute: first at the server's capacity, then at three times that rate."""


@dataclasses.dataclass(frozen=True)
class Task:
    """One measurement.

    Attributes:
        workload: the kind of measurement.
        in_flight: number of calls in progress; for IDLE, number of connections.
        seconds: duration after the warm-up. A stream is finished first.
        rate: for OFFERED_LOAD, calls per second.
        case: the call to make, if the subject has several for this workload.
    """

    workload: Workload
    in_flight: int = 1
    seconds: float = 1.0
    rate: float = 0.0
    case: str = ""


@dataclasses.dataclass
class Sample:
    """The result of a task.

    Attributes:
        count: number of calls completed, items received, or connections opened.
        elapsed_s: duration in seconds.
        latencies_us: round trips in microseconds; an even selection of at most 10,000.
        client_cpu_s: processor time of the client's process.
        server_bytes: for IDLE, growth of the server's memory; None if the subject cannot measure it.
        figures: further results of a workload, by name with the unit.
        server_cpu_s: processor time of the server's processes; 0 if it was not measured.
    """

    count: int
    elapsed_s: float
    latencies_us: list[float] = dataclasses.field(default_factory=list)
    client_cpu_s: float = 0.0
    server_bytes: int | None = None
    figures: dict[str, float] = dataclasses.field(default_factory=dict)
    server_cpu_s: float = 0.0


class Subject(abc.ABC):
    """A framework or limit that answers calls.

    Attributes:
        name: as shown in tables.
        packages: distributions whose versions are reported.
        workloads: the supported ones. Others are skipped.
        setting: its configuration in a few words, for notes below the tables.
        depths: numbers of calls in flight for GET_ORDER and ECHO.
        pinned: whether each process is bound to a core.
    """

    name: ClassVar[str]
    packages: ClassVar[tuple[str, ...]] = ()
    workloads: ClassVar[frozenset[Workload]]
    setting: ClassVar[str] = ""
    depths: ClassVar[tuple[int, ...]] = (1, 64, 256)
    pinned: ClassVar[bool] = True

    @abc.abstractmethod
    def serve(self, ready: Callable[[str], None]) -> None:
        """Serve on loopback, on a port that the system chooses, and call `ready` with the address.

        It runs until the process ends.
        """

    @abc.abstractmethod
    def measure(self, address: str, task: Task) -> Sample:
        """Run a task with connections of its own, which are closed before this returns."""

    def versions(self) -> dict[str, str]:
        """Versions of `packages`."""
        return {package: importlib.metadata.version(package) for package in self.packages}


def load(module: str) -> Subject:
    """Load the subject of a module below `benchmarks`. ``module:key`` selects one of several."""
    name, _, key = module.partition(":")
    found = importlib.import_module(f"benchmarks.{name}")
    subject = found.SUBJECTS[key] if key else found.SUBJECT
    assert isinstance(subject, Subject)
    return subject


def pin(core: int) -> None:
    """Bind this process to one core, if there are several and the system allows it."""
    with contextlib.suppress(OSError, AttributeError):
        if (os.cpu_count() or 1) > 1:
            os.sched_setaffinity(0, {core})


def resident_bytes(pid: int | None = None) -> int:
    """Resident memory of a process according to Linux; by default of this one."""
    with open(f"/proc/{pid or os.getpid()}/statm") as file:
        return int(file.read().split()[1]) * resource.getpagesize()


def server_cpu_s() -> float:
    """Return the CPU time of the server and the processes that it started; 0 if Linux does not report it.

    The server leads a session.
    """
    if SERVER_PID not in os.environ or sys.platform != "linux":
        return 0.0
    server, total = int(os.environ[SERVER_PID]), 0.0
    for pid in map(int, filter(str.isdigit, os.listdir("/proc"))):
        with contextlib.suppress(OSError):  # a process that has just ended
            if server in (pid, os.getsid(pid)):
                total += process_cpu_s(pid)
    return total


def process_cpu_s(pid: int) -> float:
    """Return the CPU time of a process on Linux, including its threads that have ended."""
    return time.clock_gettime(~pid << 3 | 2)  # the ID that clock_getcpuclockid(3) returns


def say(said: dict[str, Any]) -> None:
    """Write an object to standard output as a complete line.

    On an unbuffered pipe, the system may write only 64 KiB at once, and `print` would not notice.
    """
    sys.stdout.flush()
    line = memoryview(json.dumps(said).encode() + b"\n")
    while line:
        line = line[os.write(sys.stdout.fileno(), line) :]


def _end_with_input() -> None:
    """End this process when its standard input is closed, so that it does not outlive the benchmark."""
    while os.read(0, 4096):  # a buffered read would abort a failing server, and hide its error
        pass
    os._exit(0)


def _serve(subject: Subject) -> None:
    if subject.pinned:
        pin(SERVER_CORE)
    threading.Thread(target=_end_with_input, daemon=True).start()
    gc.collect()
    gc.freeze()  # as servers do in production; the same for all subjects

    def ready(address: str) -> None:
        say({"address": address, "pid": os.getpid(), **_described(subject)})

    subject.serve(ready)


def _described(subject: Subject) -> dict[str, Any]:
    return {
        "name": subject.name,
        "workloads": sorted(subject.workloads),
        "depths": subject.depths,
        "setting": subject.setting,
        "versions": subject.versions(),
    }


def _measure(subject: Subject, address: str) -> None:
    if subject.pinned:
        pin(CLIENT_CORE)
    for line in sys.stdin:
        asked = json.loads(line)
        task = Task(Workload(asked.pop("workload")), **asked)
        say(dataclasses.asdict(subject.measure(address, task)))


def main(arguments: list[str]) -> None:
    """The command line."""
    module, role, *rest = arguments
    _, most = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))  # IDLE opens thousands
    subject = load(module)
    if role == "serve":
        _serve(subject)
    else:
        _measure(subject, rest[0])


if __name__ == "__main__":
    # Import the module under its own name, so that the class Subject exists only once.
    importlib.import_module("benchmarks.subject").main(sys.argv[1:])
