"""The memory of the test process, on Linux, macOS and Windows."""

import ctypes
import os
import subprocess
import sys
from pathlib import Path

STATM = Path("/proc/self/statm")


def resident_bytes():
    """Return the resident memory of this process. It excludes buffers that have never been written to."""
    if sys.platform == "win32":
        counters = (ctypes.c_size_t * 9)()  # PROCESS_MEMORY_COUNTERS
        assert ctypes.windll.psapi.GetProcessMemoryInfo(
            ctypes.c_void_p(-1), counters, ctypes.sizeof(counters)
        )
        return counters[2]  # WorkingSetSize
    if STATM.exists():
        return int(STATM.read_text().split()[1]) * os.sysconf("SC_PAGE_SIZE")
    return int(subprocess.check_output(["ps", "-o", "rss=", "-p", str(os.getpid())])) * 1024
