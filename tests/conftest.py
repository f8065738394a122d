"""Suite-wide setup: event loops, a guard against hangs, and checks for leaked tasks and warnings.

Fixtures for one area belong in that area's conftest.
The leak check follows trio's nursery rule: every task that a test starts must end before the test does.
"""

from __future__ import annotations

import asyncio
import atexit
import faulthandler
import gc
import os
import signal
import sys
import tempfile
from collections import Counter
from collections.abc import AsyncIterator, Callable, Iterator, Mapping
from pathlib import Path
from types import FrameType
from unittest import mock

import hypothesis
import pytest
import pytest_asyncio

from tests.logged_warnings.check import checking_warnings
from tests.platforms import LINUX, LOOPS, WINDOWS, alarm
from tests.seed import SEED

TESTS = Path(__file__).parent
BOTH_LOOPS = TESTS / "protocols" / "calls"
"""The folder whose async tests run on asyncio and on uvloop without being marked."""
UVLOOP_MARKERS = {"tls": ["slow"], "unix": ["long"], "mem": ["long"]}
"""In that folder, `make test` uses uvloop only with TCP. tests/transport runs every transport on both loops."""
SERVER_FIXTURES = {"etcd", "redis", "postgresql", "mariadb"}
"""A test that uses one of these fixtures is an integration test."""
SAMPLE_STEP = 7
"""The sample of a `sampled` test has one in so many of its cases. A prime varies each of several parameters."""
TIME_LIMIT_S = 180.0
"""A test that takes longer is considered hung. The limit is generous, to allow for slow machines."""
GRACE_S = 30.0
"""Extra time before a hung test aborts the whole run. An exception cannot interrupt C code that hangs."""
YOUNG_COLLECTIONS = 500
"""After this many young collections, all garbage is collected before the next test."""
MAX_TEMP_ROOT_BYTES = 20
"""`tmp_path` and a socket's name add about 80 bytes to the temporary folder, and macOS allows 103 in total."""
TURNS_TO_SETTLE = 10
"""Turns of the loop that cancelled tasks and collected generators get to finish in."""

# The time of a property test depends on the machine: no deadline. A failure prints how to replay it.
hypothesis.settings.register_profile("rpcfw", deadline=None, print_blob=True, derandomize=not SEED)
hypothesis.settings.load_profile("rpcfw")

real_stderr = pytest.StashKey[int]()
first_seeds = pytest.StashKey[dict[str, object]]()
cases_seen = pytest.StashKey[Counter[str]]()
LoopFactory = Callable[[], asyncio.AbstractEventLoop]


def pytest_asyncio_loop_factories(config: pytest.Config, item: pytest.Item) -> Mapping[str, LoopFactory]:
    """The loops an async test runs on: uvloop's too when it is marked, or in `BOTH_LOOPS`."""
    in_folder = item.path.is_relative_to(BOTH_LOOPS)
    marked = item.get_closest_marker("both_loops") is not None
    if (marked or in_folder) and item.get_closest_marker("one_loop") is None:
        return LOOPS
    return {"asyncio": asyncio.new_event_loop}


def pytest_configure(config: pytest.Config) -> None:
    """Keep `tmp_path` short enough for Unix sockets, and prepare stderr, SIGINT and pytest subprocesses."""
    # Each pytest that a test starts would spend seconds on loading this plugin, which no test uses.
    os.environ["PYTEST_ADDOPTS"] = f"{os.environ.get('PYTEST_ADDOPTS', '')} -p no:schemathesis"
    # Many containers set this variable. Processes that share a pipe would then mix their lines.
    os.environ.pop("PYTHONUNBUFFERED", None)
    os.environ.pop("RPCFW_DEBUG", None)  # many tests depend on timeouts
    if not WINDOWS and len(os.path.realpath(tempfile.gettempdirb())) > MAX_TEMP_ROOT_BYTES:
        os.environ.setdefault("PYTEST_DEBUG_TEMPROOT", "/tmp")
    # The stack dump of a hung run must bypass output capturing.
    config.stash[real_stderr] = os.dup(2)
    if (
        signal.getsignal(signal.SIGINT) is signal.SIG_IGN
    ):  # as in the background of a shell; processes inherit it
        signal.signal(signal.SIGINT, signal.default_int_handler)


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Iterator[None]:
    """Speed up collection: pause the garbage collector, and cache the bytecode of the rewritten test modules."""
    gc.disable()
    dont_write_bytecode, sys.dont_write_bytecode = sys.dont_write_bytecode, False
    try:
        return (yield)
    finally:
        sys.dont_write_bytecode = dont_write_bytecode
        gc.enable()


