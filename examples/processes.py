"""Processes that a demonstration starts, kills, stops and starts again. None outlives it."""

from __future__ import annotations

import asyncio
import contextlib
import signal
import sys
from asyncio.subprocess import PIPE, Process
from collections.abc import Sequence
from pathlib import Path

PROJECT = Path(__file__).parents[1]
PATIENCE_S = 60.0
_LAST_LINES = 15


class ServerFailed(RuntimeError):
    """A server process ended by itself, or is not ready in time. The message has its last lines."""


class ServerProcess:
    """One server: its process, and the processes that take its place.

    Args:
        name: for people.
        log: a file for what it says.

    Attributes:
        name: the same.
        state: up, paused or killed; empty before its first start.
    """

    def __init__(self, name: str, log: Path) -> None:
        self.name = name
        self.state = ""
        self._log = log
        self._process: Process | None = None

    @property
    def pid(self) -> int:
        """Of the latest process."""
        return self._process.pid if self._process is not None else 0

    async def launch(self, command: Sequence[str], ready: str) -> None:
        """Start a process, and wait until it says that it is ready. Raises ServerFailed.

        Args:
            command: arguments for Python.
            ready: what it prints then.
        """
        with self._log.open("wb") as log:
            self._process = await asyncio.create_subprocess_exec(
                *(sys.executable, *command),
                cwd=PROJECT,
                stdin=PIPE,  # which ends with the demo, however that ends, and the server with it
                stdout=log,
                stderr=log,
                start_new_session=True,  # Ctrl-C is for the demo, which ends its servers
            )
        try:
            async with asyncio.timeout(PATIENCE_S):
                while ready.encode() not in self._log.read_bytes():
                    self.check()
                    await asyncio.sleep(0.02)  # a file tells nobody that it has grown
        except TimeoutError:
            raise ServerFailed(
                f"{self.name} is not ready after {PATIENCE_S:g} s; {self._last_words()}"
            ) from None
        self.state = "up"

    def check(self) -> None:
        """Raise ServerFailed if it has ended by itself."""
        if self.state != "killed" and self._process is not None and self._process.returncode is not None:
            raise ServerFailed(f"{self.name} ended with {self._process.returncode}; {self._last_words()}")

    def _last_words(self) -> str:
        lines = self._log.read_text(errors="replace").splitlines()[-_LAST_LINES:]
        return "\n".join(["it said last:", *lines])

    async def kill(self) -> None:
        """End its process as a loss of power does: it can do nothing more."""
        if self._process is not None and self._process.returncode is None:
            self.state = "killed"
            with contextlib.suppress(ProcessLookupError):
                self._process.kill()
            await self._process.wait()

    async def ended(self) -> None:
        """Wait until it has ended by itself, where that is meant to happen."""
        assert self._process is not None
        await self._process.wait()
        self.state = "killed"

    def pause(self) -> None:
        """Let its process stand still. Its connections stay."""
        self._send(signal.SIGSTOP)
        self.state = "paused"

    def go_on(self) -> None:
        """Let it go on, as if no time had passed."""
        self._send(signal.SIGCONT)
        self.state = "up"

    def _send(self, number: signal.Signals) -> None:
        assert self._process is not None
        self._process.send_signal(number)
