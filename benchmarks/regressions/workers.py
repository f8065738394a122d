"""The worker processes of the two sides: starting them in isolation from the checkout, and ending them."""

import contextlib
import os
import tempfile
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from benchmarks.processes import ROOT, Process, SubjectFailed
from benchmarks.regressions.errors import ComparisonError

_ANSWER_TIMEOUT_S = 300.0


@dataclass(frozen=True)
class Side:
    """An installation of rpcfw. Its Python must import the package from inside `folder`."""

    name: str
    python: Path
    folder: Path


@dataclass(frozen=True)
class Worker:
    """A running worker of one side."""

    side: Side
    process: Process

    def send(self, request: dict[str, Any]) -> None:
        try:
            self.process.ask(request)
        except SubjectFailed as error:
            raise ComparisonError(f"The worker of {self.side.name} has ended: {error}") from None

    def receive(self, task: str) -> dict[str, Any]:
        """Return the next answer. `task` names the work in the error message."""
        try:
            return self.process.answer(_ANSWER_TIMEOUT_S)
        except SubjectFailed as error:
            raise ComparisonError(f"Could not run {task} with {self.side.name}: {error}") from None


@contextlib.contextmanager
def start_workers(
    comparison: str, old: Side, new: Side, settings: Mapping[str, str] | None = None
) -> Iterator[list[Worker]]:
    """Run the old and the new worker of ``loads`` or ``bursts``, with additional environment variables."""
    with contextlib.ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="rpcfw-compare-")))
        # The workers need `benchmarks`, but must not see the rpcfw beside it. `-P` omits the current folder.
        (folder / "benchmarks").symlink_to(ROOT / "benchmarks")
        environment = {**os.environ, **(settings or {}), "PYTHONPATH": str(folder)}
        workers = []
        for index, side in enumerate([old, new]):
            command = [str(side.python), "-P", "-m", f"benchmarks.regressions.{comparison}.worker"]
            process = Process(command, environment, folder / f"{index}.log")
            stack.callback(process.close)
            workers.append(Worker(side, process))
        greetings = [worker.receive(f"the {comparison}") for worker in workers]
        verify(old, new, greetings)
        yield workers


def verify(old: Side, new: Side, greetings: list[dict[str, str]]) -> None:
    """Raise ComparisonError unless each worker has imported its own rpcfw, and both use the same kind of core."""
    for side, greeting in zip([old, new], greetings, strict=True):
        if not Path(greeting["path"]).resolve().is_relative_to(side.folder.resolve()):
            raise ComparisonError(
                f"The worker of {side.name} imported {greeting['path']}. Delete {side.folder} and try again."
            )
    old_core, new_core = (greeting["core"] for greeting in greetings)
    if old_core != new_core:
        raise ComparisonError(
            f"{old.name} uses the {old_core} core, but {new.name} uses the {new_core} core. "
            "Repair the compiled core, or set RPCFW_CORE=plain to compare without it."
        )
