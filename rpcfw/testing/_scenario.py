"""Helpers for importing a simulation scenario, running it with one seed, and reporting the outcome.

A scenario is an async function that takes a `Simulation`. The `seeds` module runs a scenario with many seeds in worker
processes.
"""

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
from typing import Any, NamedTuple

from rpcfw._core.hints import signature_of
from rpcfw._core.text.module_files import is_path, make_importable, split_target
from rpcfw.testing._loop.virtual import steady_garbage
from rpcfw.testing._simulation import Simulation

type Scenario = Callable[[Simulation], Coroutine[Any, Any, Any]]

_MAX_ERROR_CHARS = 20_000
"""The maximum length of the error text in an outcome."""
_LIBRARY_PATHS = (str(Path(__file__).parents[1]), sysconfig.get_path("stdlib"), "site-packages", "<")
"""Frames in these locations are skipped when reporting an error's location. "<" matches names such as `<string>`."""


class ScenarioError(ValueError):
    """Raised when a `module:function` or `file.py:function` string does not name a valid test scenario."""


@dataclasses.dataclass(frozen=True, slots=True)
class SeedOutcome:
    """The outcome of running a scenario with one seed.

    Attributes:
        seed: the seed.
        error: None on success. Otherwise, a line with the error and its location, followed by the traceback.
        digest: the digest of the trace. Identical runs have the same digest.
        events: the number of events in the trace.
        virtual_s: the duration in simulated seconds.
    """

    seed: int
    error: str | None
    digest: str
    events: int
    virtual_s: float

    @property
    def first_line(self) -> str:
        """The first line of the error, or an empty string on success."""
        return (self.error or "").partition("\n")[0]


class Played(NamedTuple):
    """The result of running a scenario: the `Simulation` with its trace, and the exception if it failed."""

    simulation: Simulation
    error: BaseException | None

    def outcome(self) -> SeedOutcome:
        """Return a `SeedOutcome` that summarizes the run and holds no references to the simulation."""
        trace = self.simulation.trace
        error = None if self.error is None else in_words(self.error)
        return SeedOutcome(
            self.simulation.seed, error, trace.digest(), trace.recorded, self.simulation.elapsed_s
        )


def find(target: str) -> Scenario:
    """Import and return the test scenario named by `module:function` or `file.py:function`.

    The working directory is added to `sys.path`.

    Raises:
        ScenarioError: if the scenario does not exist or its module cannot be imported.
    """
    where, name = split_target(target)
    if not where or not name:
        raise ScenarioError(
            f"{target!r} is not a valid scenario target; use module:function or file.py:function"
        )
    module = _import(where)
    scenario = vars(module).get(name)
    if scenario is None:
        known = ", ".join(
            f"{where}:{name}" for name, value in vars(module).items() if _is_scenario(value, module)
        )
        raise ScenarioError(
            f"scenario {name!r} not found in {where}; "
            + (f"available scenarios: {known}" if known else "the module defines no scenarios")
        )
    try:
        # Check that the function accepts one positional argument. None is a placeholder for the simulation.
        signature_of(scenario).bind(None)
    except TypeError, ValueError:
        raise ScenarioError(
            f"{target} is not a scenario; define it as `async def {name}(simulation: Simulation) -> None`"
        ) from None
    found: Scenario = scenario
    return found


def play(scenario: Scenario, seed: int) -> Played:
    """Run a scenario with one seed. Errors other than `KeyboardInterrupt` are returned in the result."""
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
    """Speed up garbage collection while running many simulations.

    This context manager yields a function that collects garbage. Call it between simulations.
    """
    # Existing objects are excluded with `gc.freeze`, so collection stays fast even if many modules are loaded.
    gc.freeze()
    try:
        yield gc.collect
    finally:
        gc.unfreeze()


def in_words(error: BaseException) -> str:
    """Format an error as a summary line with its location, the rest of its message, and the traceback."""
    cause = error
    while isinstance(cause, BaseExceptionGroup) and len(cause.exceptions) == 1:
        cause = cause.exceptions[0]  # unwrap a TaskGroup's error, whose own message is uninformative
    frames = traceback.extract_tb(cause.__traceback__)
    user_frames = [frame for frame in frames if not any(part in frame.filename for part in _LIBRARY_PATHS)]
    first, *rest = str(cause).splitlines() or [""]
    place = ""
    if frames:
        frame = (user_frames or frames)[-1]
        place = f" ({Path(frame.filename).name}:{frame.lineno})"
        first = first or frame.line or ""
    head = f"{type(cause).__name__}: {first}" if first else type(cause).__name__
    trace = "".join(traceback.format_exception(error)).rstrip()
    return "\n".join([f"{head}{place}", *rest, "", trace])[:_MAX_ERROR_CHARS]


def _is_scenario(value: Any, module: ModuleType) -> bool:
    """Return whether `value` is an async function that takes one argument and is defined in `module`."""
    if not inspect.iscoroutinefunction(value) or value.__module__ != module.__name__:
        return False
    return len(signature_of(value).parameters) == 1


def _import(where: str) -> ModuleType:
    path = Path(where).resolve() if is_path(where) else None
    try:
        name = make_importable(where)
    except FileNotFoundError:
        raise ScenarioError(f"file {where!r} not found in {Path.cwd()}") from None
    try:
        module = importlib.import_module(name)
    except Exception as error:
        # Report "not found" only if the module or one of its parent packages is missing, not a module that it imports.
        if isinstance(error, ModuleNotFoundError) and error.name and f"{name}.".startswith(f"{error.name}."):
            raise ScenarioError(
                f"module {error.name!r} not found in {Path.cwd()} or the installed packages"
            ) from error
        summary, _, _ = in_words(error).partition("\n")
        raise ScenarioError(f"{where} cannot be imported: {summary}") from error
    found = Path(module.__file__ or "").resolve()
    if path is not None and found not in (path, path / "__init__.py"):
        raise ScenarioError(
            f"{where} cannot be imported: the module name {name} is already used by {found}; rename the file"
        )
    return module
