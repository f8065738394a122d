"""Reports a running process's memory use and detects growth.

    python -m tests.faults.memory MODULE [ARGUMENT ...]

runs a module as `python -m` does, and prints a line of figures every few seconds.
"""

from __future__ import annotations

import dataclasses
import gc
import resource
import runpy
import statistics
import sys
import threading
from collections.abc import Sequence
from pathlib import Path

EVERY_S = 2.0
_TOLD = "in memory:"


@dataclasses.dataclass(frozen=True, slots=True)
class Memory:
    """At one moment: blocks that Python has allocated, after a collection, and the process's resident KiB."""

    blocks: int
    resident_kib: int

    @classmethod
    def now(cls) -> Memory:
        """Return the memory use of this process."""
        gc.collect()
        pages = int(Path("/proc/self/statm").read_text().split()[1])
        return cls(sys.getallocatedblocks(), pages * resource.getpagesize() // 1024)

    @classmethod
    def told(cls, said: str) -> Memory | None:
        """Return the latest memory report in a process's output."""
        lines = [line for line in said.splitlines() if line.startswith(_TOLD)]
        return cls(*map(int, lines[-1].removeprefix(_TOLD).split())) if lines else None


def growth(samples: Sequence[Memory]) -> Memory:
    """Return the growth from the third quarter's median to the last's, to ignore peaks and startup."""
    quarter = len(samples) // 4

    def grown(figures: Sequence[int]) -> int:
        return round(
            statistics.median(figures[-quarter:]) - statistics.median(figures[-2 * quarter : -quarter])
        )

    return Memory(
        grown([sample.blocks for sample in samples]), grown([sample.resident_kib for sample in samples])
    )


def _tell() -> None:
    ended = threading.Event()
    while not ended.wait(EVERY_S):
        memory = Memory.now()
        print(_TOLD, memory.blocks, memory.resident_kib, flush=True)


if __name__ == "__main__":
    threading.Thread(target=_tell, daemon=True).start()
    del sys.argv[0]
    runpy.run_module(sys.argv[0], run_name="__main__", alter_sys=True)
