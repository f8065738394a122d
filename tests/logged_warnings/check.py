"""Fails a test during which rpcfw logs a warning that `expected.toml` does not list for it.

Most tests are correct programs, so such a warning is probably one that users would get for no reason.
"""

from __future__ import annotations

import contextlib
import logging
import os
import sys
import tempfile
import tomllib
from collections.abc import Iterable, Iterator
from pathlib import Path

import pytest

from tests.logged_warnings.startup.sitecustomize import FILE_VARIABLE, watch_warnings

FOLDER = Path(__file__).parent
EXPECTED: dict[str, list[str]] = tomllib.loads((FOLDER / "expected.toml").read_text(encoding="utf-8"))
PROGRAMS = ("tests/examples/", "tests/docs/test_snippets.py")
"""The tests of the examples and the manual. They are also checked if they are slow, and so are their subprocesses."""
_ONCE_PER_PROCESS = {
    "rpcfw._core.idempotency_keys": "_warn_once",
    "rpcfw._core.interface.dependencies": "warn_once",
    "rpcfw.config.keys": "warn_once",
    "rpcfw.middleware.idempotency.digest": "_warn_of_opaque",
}
"""Cached functions that warn. Their caches are cleared, so that a test's result does not depend on earlier tests."""
_MAX_SHOWN = 10


@contextlib.contextmanager
def checking_warnings(test: pytest.Function) -> Iterator[None]:
    """Fail if the block logs a warning that the test does not expect."""
    if not _is_checked(test):
        yield
        return
    for module, function in _ONCE_PER_PROCESS.items():
        if module in sys.modules:
            getattr(sys.modules[module], function).cache_clear()
    messages: list[str] = []
    with contextlib.ExitStack() as stack:
        stack.callback(logging.setLogRecordFactory, logging.getLogRecordFactory())
        watch_warnings(messages.append)
        if test.nodeid.startswith(PROGRAMS):
            stack.enter_context(watching_subprocesses(messages))
        yield
    if found := unexpected(test.nodeid, messages):
        file = test.nodeid.partition("::")[0]
        lines = "".join(f"unexpected warning: {message}\n" for message in found[:_MAX_SHOWN])
        pytest.fail(
            f"{lines}If the test is a correct program, change rpcfw. Otherwise, examine the warning with caplog, "
            f'or add this to tests/logged_warnings/expected.toml:\n"PART OF THE MESSAGE" = ["{file}"]',
            pytrace=False,
        )


def _is_checked(test: pytest.Function) -> bool:
    markers = {marker.name for marker in test.iter_markers()}
    if "caplog" in test.fixturenames or markers & {"long", "integration"}:
        return False
    return "slow" not in markers or test.nodeid.startswith(PROGRAMS)


@contextlib.contextmanager
def watching_subprocesses(messages: list[str]) -> Iterator[None]:
    """When the block ends, add the warnings of the Python processes that it has started to `messages`."""
    with tempfile.TemporaryDirectory() as folder, pytest.MonkeyPatch.context() as patch:
        path = Path(folder, "warnings")
        path.touch()
        patch.setenv(FILE_VARIABLE, str(path))
        patch.setenv("PYTHONPATH", str(FOLDER / "startup"), prepend=os.pathsep)
        yield
        messages += path.read_text(encoding="utf-8").splitlines()


def unexpected(test_id: str, messages: Iterable[str]) -> list[str]:
    """Return the distinct messages that are not expected in a test."""
    return [message for message in dict.fromkeys(messages) if not _is_expected(test_id, message)]


def _is_expected(test_id: str, message: str) -> bool:
    return any(text in message and place in test_id for text, places in EXPECTED.items() for place in places)
