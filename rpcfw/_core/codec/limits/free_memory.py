"""Reports how much more memory this process can use before an allocation fails or the kernel kills it.

Only Linux provides the numbers. Reading them takes about 0.3 ms, so it is only done before an expensive message.
"""

import pathlib
import re
import sys

_COUNTERS = (
    ("proc/self/limits", rb"Max data size +(\d+)", "proc/self/status", rb"VmData:\s+(\d+)( kB)"),
    ("proc/self/limits", rb"Max address space +(\d+)", "proc/self/status", rb"VmSize:\s+(\d+)( kB)"),
    ("sys/fs/cgroup/memory.max", rb"(\d+)", "sys/fs/cgroup/memory.stat", rb"(?m)^anon (\d+)"),
    (
        "sys/fs/cgroup/memory/memory.limit_in_bytes",
        rb"(\d+)",
        "sys/fs/cgroup/memory/memory.stat",
        rb"total_rss (\d+)",
    ),
)
"""The file and pattern of each limit and of its usage: `ulimit -d`, `ulimit -v`, and a container's cgroup v2 or v1."""


def free_bytes(root: pathlib.Path = pathlib.Path("/")) -> int:
    """Return the memory that is left under the tightest limit, or `sys.maxsize` if no limit is known."""
    free = [sys.maxsize]
    for limit_file, limit_pattern, usage_file, usage_pattern in _COUNTERS:
        if limit := _read_bytes(root / limit_file, limit_pattern):
            free.append(limit - _read_bytes(root / usage_file, usage_pattern))
    if available := _read_bytes(root / "proc/meminfo", rb"MemAvailable:\s+(\d+)( kB)"):
        free.append(available + _read_bytes(root / "proc/meminfo", rb"SwapFree:\s+(\d+)( kB)"))
    return min(free)


def _read_bytes(file: pathlib.Path, pattern: bytes) -> int:
    """Return the amount that a pattern finds in a file, or 0 if there is none. A second group means kibibytes."""
    try:
        found = re.search(pattern, file.read_bytes())
    except OSError:
        return 0
    if not found:
        return 0
    unit = 1024 if found.lastindex == 2 else 1
    return int(found[1]) * unit
