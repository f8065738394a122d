"""Finds a scenario by name, runs it with one seed, and describes the outcome.

A scenario is an async function that takes a `Simulation`. `seeds` runs many of them, in other processes.
"""

from __future__ import annotations

import contextlib
import dataclasses
import gc
import importlib
import inspect
import sysconfig
import traceback
from collections.abc import Callable, Coroutine, Iterator
from pathlib import Path
from types import ModuleType
from typing import Any, NamedTuple, TypeAlias

from rpcfw._core.hints import signature_of
from rpcfw._core.text.module_files import is_path, make_importable
from rpcfw.testing._loop.virtual import steady_garbage
from rpcfw.testing._simulation import Simulation

Scenario: TypeAlias = Callable[[Simulation], Coroutine[Any, Any, Any]]

_MOST_TOLD = 20_000
"""Most characters of an error's text in an outcome."""
_NOT_THEIRS = (str(Path(__file__).parents[1]), sysconfig.get_path("stdlib"), "site-packages", "<")
"""Frames in such files are not shown as the place of an error."""


class ScenarioError(ValueError):
    """A target does not name a scenario. The message says why, and how to fix it."""


@dataclasses.dataclass(frozen=True, slots=True)
class SeedOutcome:
    """The outcome of one seed.

    Attributes:
        seed: the seed.
        error: None for success; or a line with the error and its place, then the traceback.
        digest: of the trace, which is equal for equal runs.
        events: number of events in the trace.
        virtual_s: duration in simulated seconds.
    """

    seed: int
    error: str | None
    digest: str
    events: int
    virtual_s: float

    @property
    def first_line(self) -> str:
        """The error in one line; empty without an error."""
        return (self.error or "").partition("\n")[0]


class Played(NamedTuple):
    """A run that has ended: its simulation, with the trace, and its error."""

    simulation: Simulation
    error: BaseException | None

    def outcome(self) -> SeedOutcome:
        """The outcome of the run, without references to the simulation."""
        trace = self.simulation.trace
        error = None if self.error is None else in_words(self.error)
        return SeedOutcome(
            self.simulation.seed, error, trace.digest(), trace.recorded, self.simulation.elapsed_s
        )


def find(target: str) -> Scenario:
    """The scenario named by ``module:function`` or ``file.py:function``. Adds the current folder to `sys.path`.

    Raises:
        ScenarioError: there is none, or its module cannot be imported.
    """
    where, _, name = target.partition(":")
    if not where or not name:
        raise ScenarioError(f"{target!r} names no scenario; write module:function or file.py:function")
    module = _import(where)
    scenario = vars(module).get(name)
    if scenario is None:
        known = ", ".join(f"{where}:{name}" for name, value in vars(module).items() if _fits(value, module))
        raise ScenarioError(
            f"{where} has no {name!r}; " + (f"it has {known}" if known else "it has no scenario at all")
        )
    try:
        signature_of(scenario).bind(None)
    except (TypeError, ValueError):
        raise ScenarioError(
            f"{target} is no scenario: write it as `async def {name}(simulation: Simulation) -> None`"
        ) from None
    found: Scenario = scenario
    return found


def play(scenario: Scenario, seed: int) -> Played:
    """Run a scenario with one seed. The result has its error; only KeyboardInterrupt is raised."""
    with steady_garbage():
        simulation = Simulation(seed)
        try:
            simulation.run(scenario)
        except KeyboardInterrupt:
            raise
        except BaseException as error:  # pytest.fail and SystemExit are failures as well
            return Played(simulation, error)
    return Played(simulation, None)


@contextlib.contextmanager
def many_runs() -> Iterator[Callable[[], object]]:
    """A context manager for many runs in a row. Call the function that it returns between them, to collect garbage.

    Objects from before the first run are excluded, so that this is quick in a process with many modules.
    """
    gc.freeze()
    try:
        yield gc.collect
    finally:
        gc.unfreeze()


def in_words(error: BaseException) -> str:
    """A line with the error and its place, the rest of its message, then the traceback, up to a limit."""
    cause = error
    while isinstance(cause, BaseExceptionGroup) and len(cause.exceptions) == 1:
        cause = cause.exceptions[0]  # that of a TaskGroup, whose message only has a number
    frames = traceback.extract_tb(cause.__traceback__)
    theirs = [frame for frame in frames if not any(part in frame.filename for part in _NOT_THEIRS)]
    first, *rest = str(cause).splitlines() or [""]
    place = ""
    if frames:
        frame = (theirs or frames)[-1]
        place = f" ({Path(frame.filename).name}:{frame.lineno})"
        first = first or frame.line or ""
    head = f"{type(cause).__name__}: {first}" if first else type(cause).__name__
    trace = "".join(traceback.format_exception(error)).rstrip()
    return "\n".join([f"{head}{place}", *rest, "", trace])[:_MOST_TOLD]


def _fits(value: Any, module: ModuleType) -> bool:
    """Whether this looks like a scenario, and is defined in that module."""
    if not inspect.iscoroutinefunction(value) or value.__module__ != module.__name__:
        return False
    return len(signature_of(value).parameters) == 1


def _import(where: str) -> ModuleType:
    path = Path(where).resolve() if is_path(where) else None
    try:
        name = make_importable(where)
    except FileNotFoundError:
        raise ScenarioError(f"there is no file {where!r} in {Path.cwd()}") from None
    try:
        module = importlib.import_module(name)
    except Exception as error:
        if isinstance(error, ModuleNotFoundError) and error.name and f"{name}.".startswith(f"{error.name}."):
            raise ScenarioError(
                f"there is no module {error.name!r} in {Path.cwd()} nor installed; name a module or a file"
            ) from error
        raise ScenarioError(f"{where} cannot be imported: {in_words(error).partition(chr(10))[0]}") from error
    found = Path(module.__file__ or "").resolve()
    if path is not None and found not in (path, path / "__init__.py"):
        raise ScenarioError(f"{where} cannot be imported: {name} is the name of {found} too; rename the file")
    return module
