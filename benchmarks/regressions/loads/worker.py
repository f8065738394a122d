"""The process that measures loads in one installation. It answers each line of JSON with another one.

Each run gets a new server and a new client, while a third process times small HTTP calls. All three are forks of
the worker, so that every run starts with the same heap.
"""

import asyncio
import contextlib
import http.client
import json
import logging
import resource
import sys
import time
from collections.abc import Callable
from multiprocessing.process import BaseProcess
from pathlib import Path
from typing import NamedTuple

import uvloop

from benchmarks.processes import end_with_parent
from benchmarks.regressions.greeting import greet
from benchmarks.regressions.loads.client import run_client
from benchmarks.regressions.loads.grid import Load, grid
from benchmarks.regressions.loads.raw_client import RawClient
from benchmarks.regressions.loads.server import SERVICE, run_server
from benchmarks.regressions.loads.traffic import FORK, Traffic

# If a small call or the whole run exceeds its limit, the run ends, and its open calls count as failed.
_SMALL_CALL_LIMIT_S = 5
_RUN_LIMIT_S = 60
_SMALL_CALL_INTERVAL_S = 0.02
_PROCESS_LIMIT_BYTES = 3_800_000_000
_WARM_UP_S = 0.5


class Usage(NamedTuple):
    """The CPU time and the peak memory of a process."""

    cpu_ms: float
    peak_mb: float


def _usage(process: BaseProcess) -> Usage:
    assert process.pid is not None
    cpu_clock = ~process.pid << 3 | 2  # the result of C's `clock_getcpuclockid`, which Python lacks
    status = Path(f"/proc/{process.pid}/status").read_text().splitlines()
    peak_kb = sum(int(line.split()[1]) for line in status if line.startswith("VmHWM:"))
    return Usage(time.clock_gettime(cpu_clock) * 1000, peak_kb / 1000)


def _fork(function: Callable[..., None], *arguments: object) -> BaseProcess:
    def run() -> None:
        end_with_parent()
        function(*arguments)

    process = FORK.Process(target=run)
    process.start()
    return process


def _serve(traffic: Traffic) -> None:
    uvloop.run(run_server(traffic))


def _make_calls(traffic: Traffic) -> None:
    if traffic.load.peer:
        RawClient(traffic, traffic.load.peer).run()
    else:
        uvloop.run(run_client(traffic))


def _time_small_calls(traffic: Traffic) -> float:
    """Make small calls until the client has finished, and return the seconds that the slowest one took."""
    connection = http.client.HTTPConnection("127.0.0.1", traffic.port.value, timeout=_SMALL_CALL_LIMIT_S)
    deadline = time.monotonic() + _RUN_LIMIT_S
    longest_s = 0.0
    is_over = False
    while not is_over and longest_s < _SMALL_CALL_LIMIT_S:
        has_finished = traffic.arrived.acquire(timeout=_SMALL_CALL_INTERVAL_S)
        began = time.monotonic()
        is_over = has_finished or began > deadline
        try:
            connection.request("POST", f"/{SERVICE}/ping")
            connection.getresponse().read()
        except OSError:
            return _SMALL_CALL_LIMIT_S
        longest_s = max(longest_s, time.monotonic() - began)
    return longest_s


def _measure(load: Load) -> None:
    """Run a load once, and print its measures."""
    traffic = Traffic(load)
    processes: dict[str, BaseProcess] = {}
    with contextlib.ExitStack() as stack:
        for role, function in [("server", _serve), ("client", _make_calls)]:
            processes[role] = _fork(function, traffic)
            stack.callback(processes[role].kill)
            if not traffic.arrived.acquire(timeout=_RUN_LIMIT_S):
                sys.exit(f"the {role} did not start")
        if load.has_slow_link:
            processes.clear()  # the usage depends on the link's timing, and repeating such a load takes long
        elif load.protocol not in ("native", "grpc"):
            del processes["client"]  # it does not use rpcfw
        before = {role: _usage(process) for role, process in processes.items()}
        traffic.proceed.release()
        wait_s = _time_small_calls(traffic)
        measures = {"failed": traffic.calls - traffic.completed.value, "wrong": traffic.corrupt.value}
        if not load.has_slow_link:
            measures["wait ms"] = wait_s * 1000
        for role, process in processes.items():
            after = _usage(process)
            measures[f"{role} CPU ms"] = after.cpu_ms - before[role].cpu_ms
            measures[f"{role} MB"] = after.peak_mb - before[role].peak_mb
    error = traffic.last_error.value.decode(errors="replace")
    print(json.dumps({"measures": measures, "error": error}), flush=True)


def main() -> None:
    end_with_parent()
    logging.disable()
    resource.setrlimit(resource.RLIMIT_DATA, (_PROCESS_LIMIT_BYTES, _PROCESS_LIMIT_BYTES))
    # The first server imports many modules, which the forks then share.
    with contextlib.suppress(TimeoutError):
        uvloop.run(asyncio.wait_for(run_server(Traffic(grid()[0])), _WARM_UP_S))
    loads = {str(load): load for load in grid()}
    greet()
    for line in sys.stdin:
        process = _fork(_measure, loads[json.loads(line)["load"]])
        process.join()
        if process.exitcode:
            sys.exit(1)


if __name__ == "__main__":
    main()
