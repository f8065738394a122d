"""The server and client processes of a subject: starting them, giving them tasks, and ending them with their
children.
"""

import contextlib
import ctypes
import dataclasses
import json
import os
import select
import signal
import subprocess
import sys
import time
from collections.abc import Mapping
from pathlib import Path
from types import MappingProxyType
from typing import Any, Self

from benchmarks.catalog import Entry
from benchmarks.subject import SERVER_PID, Sample, Task, Workload, resident_bytes

ROOT = Path(__file__).resolve().parents[1]
_START_S = 60.0
_PATIENCE_S = 60.0
"""Seconds added to the duration of a task. Slow frameworks finish a stream that they have begun."""
_PARTING_S = 2.0
_POLL_S = 0.1
_PR_SET_PDEATHSIG = 1


class SubjectFailed(Exception):
    """A subject could not be started or measured. The message says why."""


@dataclasses.dataclass(frozen=True, slots=True)
class Description:
    """What a subject reports about itself."""

    name: str
    workloads: frozenset[str]
    depths: tuple[int, ...]
    setting: str
    versions: dict[str, str]


class RunningSubject:
    """A subject with a running server. Its client starts with the first task.

    Between tasks the processes are stopped, so that their timers and threads do not disturb other measurements.

    Args:
        entry: the subject.
        folder: for temporary files and the output of the processes. The caller removes it.
        environment: additional environment variables.
    """

    def __init__(
        self, entry: Entry, folder: Path, environment: Mapping[str, str] = MappingProxyType({})
    ) -> None:
        self.entry = entry
        self._environment = environment
        self._folder = folder
        self._processes: list[Process] = []
        self._client: Process | None = None
        self._server = self._start("serve")

    def described(self) -> Description:
        """Wait until the server is ready. Raises SubjectFailed."""
        said = self._server.answer(_START_S)
        self._address, self._pid = said["address"], said["pid"]
        self._server.pause()
        return Description(
            said["name"],
            frozenset(said["workloads"]),
            tuple(said["depths"]),
            said["setting"],
            said["versions"],
        )

    def measure(self, task: Task) -> Sample:
        """Run a task. Raises SubjectFailed."""
        for process in self._processes:
            process.go_on()
        try:
            return self._measure(task)
        finally:
            for process in self._processes:
                process.pause()

    def _measure(self, task: Task) -> Sample:
        if self._client is None:
            self._client = self._start("measure", self._address)
        client = self._client
        client.ask(dataclasses.asdict(task))
        patience_s = task.seconds * 4 + _PATIENCE_S
        if task.workload is not Workload.IDLE:
            return Sample(**client.answer(patience_s))
        before, most = resident_bytes(self._pid), 0
        deadline = time.monotonic() + patience_s
        while not client.has_answer(_POLL_S):
            most = max(most, resident_bytes(self._pid))
            if time.monotonic() > deadline:
                break
        sample = Sample(**client.answer(_POLL_S))
        if sample.server_bytes is None:  # the subject cannot measure it, so the value observed here is used
            sample.server_bytes = most - before
        return sample

    @property
    def process_ids(self) -> list[int]:
        """The process ids of the server, and of the client if it runs."""
        return [process.id for process in self._processes]

    def close(self) -> None:
        """End its processes."""
        for process in reversed(self._processes):
            process.close()
        self._processes.clear()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _start(self, *role: str) -> Process:
        environment = {
            **os.environ,
            **self._environment,
            **self.entry.environment,
            "TMPDIR": str(self._folder),
            "PYTHONUNBUFFERED": "1",
        }
        if role[0] == "measure":
            environment[SERVER_PID] = str(self._pid)
        log = self._folder / f"{self.entry.module.replace(':', '.')}.{role[0]}.log"
        process = Process(
            [sys.executable, "-m", "benchmarks.subject", self.entry.module, *role], environment, log
        )
        self._processes.append(process)
        return process


def end_with_parent() -> None:
    """Have Linux end this process with its parent, even if that is killed. Pass this as `preexec_fn`."""
    ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, signal.SIGTERM)


class Process:
    """A process that answers each line of JSON with another one. It leads a process group.

    Args:
        command: the command line.
        environment: all environment variables.
        log: a file for its standard error. Its last line is shown if the process fails.
    """

    def __init__(self, command: list[str], environment: dict[str, str], log: Path) -> None:
        self._log = log
        with log.open("w") as errors:
            self._process = subprocess.Popen(
                command,
                cwd=ROOT,
                env=environment,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=errors,
                start_new_session=True,
            )
        self.id = self._process.pid
        self._buffer = b""

    def ask(self, asked: dict[str, Any]) -> None:
        """Send a request. Raises SubjectFailed if the process has ended."""
        assert self._process.stdin is not None
        try:
            self._process.stdin.write(json.dumps(asked).encode() + b"\n")
            self._process.stdin.flush()
        except BrokenPipeError:
            raise SubjectFailed(self._reason()) from None

    def answer(self, patience_s: float) -> dict[str, Any]:
        """The next answer. Raises SubjectFailed if there is none in time, or the process has ended."""
        deadline = time.monotonic() + patience_s
        while True:
            if not self.has_answer(deadline - time.monotonic()):
                raise SubjectFailed(f"no answer within {patience_s:g} s")
            line, _, self._buffer = self._buffer.partition(b"\n")
            try:
                said = json.loads(line)
            except ValueError:
                if line.startswith(b'{"'):
                    raise SubjectFailed(f"an answer of {len(line):,} bytes is cut off or not JSON") from None
                continue  # a library may print something as well
            if isinstance(said, dict):
                return said

    def has_answer(self, patience_s: float) -> bool:
        """Wait for an answer. Raises SubjectFailed if the process has ended."""
        assert self._process.stdout is not None
        descriptor, deadline = self._process.stdout.fileno(), time.monotonic() + patience_s
        while b"\n" not in self._buffer:
            left = deadline - time.monotonic()
            if left <= 0 or not select.select([descriptor], [], [], left)[0]:
                return False
            data = os.read(descriptor, 1 << 20)
            if not data:
                raise SubjectFailed(self._reason())
            self._buffer += data
        return True

    def pause(self) -> None:
        """Stop the process and its group for a while."""
        self._signal(signal.SIGSTOP)

    def go_on(self) -> None:
        """Continue the process and its group."""
        self._signal(signal.SIGCONT)

    def _signal(self, number: int) -> None:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(self._process.pid, number)

    def close(self) -> None:
        """End the process and its group."""
        self.go_on()
        for pipe in (self._process.stdin, self._process.stdout):
            if pipe is not None:
                with contextlib.suppress(BrokenPipeError):
                    pipe.close()
        with contextlib.suppress(subprocess.TimeoutExpired):
            self._process.wait(_PARTING_S)
        self._signal(signal.SIGKILL)  # the process, or its children
        self._process.wait()

    def _reason(self) -> str:
        with contextlib.suppress(subprocess.TimeoutExpired):
            self._process.wait(_PARTING_S)
        lines = [line for line in self._log.read_text(errors="replace").splitlines() if line.strip()]
        return lines[-1].strip() if lines else f"ended with {self._process.returncode} and said nothing"
