"""`make test` runs the tests that `ARGS` names, and reports those that it leaves to other targets."""

import os
import re
import shlex
import subprocess
import sys
from pathlib import Path

import pytest

from tests.core.speedups.test_building import ROOT, planned

pytestmark = [pytest.mark.slow, pytest.mark.posix(reason="make")]

SETTINGS = """
[pytest]
testpaths = suite
markers =
    scenarios
    slow
    long
    integration
"""
TESTS = """
import pytest

def test_fast(): ...

@pytest.mark.scenarios
def test_scenario(): ...

@pytest.mark.slow
def test_slow(): ...

@pytest.mark.long
def test_long(): ...

@pytest.mark.integration
def test_integration(): ...
"""


def make_test(folder: Path, arguments: str, testers: int = 0) -> str:
    """Run the command of `make test` on a small suite, and return its output."""
    (folder / "pytest.ini").write_text(SETTINGS)
    (folder / "suite").mkdir()
    (folder / "suite/test_shop.py").write_text(TESTS)
    _, *options = shlex.split(planned("test", f"ARGS={arguments}", f"TESTERS={testers}")[-1])
    command = [sys.executable, *options, "-rp", "--disable-plugin-autoload", "-p", "xdist.plugin"]
    environment = {**os.environ, "PYTHONPATH": str(ROOT)}
    return subprocess.check_output(command, cwd=folder, env=environment, text=True)


def passed(output: str) -> set[str]:
    return set(re.findall(r"(?m)^PASSED .*::test_(\w+)", output))


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        ("", {"fast"}),
        ("-x --maxfail 3", {"fast"}),
        ("suite", {"fast", "scenario", "slow"}),
        ("-k scenario", {"scenario"}),
        ("./suite/test_shop.py::test_long", {"long"}),
        ("-m slow suite", {"slow"}),
    ],
)
def test_args_selects_the_tests(arguments, expected, tmp_path):
    output = make_test(tmp_path, arguments)
    assert passed(output) == expected
    assert ("not run" in output) == (arguments == "suite")


@pytest.mark.parametrize("testers", [0, 2])
def test_the_targets_of_the_other_tests_in_a_named_file_are_reported(testers, tmp_path):
    output = make_test(tmp_path, "suite/test_shop.py", testers)
    assert passed(output) == {"fast", "scenario", "slow"}
    assert "1 not run: use `make test-long`" in output
    assert "1 not run: use `make test-integration`" in output


def test_options_alone_select_only_the_fast_tests_in_workers(tmp_path):
    assert passed(make_test(tmp_path, "-x", testers=2)) == {"fast"}