@pytest.hookimpl(wrapper=True)
def pytest_runtestloop() -> Iterator[None]:
    """Run full garbage collections only between tests, because the pause could trigger timeouts."""
    usual = gc.get_threshold()
    gc.set_threshold(*usual[:2], 1_000_000)
    try:
        return (yield)
    finally:
        gc.set_threshold(*usual)


def pytest_runtest_logfinish() -> None:
    """See `pytest_runtestloop`."""
    if gc.get_count()[2] > YOUNG_COLLECTIONS:
        gc.collect()


def pytest_itemcollected(item: pytest.Item) -> None:
    """Add the markers that select a test's make target. Test names must be the same in every process."""
    if " at 0x" in item.nodeid:
        raise pytest.UsageError(f"{item.nodeid} is named after an address in memory; give it ids=[...]")
    for name in [*implied_markers(item)]:
        item.add_marker(name)


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Deselect the tests that need another operating system."""
    deselected: set[pytest.Item] = set()
    if WINDOWS:
        deselected.update(item for item in items if item.get_closest_marker("posix"))
    if not LINUX:
        deselected.update(item for item in items if item.get_closest_marker("linux"))
    if deselected:
        config.hook.pytest_deselected(items=[*deselected])
        items[:] = [item for item in items if item not in deselected]


def implied_markers(item: pytest.Item) -> Iterator[str]:
    """Yield the markers that follow from a test's fixtures and parameters."""
    if SERVER_FIXTURES.intersection(getattr(item, "fixturenames", ())):
        yield "integration"
    callspec = getattr(item, "callspec", None)
    if callspec is None:
        return
    if callspec.params.get("harness") == "unix":
        yield "posix"
    for name in ("slow", "long"):
        if item.get_closest_marker(f"{name}_cases") and any(callspec.indices.values()):
            yield name
    if item.get_closest_marker("sampled") and not is_in_sample(item):
        yield "scenarios"
    if "seed" in callspec.params:
        seed = callspec.params["seed"]
        first = item.config.stash.setdefault(first_seeds, {}).setdefault(item.nodeid.partition("[")[0], seed)
        if callspec.indices["seed"] > 0:  # the index counts all cases of the test, not only its seeds
            yield "slow" if seed == first else "long"
    if "uvloop" in callspec.id.split("-"):
        yield from uvloop_markers(item, callspec.params.get("harness"))


def uvloop_markers(item: pytest.Item, harness: str | None) -> Iterator[str]:
    """Yield the markers that move a test's uvloop case out of `make test`."""
    if item.path.is_relative_to(BOTH_LOOPS):
        yield from UVLOOP_MARKERS.get(harness, ())
    marker = item.get_closest_marker("both_loops")
    if marker is not None and "uvloop" in marker.kwargs:
        yield marker.kwargs["uvloop"]


def is_in_sample(item: pytest.Item) -> bool:
    """Count a case of a `sampled` test, and return whether it is in the sample."""
    seen = item.config.stash.setdefault(cases_seen, Counter())
    test = item.nodeid.partition("[")[0]
    seen[test] += 1
    return seen[test] % SAMPLE_STEP == 1


def pytest_unconfigure(config: pytest.Config) -> None:
    """Close the duplicate of stderr, and skip the interpreter's garbage collections at exit, which take seconds."""
    os.close(config.stash[real_stderr])
    atexit.register(gc.freeze)  # pytest runs its own collection before that, to report leaked resources


