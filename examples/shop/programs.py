"""Run background processes, read their output and stop them reliably."""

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
    """A process exited unexpectedly. The message includes its last lines of output."""


class Program:
    """A running process whose output is written to a file."""

    def __init__(self, name: str, process: Process, output: Path) -> None:
        self.name = name
        self._process = process
        self._output = output

    async def printed(self, pattern: str, count: int = 1) -> list[str]:
        """Wait until `pattern` has appeared `count` times in the output, and return the matches.

        Raises ProgramEnded if the process exits first.
        """
        while len(found := re.findall(pattern, self._output.read_text())) < count:
            if self._process.returncode is not None:
                last_lines = "\n".join(self._output.read_text().splitlines()[-20:])
                raise ProgramEnded(
                    f"{self.name} exited with status {self._process.returncode}:\n{last_lines}"
                )
            await asyncio.sleep(0.05)  # poll the file for new output
        return found

    async def end(self) -> int:
        """Stop the process gracefully, and kill it if that takes too long. Return its exit status."""
        for signal in (self._process.terminate, self._process.kill):
            with contextlib.suppress(ProcessLookupError, TimeoutError):
                signal()
                async with asyncio.timeout(END_S):
                    await self._process.wait()
        return await self._process.wait()


@contextlib.asynccontextmanager
async def running(
    name: str, command: Sequence[str], environment: Mapping[str, str], folder: Path
) -> AsyncIterator[Program]:
    """Run a command in `folder`, where it can import the examples, and stop it when the block exits."""
    output = folder / f"{name}.log"
    paths = [str(PROJECT), os.environ.get("PYTHONPATH", "")]
    with output.open("wb") as file:
        process = await asyncio.create_subprocess_exec(
            *command,
            stdin=DEVNULL,
            stdout=file,
            stderr=STDOUT,
            cwd=folder,
            env={**os.environ, "PYTHONPATH": os.pathsep.join(filter(None, paths)), **environment},
            process_group=0,  # only the parent receives Ctrl-C; it then stops the children gracefully
        )
    program = Program(name, process, output)
    try:
        yield program
    finally:
        await program.end()
