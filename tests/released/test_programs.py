"""Programs that were written for a release run with the rpcfw of today, as they are."""

from __future__ import annotations

import asyncio
import runpy
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
import uvloop

from tests.released.releases import RELEASES

PROGRAMS = [
    pytest.param(program, id=f"{release.name}-{program.stem}", marks=marks)
    for release in RELEASES
    for folder, marks in ((release / "programs", ()), (release / "commands", pytest.mark.slow))
    for program in sorted(folder.glob("*.py"))
]


@pytest.fixture
def folder(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Iterator[None]:
    """An empty folder to run in, and imports from that of the program, as `python program.py` has them."""
    before = set(sys.modules)
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(request.getfixturevalue("program").parent)
    yield
    own = (str(Path(__file__).parent), str(tmp_path))
    for name in set(sys.modules) - before:  # another program has a module of the same name
        if str(getattr(sys.modules[name], "__file__", None)).startswith(own):
            del sys.modules[name]


@pytest.fixture
def loops(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    """Select the event loop that `asyncio.run` creates."""
    monkeypatch.setattr(asyncio.events, "new_event_loop", request.param)


@pytest.mark.slow_cases
@pytest.mark.filterwarnings("ignore::DeprecationWarning")  # an old name may say that there is a newer one
@pytest.mark.parametrize(
    "loops",
    [
        pytest.param(asyncio.new_event_loop, id="asyncio"),
        pytest.param(uvloop.new_event_loop, id="uvloop", marks=pytest.mark.slow),
    ],
    indirect=True,
)
@pytest.mark.usefixtures("folder", "loops")
@pytest.mark.parametrize("program", PROGRAMS)
def test_a_program_of_the_release_runs(program: Path) -> None:
    runpy.run_path(str(program), run_name="__main__")


TESTS = [release / "tests" for release in RELEASES if (release / "tests").exists()]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("options", "ending"),
    [
        (["-k", "not fails"], "7 passed"),
        (["-k", "fails"], "to replay it: pytest test_store.py::test_a_seed_that_fails --rpcfw-seed 1"),
        (["-k", "fails", "--rpcfw-seeds", "1"], "1 passed"),
        (["-k", "fails", "--rpcfw-seed", "1"], "1 failed"),
    ],
    ids=["fixtures", "mark", "seeds", "seed"],
)
@pytest.mark.parametrize("tests", TESTS, ids=lambda tests: tests.parent.name)
def test_tests_of_the_release_run_with_its_fixtures(
    tests: Path, options: list[str], ending: str, tmp_path: Path
) -> None:
    shutil.copytree(tests, tmp_path, dirs_exist_ok=True)  # isolate from this project's settings
    command = [sys.executable, "-m", "pytest", "-q", "--strict-markers", "-p", "no:cacheprovider", *options]
    ran = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert ending in ran.stdout, ran.stdout
