"""Communication between the measuring process and the ones that it starts: lines of JSON."""

import asyncio
import dataclasses
import json
import os
import sys
import time
from collections.abc import Awaitable, Callable
from typing import Any

from benchmarks.drive import WARM_UP_S, thinned
from benchmarks.subject import Sample


def say(told: dict[str, Any]) -> None:
    """Write a line."""
    print(json.dumps(told), flush=True)


async def input_ends() -> None:
    """Wait until the standard input ends, which tells the process to end."""
    await asyncio.get_running_loop().run_in_executor(None, sys.stdin.read)


async def answer_tasks(run: Callable[[int, float], Awaitable[list[float]]]) -> None:
    """Report that this client is ready, then run each task that is requested.

    Args:
        run: keeps a number of writes in flight for a number of seconds. Returns their latencies in microseconds.
    """
    loop = asyncio.get_running_loop()
    say({"ready": True})
    while line := await loop.run_in_executor(None, sys.stdin.readline):
        task = json.loads(line)
        await run(task["in_flight"], WARM_UP_S)
        servers_s, own_s, begun = _used_s(task["servers"]), time.process_time(), time.perf_counter()
        latencies_us = await run(task["in_flight"], task["seconds"])
        sample = Sample(
            len(latencies_us),
            time.perf_counter() - begun,
            thinned(latencies_us),
            client_cpu_s=time.process_time() - own_s,
            server_cpu_s=_used_s(task["servers"]) - servers_s,
        )
        say(dataclasses.asdict(sample))


def _used_s(processes: list[int]) -> float:
    return sum(map(_cpu_s, processes))


def _cpu_s(pid: int) -> float:
    """Return the CPU time that a process has used, according to Linux."""
    with open(f"/proc/{pid}/stat") as file:
        fields = file.read().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")