@pytest.hookimpl(trylast=True)
def pytest_exception_interact(node: pytest.Item | pytest.Collector) -> None:
    """Guard the teardown of a test that failed: pytest has just called off every faulthandler timer, for a debugger."""
    if isinstance(node, pytest.Item):
        faulthandler.dump_traceback_later(GRACE_S, file=node.config.stash[real_stderr], exit=True)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item: pytest.Item) -> Iterator[None]:
    """Fail a hanging test with the stacks of its threads and tasks, then continue with the next test."""
    marker = item.get_closest_marker("time_limit")
    limit_s = float(marker.args[0]) if marker is not None else TIME_LIMIT_S
    stderr = item.config.stash[real_stderr]
    cancelled = False

    def end_it(signum: int, frame: FrameType | None) -> None:
        nonlocal cancelled
        message = f"hung: not over after {limit_s:g} s"
        faulthandler.dump_traceback(file=2, all_threads=True)  # captured, so shown with the test
        try:
            loop = asyncio.get_running_loop()
        except RuntimeError:
            loop = None
        if loop is None or (cancelled and asyncio.current_task() is not None):
            pytest.fail(message)  # plain code, or a task that blocks and so cannot be cancelled
        # Raised while a loop turns, an exception may be lost in its machinery; cancelling is not.
        for task in asyncio.all_tasks(loop):
            task.print_stack()
            task.cancel(message)
        loop.call_soon_threadsafe(lambda: None)
        cancelled = True

    faulthandler.dump_traceback_later(limit_s + GRACE_S, file=stderr, exit=True)
    try:
        # Again every five seconds: a task may block or swallow its cancellation, and a fixture may hang afterwards.
        with alarm(end_it, limit_s, 5.0):
            return (yield)
    finally:
        faulthandler.cancel_dump_traceback_later()


@pytest.fixture(autouse=True)
def expect_every_warning(request: pytest.FixtureRequest) -> Iterator[None]:
    """Fail if rpcfw logs a warning that the test does not expect."""
    with checking_warnings(request.node):
        yield


@pytest.fixture(autouse=True)
def leave_no_module_behind(request: pytest.FixtureRequest) -> Iterator[None]:
    """Unload modules imported from `tmp_path`, because another test may use the same names."""
    if "tmp_path" not in request.fixturenames:
        yield
        return
    folder, path, before = str(request.getfixturevalue("tmp_path")), [*sys.path], set(sys.modules)
    yield
    new = {name: getattr(sys.modules[name], "__spec__", None) for name in sys.modules.keys() - before}
    for name in [name for name, spec in new.items() if folder in repr(spec)]:
        del sys.modules[name]
    sys.path[:] = path


@pytest.fixture(autouse=True)
def leave_no_connection_behind(request: pytest.FixtureRequest) -> Iterator[None]:
    """Fail if a blocking PostgreSQL connection stays open. Its own warning would come later, and name no test."""
    psycopg = sys.modules.get("psycopg")
    if psycopg is None or not request.node.get_closest_marker("integration"):
        yield
        return
    opened, initialize = [], psycopg.Connection.__init__

    def record(connection, *args, **kwargs):
        initialize(connection, *args, **kwargs)
        opened.append(connection)

    with mock.patch.object(psycopg.Connection, "__init__", record):
        yield
    left_open = [repr(connection) for connection in opened if not connection.closed]
    for connection in opened:
        connection.close()
    assert not left_open, f"the test left connections open: {left_open}"


@pytest.fixture(autouse=True)
def leave_no_task_behind(request: pytest.FixtureRequest) -> None:
    """Check each async test's loop once the test and its own fixtures are over."""
    if pytest_asyncio.is_async_test(request.node):
        request.getfixturevalue("_loop_left_empty")  # set up first, so torn down last


@pytest_asyncio.fixture
async def _loop_left_empty() -> AsyncIterator[None]:
    yield
    left = other_tasks()
    # A thread of grpcio ends the tasks of its calls, possibly after their channel has been closed.
    if calls := [task for task in left if "_AioCall" in repr(task)]:
        await asyncio.wait(calls, timeout=GRACE_S)
    turns = 0
    while left:
        if turns == TURNS_TO_SETTLE:
            names = "\n".join(f"  {task!r}" for task in left)
            pytest.fail(
                f"{len(left)} task(s) left behind; cancel and await, or close, their owners:\n{names}"
            )
        turns += 1
        await asyncio.sleep(0)
        left = other_tasks()


def other_tasks() -> set[asyncio.Task[object]]:
    """Return the loop's other unfinished tasks.

    This is slow, because it also visits the tasks of earlier tests that have not been garbage-collected.
    """
    return asyncio.all_tasks() - {asyncio.current_task()}


@pytest.fixture(autouse=True, scope="session")
def ignore_finalizers_at_the_recursion_limit() -> Iterator[None]:
    """Ignore finalizers that fail because garbage collection ran at the recursion limit."""
    report = sys.unraisablehook
    sys.unraisablehook = lambda found: None if found.exc_type is RecursionError else report(found)
    yield
    sys.unraisablehook = report


@pytest.fixture
def small_heap() -> Iterator[None]:
    """Freeze the objects of earlier tests, which would add half a second to each garbage collection."""
    gc.freeze()
    yield
    gc.unfreeze()
