"""The differences between operating systems that tests need to know. See also the markers `posix` and `linux`."""

import asyncio
import contextlib
import os
import signal
import sys
import threading
import time

WINDOWS = sys.platform == "win32"
LINUX = sys.platform == "linux" and os.path.isdir("/proc/self")
"""Whether the features of Linux are available, including /proc."""
TICK_S = time.get_clock_info("monotonic").resolution
"""The event loop runs a timer up to this much too early."""
LOOPS = {"asyncio": asyncio.new_event_loop}
"""The event loop factories of this platform."""

if WINDOWS:
    resource = None  # only tests with the marker `posix` use it
else:
    import resource  # noqa: F401

    import uvloop

    LOOPS["uvloop"] = uvloop.new_event_loop

fastest_loop = LOOPS.get("uvloop", asyncio.new_event_loop)


@contextlib.contextmanager
def alarm(handler, delay_s, interval_s):
    """Call a signal handler in the main thread after a delay, and then at intervals, until the block ends."""
    number, ended = signal.SIGABRT if WINDOWS else signal.SIGALRM, threading.Event()

    def ring():
        wait_s = delay_s
        while not ended.wait(wait_s):
            signal.raise_signal(number)
            wait_s = interval_s

    with contextlib.ExitStack() as stack:
        stack.callback(signal.signal, number, signal.signal(number, handler))
        if WINDOWS:
            thread = threading.Thread(target=ring, name="alarm", daemon=True)
            thread.start()
            stack.callback(thread.join)
            stack.callback(ended.set)
        else:
            signal.setitimer(signal.ITIMER_REAL, delay_s, interval_s)
            stack.callback(signal.setitimer, signal.ITIMER_REAL, 0)
        yield
