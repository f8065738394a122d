"""Measuring fresh interpreters: the time of an import, the time until a new server answers, and its memory."""

import contextlib
import os
import statistics
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Sequence

from benchmarks.subject import Sample, process_cpu_s, resident_bytes

_IMPORTS = 5
_CALLS = 1_000
_MIB = 1 << 20
_IMPORT = """
import time
started = time.perf_counter()
import {module}
print((time.perf_counter() - started) * 1e3)
"""


def import_ms(module: str) -> float:
    """Median time of ``import module`` in a fresh interpreter, in milliseconds. Compiled files exist already."""
    command = [sys.executable, "-c", _IMPORT.format(module=module)]
    found = [
        float(
            subprocess.run(
                command, check=True, capture_output=True, text=True, env=caching_environment()
            ).stdout
        )
        for _ in range(1 + _IMPORTS)
    ]
    return statistics.median(found[1:])  # the first one may have had to compile


def caching_environment() -> dict[str, str]:
    """The environment of this process, without variables that prevent writing compiled files."""
    return {name: value for name, value in os.environ.items() if name != "PYTHONDONTWRITEBYTECODE"}


@contextlib.contextmanager
def started(arguments: Sequence[str]) -> Iterator[tuple[str, int]]:
    """Start a server in a fresh interpreter, which prints ``... at URL ...`` when it serves.

    Returns the URL and its process id.
    """
    server = subprocess.Popen(
        [sys.executable, *arguments], stdout=subprocess.PIPE, text=True, env=caching_environment()
    )
    try:
        assert server.stdout is not None
        for line in server.stdout:
            if " at " in line:
                yield line.split(" at ")[1].split()[0], server.pid
                return
        raise RuntimeError(f"{' '.join(arguments)} ended with {server.wait()}")
    finally:
        server.kill()
        server.wait()
        if server.stdout is not None:
            server.stdout.close()


def cold_start(
    module: str,
    server: Sequence[str],
    caller: Callable[[str], contextlib.AbstractContextManager[Callable[[], object]]],
) -> Sample:
    """Measure one library. The server's CPU time ends at its first reply.

    Args:
        module: the module to import.
        server: arguments for the interpreter that serves.
        caller: opens a connection to a URL and returns a function that makes a call.
    """
    import_time_ms = import_ms(module)  # first, as it compiles the modules for the server
    began = time.perf_counter()
    with started(server) as (url, pid), caller(url) as call:
        call()
        first_ms = (time.perf_counter() - began) * 1e3
        first_cpu_s = process_cpu_s(pid)
        for _ in range(_CALLS):
            call()
        resident = resident_bytes(pid)
    figures = {
        "import_ms": import_time_ms,
        "first_reply_ms": first_ms,
        "server_mib": resident / _MIB,
    }
    return Sample(1, first_ms / 1e3, figures=figures, server_cpu_s=first_cpu_s)
