"""Server processes that a demo can start, pause, kill and restart. They all exit with the demo."""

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
    """A server exited unexpectedly or did not become ready in time. The message includes its last output."""


class ServerProcess:
    """A server process that can be restarted.

    Args:
        name: the server's display name.
        log: the file that receives its output.

    Attributes:
        name: the server's display name.
        state: "up", "paused" or "killed". Empty before the first start.
    """

    def __init__(self, name: str, log: Path) -> None:
        self.name = name
        self.state = ""
        self._log = log
        self._process: Process | None = None

    @property
    def pid(self) -> int:
        """The ID of the most recently started process."""
        return self._process.pid if self._process is not None else 0

    async def launch(self, command: Sequence[str], ready: str) -> None:
        """Start the process and wait until it is ready. Raises ServerFailed if it exits or times out.

        Args:
            command: arguments for the Python interpreter.
            ready: the text that the process prints when it is ready.
        """
        with self._log.open("wb") as log:
            self._process = await asyncio.create_subprocess_exec(
                *(sys.executable, *command),
                cwd=PROJECT,
                stdin=PIPE,  # the pipe closes when the demo exits, which stops the server
                stdout=log,
                stderr=log,
                start_new_session=True,  # only the demo receives Ctrl-C; it then stops its servers
            )
        try:
            async with asyncio.timeout(PATIENCE_S):
                while ready.encode() not in self._log.read_bytes():
                    self.check()
                    await asyncio.sleep(0.02)  # poll the file for new output
        except TimeoutError:
            raise ServerFailed(
                f"{self.name} is not ready after {PATIENCE_S:g} s; {self._last_words()}"
            ) from None
        self.state = "up"

    def check(self) -> None:
        """Raise ServerFailed if the process has exited unexpectedly."""
        if self.state != "killed" and self._process is not None and self._process.returncode is not None:
            raise ServerFailed(
                f"{self.name} exited with status {self._process.returncode}; {self._last_words()}"
            )

    def _last_words(self) -> str:
        lines = self._log.read_text(errors="replace").splitlines()[-_LAST_LINES:]
        return "\n".join(["last output:", *lines])

    async def kill(self) -> None:
        """Kill the process without letting it clean up, as a power failure would."""
        if self._process is not None and self._process.returncode is None:
            self.state = "killed"
            with contextlib.suppress(ProcessLookupError):
                self._process.kill()
            await self._process.wait()

    async def ended(self) -> None:
        """Wait for a process that is expected to exit on its own."""
        assert self._process is not None
        await self._process.wait()
        self.state = "killed"

    def pause(self) -> None:
        """Pause the process with SIGSTOP. Its connections stay open."""
        self._send(signal.SIGSTOP)
        self.state = "paused"

    def go_on(self) -> None:
        """Resume the process with SIGCONT."""
        self._send(signal.SIGCONT)
        self.state = "up"

    def _send(self, number: signal.Signals) -> None:
        assert self._process is not None
        self._process.send_signal(number)
