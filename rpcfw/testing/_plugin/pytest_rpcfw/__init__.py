"""The pytest plugin: runs simulated tests with many seeds, and provides fixtures for tests without a network.

An async test that uses the `simulation` fixture runs as a scenario on a simulated cluster. One that uses
`virtual_clock` runs on an event loop in virtual time. Both look like synchronous tests to pytest and other plugins.
One that uses only `rpcfw_memory` runs on a real event loop, which this plugin creates if no other plugin does.

pytest loads this plugin in every project that has rpcfw installed. It therefore imports rpcfw only if the tests use
it, and a project's own fixtures or markers with the same names take precedence.
"""

import functools
import inspect
import shlex
import sys
import traceback
from collections.abc import Callable, Generator, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any

import pytest

if TYPE_CHECKING:
    from rpcfw.testing._loop.virtual_clock import VirtualClock
    from rpcfw.testing._registry.fake import FakeRegistry
    from rpcfw.testing._simulation import Simulation
    from rpcfw.testing.memory import _Block

type InMemory = Callable[..., _Block]

_SIMULATION, _CLOCK, _MEMORY = "simulation", "virtual_clock", "rpcfw_memory"
_FIXTURES = (_SIMULATION, _CLOCK, _MEMORY, "rpcfw_registry")
_MARK = "seeds"
_SIMULATION_KEY = pytest.StashKey["Simulation"]()
"""The stash key for the test's most recent simulation."""


# ------------------------------------------------------------------------------------------------ settings


def pytest_addoption(parser: pytest.Parser) -> None:
    """Add the command-line options that select simulation seeds."""
    group = parser.getgroup("rpcfw", "simulated clusters")
    group.addoption(
        "--rpcfw-seeds",
        type=int,
        metavar="N",
        help="run each test marked `seeds` with N seeds, overriding the count in the marker",
    )
    group.addoption("--rpcfw-seed", type=int, metavar="SEED", help="run simulated tests with this seed only")


def pytest_configure(config: pytest.Config) -> None:
    """Raise `pytest.UsageError` if `--rpcfw-seeds` is less than 1."""
    count: int | None = config.getoption("rpcfw_seeds")
    if count is not None and count < 1:
        raise pytest.UsageError(f"--rpcfw-seeds must be at least 1, got {count}")


@pytest.hookimpl(tryfirst=True)
def pytest_collection(session: pytest.Session) -> None:
    """Register the plugin's marker before tests are imported.

    This is skipped if the project defines its own `seeds` marker or `simulation` fixture.
    """
    config = session.config
    declared = any(line.startswith(_MARK) for line in config.getini("markers"))
    # The plugins include conftest modules.
    plugins = [getattr(plugin, "__dict__", {}) for plugin in config.pluginmanager.get_plugins()]
    is_overridden = any(names.get(_SIMULATION, simulation) is not simulation for names in plugins)
    if not declared and not is_overridden:
        config.addinivalue_line(
            "markers",
            f"{_MARK}(count, first=0): run a test that uses the `{_SIMULATION}` fixture with `count` seeds",
        )


def _seeds_of(item: pytest.Item) -> Sequence[int]:
    """Return the seeds to run a test with."""
    only: int | None = item.config.getoption("rpcfw_seed")
    if only is not None:
        return [only]
    mark = item.get_closest_marker(_MARK)
    if mark is None:
        return [0]
    try:
        count, first = _bind_seeds_marker(*mark.args, **mark.kwargs)
    except TypeError:
        # Invalid arguments get the same error as a count of 0.
        count, first = 0, 0
    if count < 1:
        pytest.fail(
            f"invalid seed count in {mark}; use a positive integer, as in @pytest.mark.{_MARK}(100) "
            f"or @pytest.mark.{_MARK}(100, first=5000)",
            pytrace=False,
        )
    count = item.config.getoption("rpcfw_seeds") or count
    return range(first, first + count)


def _bind_seeds_marker(count: int, first: int = 0) -> tuple[int, int]:
    """Bind the arguments of the `seeds` marker. Raises `TypeError` if they do not match this signature."""
    return int(count), int(first)


# ------------------------------------------------------------------------------------------------ fixtures


@pytest.fixture
def rpcfw_memory() -> InMemory:
    """Provide `in_memory`, a context manager that serves implementations in memory and yields a client.

    Use `async with` for an async client, or `with` for a blocking one.
    An async test that uses this fixture needs no other plugin, and can use real I/O such as a database.
    """
    from rpcfw.testing.memory import in_memory

    return in_memory


@pytest.fixture
def rpcfw_registry() -> FakeRegistry:
    """Provide a function that creates in-memory registries with a shared store.

    Call it once for each server, client or simulated host.
    """
    from rpcfw.testing._registry.fake import FakeRegistry

    return FakeRegistry()


