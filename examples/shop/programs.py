"""Programs in the background: started, listened to, and ended whatever happens."""

from __future__ import annotations

import asyncio
import contextlib
import os
import re
from asyncio.subprocess import DEVNULL, STDOUT, Process
from collections.abc import AsyncIterator, Mapping, Sequence
from pathlib import Path

PROJECT = Path(__file__).parents[2]
END_S = 15.0


class ProgramEnded(RuntimeError):
    """A program ended that should go on. The message has its last lines."""


class Program:
    """A running program, whose output is in a file."""

    def __init__(self, name: str, process: Process, output: Path) -> None:
        self.name = name
        self._process = process
        self._output = output

    async def printed(self, pattern: str, count: int = 1) -> list[str]:
        """Wait until a pattern was printed `count` times, and return what its group matched each time.

        Raises ProgramEnded when the program ends before.
        """
        while len(found := re.findall(pattern, self._output.read_text())) < count:
            if self._process.returncode is not None:
                last_lines = "\n".join(self._output.read_text().splitlines()[-20:])
                raise ProgramEnded(f"{self.name} ended with {self._process.returncode}:\n{last_lines}")
            await asyncio.sleep(0.05)  # a file tells nobody that it has grown
        return found

    async def end(self) -> None:
        """Have it end in good order, or at once if that takes too long."""
        for signal in (self._process.terminate, self._process.kill):
            with contextlib.suppress(ProcessLookupError, TimeoutError):
                signal()
                async with asyncio.timeout(END_S):
                    await self._process.wait()


@contextlib.asynccontextmanager
async def running(
    name: str, command: Sequence[str], environment: Mapping[str, str], folder: Path
) -> AsyncIterator[Program]:
    """Run a command from the project's folder; it is ended after the block."""
    output = folder / f"{name}.log"
    with output.open("wb") as file:
        process = await asyncio.create_subprocess_exec(
            *command,
            stdin=DEVNULL,
            stdout=file,
            stderr=STDOUT,
            cwd=PROJECT,
            env={**os.environ, **environment},
            process_group=0,  # Ctrl-C is for this process, which ends the others in good order
        )
    program = Program(name, process, output)
    try:
        yield program
    finally:
        await program.end()
