"""Distinguishes the two meanings of SIGHUP for a supervisor: a restart request, and a terminal that was closed."""

import asyncio
import os
import signal
from collections.abc import Callable

from rpcfw._core.runtime.notifier import wait_at_most

_POLL_S = 1.0
_SETTLE_S = 0.1
"""The kernel may send SIGHUP just before it detaches the terminal."""


def survive_hangups() -> bool:
    """Stop SIGHUP from ending this process. Return whether it was already ignored, as under nohup."""
    # Unlike SIG_IGN, a handler is not inherited by the programs that this process starts.
    before = signal.signal(signal.SIGHUP, lambda *_: None)
    # Restart system calls that the signal interrupts.
    signal.siginterrupt(signal.SIGHUP, False)
    return before == signal.SIG_IGN


class Hangups:
    """Handles SIGHUP. Create it in the main thread.

    If the terminal has just closed, the signal has its usual effect: it ends the process, except under nohup.

    Attributes:
        received: Set this event for each SIGHUP.
    """

    def __init__(self) -> None:
        self.received = asyncio.Event()
        self._had_terminal = _has_terminal()
        self._is_nohup = survive_hangups()

    async def run(self, restart: Callable[[], None]) -> None:
        """Call `restart` for each restart request, until this coroutine is cancelled."""
        while True:
            # `had_terminal` is deliberately one iteration old. If the terminal has just closed, its SIGHUP may still be
            # pending. With an up-to-date value, that signal would be mistaken for a restart request.
            had_terminal, self._had_terminal = self._had_terminal, _has_terminal()
            # Poll, so that a process that has outlived its terminal accepts restart requests.
            if not await wait_at_most(self.received, _POLL_S if had_terminal else None):
                continue
            await asyncio.sleep(_SETTLE_S)
            self.received.clear()
            if not had_terminal or _has_terminal():
                restart()
            elif not self._is_nohup:
                signal.signal(signal.SIGHUP, signal.SIG_DFL)
                signal.raise_signal(signal.SIGHUP)


def _has_terminal() -> bool:
    try:
        # `ctermid` names the controlling terminal, normally /dev/tty. Opening it fails if the process has none.
        os.close(os.open(os.ctermid(), os.O_RDONLY | os.O_NONBLOCK))
    except OSError:
        return False
    return True