@pytest.fixture
def simulation(request: pytest.FixtureRequest) -> Iterator[Simulation]:
    """Provide a new simulated cluster, seeded with `--rpcfw-seed` or 0.

    An async test that uses this fixture runs as a scenario on the cluster. With the `seeds` marker, it gets a new
    cluster for each seed.
    """
    item: pytest.Function = request.node
    if _runs_per_seed(item):
        _reject_dependent_fixtures(item)
        yield None  # type: ignore[misc]  # replaced for each seed
        return
    from rpcfw.testing._simulation import Simulation

    made = item.stash[_SIMULATION_KEY] = Simulation(_seeds_of(item)[0])
    yield made
    if not made.loop.is_closed():
        made.loop.finish()


@pytest.fixture
def virtual_clock(request: pytest.FixtureRequest) -> Iterator[VirtualClock]:
    """Provide a virtual clock, so that sleeps and timeouts complete without delay. Real I/O raises `RealIOError`.

    An async test runs in virtual time if it has this fixture as a parameter; `usefixtures` is not enough. A sync test
    calls `virtual_clock.run`.
    """
    from rpcfw.testing._loop.virtual_clock import VirtualClock

    clock = VirtualClock(_seeds_of(request.node)[0])
    yield clock
    clock.close()


def _reject_dependent_fixtures(item: pytest.Function) -> None:
    """Fail the test if another fixture depends on the `simulation` fixture, which is recreated for each seed."""
    definitions: Mapping[str, Sequence[Any]] = item._fixtureinfo.name2fixturedefs
    others = [name for name, found in definitions.items() if found and _SIMULATION in found[-1].argnames]
    if others:
        pytest.fail(
            f"the fixture {others[0]!r} depends on {_SIMULATION!r}, which is recreated for each seed; turn "
            "that fixture into a function that the test calls",
            pytrace=False,
        )


# ------------------------------------------------------------------------------------------------ collection


@pytest.hookimpl(wrapper=True)
def pytest_generate_tests(metafunc: pytest.Metafunc) -> Generator[None]:
    """Wrap simulated async tests in sync functions, so that other plugins do not run them on their own event loops."""
    _wrap_if_simulated(metafunc.definition)
    return (yield)


@pytest.hookimpl(wrapper=True, trylast=True)
def pytest_pycollect_makeitem() -> Generator[None, Any, Any]:
    """Wrap async tests that run in virtual time as sync functions, before other plugins see the collected items."""
    # `pytest_generate_tests` only wrapped the definition, and pytest creates the items from the original function.
    # `trylast` makes this the innermost hook wrapper, which is the first to receive them.
    made = yield
    for item in made if isinstance(made, list) else [made]:
        if isinstance(item, pytest.Function):
            _wrap_if_simulated(item)
    return made


def pytest_collection_finish() -> None:
    """Import the rest of rpcfw if the tests use it. A module that loads in a test would keep that test's patches."""
    if (imports := sys.modules.get("rpcfw._imports")) is not None:
        imports.load_deferred()


def _wrap_if_simulated(item: pytest.Function) -> None:
    """Replace an async test that runs in virtual time with a sync wrapper, so that async plugins skip it."""
    test = item.obj
    if _runs_per_seed(item):
        play = functools.partial(_play_seeds, item, test)
    elif inspect.iscoroutinefunction(test) and _uses_fixture(item, _CLOCK):
        play = functools.partial(_play_in_time, test)
    else:
        return

    @functools.wraps(test)
    def played(**arguments: Any) -> None:
        play(arguments)

    played.__dict__["rpcfw_test"] = test
    item.obj = played


def _runs_per_seed(item: pytest.Function) -> bool:
    """Return whether the test is run once per seed, with a new simulation each time."""
    if not _uses_fixture(item, _SIMULATION):
        return False
    return inspect.iscoroutinefunction(_test_of(item)) or item.get_closest_marker(_MARK) is not None


def _uses_fixture(item: pytest.Function, name: str) -> bool:
    """Return whether the test uses this plugin's fixture with the given name."""
    fixtures = item._fixtureinfo
    if name not in fixtures.argnames or not _is_ours(fixtures.name2fixturedefs.get(name)):
        return False
    from rpcfw._core.hints import signature_of

    return name in signature_of(_test_of(item)).parameters


def _is_ours(definitions: Sequence[Any] | None) -> bool:
    """Return whether a fixture is provided by this plugin and has not been overridden."""
    if not definitions:
        return False
    module: str = definitions[-1].func.__module__  # the last definition overrides the others
    return module == __name__


def _test_of(item: pytest.Function) -> Callable[..., Any]:
    """Return the original test function, even if `_wrap_if_simulated` has wrapped it."""
    test: Callable[..., Any] = getattr(item.obj, "rpcfw_test", item.obj)
    return test


