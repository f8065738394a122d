"""The check for unexpected warnings finds them, also in subprocesses."""

from __future__ import annotations

import logging
import subprocess
import sys
import types

import pytest

from tests.logged_warnings import check
from tests.logged_warnings.check import checking_warnings

ROOT = check.FOLDER.parents[1]


def fake_test(nodeid="tests/test_a.py::test_b", markers=(), fixtures=()):
    marks = [getattr(pytest.mark, name) for name in markers]
    return types.SimpleNamespace(nodeid=nodeid, fixturenames=fixtures, iter_markers=lambda: marks)


def fails(test, logger="rpcfw.config", level=logging.WARNING) -> bool:
    try:
        with checking_warnings(test):
            logging.getLogger(logger).log(level, "the %s is cold", "tea")
    except pytest.fail.Exception as failure:
        return "unexpected warning: the tea is cold" in str(failure)
    return False


@pytest.mark.usefixtures("caplog")
def test_a_warning_fails_the_tests_that_do_not_expect_it(monkeypatch) -> None:
    assert fails(fake_test())
    assert fails(fake_test("tests/examples/test_a.py::test_b", markers=["slow"]))
    assert not fails(fake_test(markers=["slow"]))
    assert not fails(fake_test(fixtures=["caplog"]))
    assert not fails(fake_test(), logger="asyncio")
    assert not fails(fake_test(), level=logging.ERROR)

    monkeypatch.setattr(check, "EXPECTED", {"tea is": ["tests/test_a.py"], "coffee is": ["tests/"]})
    assert not fails(fake_test())
    assert fails(fake_test("tests/test_c.py::test_b"))


def test_the_subprocesses_of_an_example_are_checked() -> None:
    program = "import logging; logging.getLogger('rpcfw').warning('the tea is cold')"
    with (
        pytest.raises(pytest.fail.Exception, match="the tea is cold"),
        checking_warnings(fake_test("tests/examples/test_a.py::test_b")),
    ):
        subprocess.run([sys.executable, "-c", program], check=True, stderr=subprocess.DEVNULL)


def test_expected_warnings_name_existing_files() -> None:
    places = {place for places in check.EXPECTED.values() for place in places}
    assert [place for place in places if not (ROOT / place.partition("::")[0]).exists()] == []
