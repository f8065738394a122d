"""A watchdog thread that logs a warning when code blocks the event loop.

A blocked loop answers no calls, heartbeats or health checks, so the method and its stack are logged while it is still
blocked. asyncio's own warning about slow callbacks only comes afterwards.
"""

import asyncio
import logging
import sys
import threading
import traceback
from collections.abc import Mapping
from types import CodeType, FrameType

from rpcfw._core.text.logs import get_logger

logger = get_logger("rpcfw")

_CHECKS_PER_THRESHOLD = 4
_OFFLOAD_ADVICE = "use @rpcfw.method(offload='thread') to run blocking code in a thread, or await more often"


class Watchdog:
    """Monitors an event loop from a separate thread, and logs a warning if the loop is blocked.

    Call `start()` from the event loop's thread. Call `stop()` to stop monitoring.

    Args:
        threshold_s: the maximum duration of a loop iteration, in seconds. Each longer iteration is reported once.
        methods: maps each handler's code object to the method name to report.
    """

    def __init__(self, threshold_s: float, methods: Mapping[CodeType, str]) -> None:
        self.threshold_s = threshold_s
        self._methods = methods
        self._ticks = 0
        self._stopped = threading.Event()
        self._thread: threading.Thread | None = None
        self._timer: asyncio.TimerHandle | None = None
        self.reports = 0

    def start(self) -> None:
        """Start monitoring the running event loop. Does nothing if the loop is a simulated test loop."""
        self._loop = asyncio.get_running_loop()
        if getattr(self._loop, "is_simulated", False):
            return  # its time is virtual, and it raises an error for blocking calls
        self._tick()
        loop_thread_id = threading.get_ident()
        self._thread = threading.Thread(
            target=self._watch, args=(loop_thread_id,), name="rpcfw-watchdog", daemon=True
        )
        self._thread.start()

    def stop(self) -> None:
        """Stop watching and end the thread."""
        self._stopped.set()
        if self._timer is not None:
            self._timer.cancel()
        if self._thread is not None:
            self._thread.join()

    def _tick(self) -> None:
        self._ticks += 1
        self._timer = self._loop.call_later(self.threshold_s / _CHECKS_PER_THRESHOLD, self._tick)

    def _watch(self, loop_thread_id: int) -> None:
        last_ticks, checks_without_tick = -1, 0
        while not self._stopped.wait(self.threshold_s / _CHECKS_PER_THRESHOLD):
            # A loop that is not running, such as that of a test fixture between tests, is not blocked.
            if self._ticks != last_ticks or not self._loop.is_running():
                last_ticks, checks_without_tick = self._ticks, 0
                continue
            checks_without_tick += 1
            # `==` reports each blocked iteration only once.
            if checks_without_tick == _CHECKS_PER_THRESHOLD:
                self._report(sys._current_frames().get(loop_thread_id))

    def _report(self, frame: FrameType | None) -> None:
        self.reports += 1
        if not logger.isEnabledFor(logging.WARNING):
            return
        stack = "".join(traceback.format_stack(frame)).rstrip() if frame is not None else ""
        culprit, advice = self._diagnose(frame)
        path, line, function, _ = logger.findCaller()
        # `stack_info=True` would log the stack of this thread instead of the blocked one.
        record = logger.makeRecord(
            logger.name,
            logging.WARNING,
            path,
            line,
            "%s has blocked the event loop for more than %g s; %s",
            (culprit, self.threshold_s, advice),
            None,
            function,
            sinfo=f"Stack (most recent call last):\n{stack}",
        )
        logger.handle(record)

    def _diagnose(self, frame: FrameType | None) -> tuple[str, str]:
        """Return the code that blocks the loop, given its innermost frame, and the advice for it."""
        while frame is not None:
            if _package_of(frame) == "importlib" and _package_of(frame.f_back) == "rpcfw":
                return "an import by rpcfw", "this only happens on first use"
            name = self._methods.get(frame.f_code)
            if name is not None:
                return name, _OFFLOAD_ADVICE
            frame = frame.f_back
        return "code outside of any handler", "run blocking code with asyncio.to_thread, or await more often"


def _package_of(frame: FrameType | None) -> str:
    """Return the top-level package of a frame's code."""
    return "" if frame is None else str(frame.f_globals.get("__name__")).partition(".")[0]