def pytest_runtest_setup(item: pytest.Item) -> None:
    """Fail a test that has the `seeds` marker but does not use the `simulation` fixture."""
    # Tests that use none of rpcfw's fixtures are not checked.
    # Ignore a marker on the class or module, which may also contain tests that are not simulated.
    marked = any(mark.name == _MARK for mark in item.own_markers)
    if not marked or not isinstance(item, pytest.Function) or _runs_per_seed(item):
        return
    if any(_uses_fixture(item, name) for name in _FIXTURES):
        pytest.fail(f"a test marked {_MARK!r} must use the fixture {_SIMULATION!r}", pytrace=False)


# ------------------------------------------------------------------------------------------------ running


def pytest_pyfunc_call(pyfuncitem: pytest.Function) -> bool | None:
    """Run an async test that uses `rpcfw_memory` on a real event loop, unless another plugin runs it."""
    # Other async plugins have already replaced the test with a sync function, or their hooks come first.
    test = pyfuncitem.obj
    if not (inspect.iscoroutinefunction(test) and _uses_fixture(pyfuncitem, _MEMORY)):
        return None
    import asyncio

    arguments = {name: pyfuncitem.funcargs[name] for name in pyfuncitem._fixtureinfo.argnames}
    # With a loop factory, the runner does not replace the current event loop that other tests may share.
    with asyncio.Runner(loop_factory=asyncio.new_event_loop) as runner:
        runner.run(test(**arguments))
    return True


def _play_in_time(test: Callable[..., Any], arguments: Mapping[str, Any]) -> None:
    from rpcfw.testing._loop.refusals import RealIOError

    clock: VirtualClock = arguments[_CLOCK]
    try:
        clock.run(lambda: test(**arguments))
    except Exception as error:
        # If a service raised the error, the client only has the text of its traceback.
        if RealIOError.__name__ in "".join(traceback.format_exception(error)):
            error.add_note(
                f"{_CLOCK!r} forbids real I/O; to use a real database or server, remove that fixture from the test"
            )
        raise


def _play_seeds(item: pytest.Function, test: Callable[..., Any], arguments: Mapping[str, Any]) -> None:
    """Run a test with each seed until one fails."""
    from rpcfw.testing._scenario import many_runs

    seeds = _seeds_of(item)
    with many_runs() as collect_garbage:
        for number, seed in enumerate(seeds):
            try:
                _play(item, test, arguments, seed)
            except pytest.skip.Exception, KeyboardInterrupt:
                raise
            except BaseException as error:
                error.add_note(
                    f"seed {seed} failed after {number} passed; to replay it: {_command(item, seed)}"
                )
                raise
            del item.stash[_SIMULATION_KEY]
            if len(seeds) > 1:
                collect_garbage()


def _play(item: pytest.Function, test: Callable[..., Any], arguments: Mapping[str, Any], seed: int) -> None:
    from rpcfw.testing._loop.virtual import steady_garbage
    from rpcfw.testing._simulation import Simulation

    with steady_garbage():
        simulation = item.stash[_SIMULATION_KEY] = Simulation(seed)
        given = {**arguments, _SIMULATION: simulation}
        if inspect.iscoroutinefunction(test):
            simulation.run(lambda _: test(**given))
            return
        try:
            test(**given)
        finally:
            if not simulation.loop.is_closed():
                simulation.loop.finish()


def _command(item: pytest.Item, seed: int) -> str:
    return f"pytest {shlex.quote(item.nodeid)} --rpcfw-seed {seed}"


# ------------------------------------------------------------------------------------------------ reports


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(
    item: pytest.Item, call: pytest.CallInfo[None]
) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Add the seed and the timeline to the report of a failure, and hide rpcfw's own stack frames."""
    if call.excinfo is not None:
        _hide_rpcfw_frames()
    report = yield
    played = item.stash.get(_SIMULATION_KEY, None)
    if call.when == "call" and report.failed and played is not None:
        from rpcfw.testing.timeline import FAILURE_LINES, as_text

        text = f"seed {played.seed}; to replay it: {_command(item, played.seed)}\n\n"
        faults = played.faults()
        if faults:
            text += f"faults:\n{faults}\n\n"
        report.sections.append(("rpcfw simulation", text + as_text(played.trace, last=FAILURE_LINES)))
    if call.when == "teardown" and played is not None:
        del item.stash[_SIMULATION_KEY]
    return report


def _hide_rpcfw_frames() -> None:
    """Hide rpcfw's internal frames in pytest tracebacks of RPC errors. Use ``--full-trace`` to show them."""
    if (errors := sys.modules.get("rpcfw.errors")) is None:
        return

    def is_rpc_error(error: pytest.ExceptionInfo[BaseException]) -> bool:
        return isinstance(error.value, (errors.RpcError, errors.ServiceError))

    for name, module in list(sys.modules.items()):
        if name.startswith(("rpcfw.", __name__)):
            vars(module).setdefault("__tracebackhide__", is_rpc_error)
