"""The memory of the test process, on Linux and macOS."""

import os
import subprocess
from pathlib import Path

STATM = Path("/proc/self/statm")


def resident_bytes():
    """Return the resident memory of this process. It excludes buffers that have never been written to."""
    if STATM.exists():
        return int(STATM.read_text().split()[1]) * os.sysconf("SC_PAGE_SIZE")
    return int(subprocess.check_output(["ps", "-o", "rss=", "-p", str(os.getpid())])) * 1024
