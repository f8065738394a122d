"""`rpcfw run --workers`: one and two server processes, on all cores.

The handler computes, so that the client needs little of the cores that it shares with the workers. With an empty
handler, the client costs more than the server, and would limit the rate.
"""

import contextlib
import functools
import subprocess
import sys
from collections.abc import Callable

import uvloop

import rpcfw
from benchmarks.drive import keep_each_in_flight
from benchmarks.ours.contract import Digest
from benchmarks.processes import end_with_parent
from benchmarks.subject import Sample, Subject, Task, Workload

_CONNECTIONS = 16
"""Enough that the kernel assigns some to each worker."""
_IN_FLIGHT = 4
"""On each connection."""
_TARGET = "benchmarks.ours.contract:Digest"
_SETTING = (
    f"the handler hashes {Digest.rounds} KiB; one client process with {_CONNECTIONS} connections and "
    f"{_CONNECTIONS * _IN_FLIGHT} calls in flight"
)


class OneWorker(Subject):
    """One server process."""

    name = "rpcfw, 1 worker"
    packages = ("rpcfw", "uvloop")
    workloads = frozenset({Workload.WORKERS})
    setting = f"rpcfw run; {_SETTING}"
    pinned = False
    workers = 1

    def serve(self, ready: Callable[[str], None]) -> None:
        command = [sys.executable, "-m", "rpcfw", "run", _TARGET, "--listen", "tcp://127.0.0.1:0"]
        command += ["--workers", str(self.workers)]
        server = subprocess.Popen(command, stdout=subprocess.PIPE, text=True, preexec_fn=end_with_parent)  # noqa: PLW1509
        assert server.stdout is not None
        endpoints = []
        for line in server.stdout:
            if line.startswith("serving "):
                endpoints.append(line.split(" at ")[1].split(" ")[0].strip())
                if len(endpoints) == self.workers:
                    ready(endpoints[0])
        raise RuntimeError(f"{' '.join(command[1:])} ended with {server.wait()}")

    def measure(self, address: str, task: Task) -> Sample:
        return uvloop.run(_measure(address, task.seconds))


class TwoWorkers(OneWorker):
    """Two server processes on one port."""

    name = "rpcfw, 2 workers"
    setting = f"rpcfw run --workers 2; {_SETTING}"
    workers = 2


async def _measure(address: str, seconds: float) -> Sample:
    expected, calls = await Digest().compute(7), []
    async with contextlib.AsyncExitStack() as stack:
        for _ in range(_CONNECTIONS):
            stub = (await stack.enter_async_context(rpcfw.connect(address))).stub(Digest)
            if await stub.compute(7) != expected:
                raise RuntimeError("the server returned a wrong digest")
            calls += [functools.partial(stub.compute, 7)] * _IN_FLIGHT
        return await keep_each_in_flight(calls, seconds)


SUBJECTS: dict[str, Subject] = {"one": OneWorker(), "two": TwoWorkers()}
