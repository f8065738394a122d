"""Finds the descriptors, threads or processes that a test has started.

Comparing counts is unreliable, because the resources of earlier tests can end at any time.
That would fail a correct test, or hide a leak.
"""

import contextlib
import os


def track(current):
    """Return a function that lists the results of `current()` that are new since this call."""
    before = set(current())
    return lambda: [each for each in current() if each not in before]


def descriptors():
    """List this process's descriptors with their inodes, because the system reuses a closed descriptor's number."""
    found = []
    for name in os.listdir("/dev/fd"):
        with contextlib.suppress(OSError):  # closed by now, as the one that read the directory is
            found.append((int(name), os.fstat(int(name)).st_ino))
    return found
