"""Runs a command, and pauses its processes at random, as a busy host does: ``make test-stalled``.

A test that fails only this way depends on the real clock and is flaky. Linux only.
"""

from __future__ import annotations

import argparse
import contextlib
import os
import random
import re
import signal
import subprocess
import sys
import time
from pathlib import Path
from typing import NamedTuple

SEARCH_S = 0.2
"""Between two searches for new processes."""
START_TIME = 19
"""The position of a process's start time in its `status`."""


def status(pid: int | str) -> list[str]:
    """The state of a process, its parent, and so on. Raises OSError if it has ended."""
    return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()


def descendants(root: int) -> list[int]:
    children: dict[int, list[int]] = {}
    for name in filter(str.isdigit, os.listdir("/proc")):
        with contextlib.suppress(OSError, IndexError):
            children.setdefault(int(status(name)[1]), []).append(int(name))
    found = [root]
    for pid in found:
        found += children.get(pid, ())
    return found[1:]


class Process(NamedTuple):
    """A process. Its start time distinguishes it from a later one with the same pid."""

    pid: int
    started_at: str


def pause(pid: int) -> Process | None:
    """Pause a process. Return None if it has ended, or a test has paused it."""
    try:
        fields = status(pid)
        if fields[0] in "TZ":
            return None
        os.kill(pid, signal.SIGSTOP)
    except OSError, IndexError:
        return None
    return Process(pid, fields[START_TIME])


def is_paused_again(pid: int) -> bool:
    """Return whether a test has paused a process that was already paused. Its signal then stays pending."""
    pending = re.findall(r"ShdPnd:\s+(\w+)", Path(f"/proc/{pid}/status").read_text())[0]
    return status(pid)[0] == "T" and bool(int(pending, 16) >> (signal.SIGSTOP - 1) & 1)


def resume(process: Process) -> None:
    """End a pause, unless a test wants it to last or has killed the process."""
    with contextlib.suppress(OSError, IndexError):
        if status(process.pid)[START_TIME] == process.started_at and not is_paused_again(process.pid):
            os.kill(process.pid, signal.SIGCONT)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--longest", type=float, default=0.6, help="seconds of the longest pause")
    parser.add_argument("--every", type=float, default=1.5, help="mean seconds between a process's pauses")
    parser.add_argument("command", nargs="+")
    options = parser.parse_args()
    rng = random.Random()
    paused: dict[Process, float] = {}
    pids: list[int] = []
    pauses, searched_at, step_s = 0, 0.0, min(options.longest, options.every) / 5
    # A pause cuts a long write to a pipe short, and an unbuffered Python drops the rest.
    environment = {name: value for name, value in os.environ.items() if name != "PYTHONUNBUFFERED"}
    with subprocess.Popen(options.command, env=environment) as command:
        try:
            while command.poll() is None:
                time.sleep(step_s)  # noqa: TID251  # the real clock is what this is about
                now = time.monotonic()
                if now > searched_at + SEARCH_S:
                    pids, searched_at = descendants(command.pid), now
                for process in [process for process, until in paused.items() if until <= now]:
                    del paused[process]
                    resume(process)
                for pid in pids:
                    if rng.random() < step_s / options.every and (process := pause(pid)) is not None:
                        paused[process] = now + rng.uniform(0.1, 1.0) * options.longest
                        pauses += 1
        finally:
            for process in paused:
                resume(process)
    print(f"{pauses:,} pauses of up to {options.longest:g} s")
    return command.returncode


if __name__ == "__main__":
    sys.exit(main())
