"""The programs of the latest release run with today's rpcfw, and also read the data of earlier releases."""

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

from tests.released.releases import LATEST, RELEASES

PROGRAMS = [
    path.relative_to(LATEST) for path in [*LATEST.glob("programs/*.py"), *LATEST.glob("commands/*.py")]
]
READERS = {
    "commands/detailed_schema.py": "stored/detailed_schema.json",
    "commands/lost_rules.py": "stored/lost",
    "commands/protobuf_schema.py": "stored/protobuf_schema.json",
    "commands/reference_schema.py": "stored/reference_schema.json",
    "commands/stored_lock.py": "web/catalog_proto_lock.py",
    "commands/stored_rules.py": "stored/rules.toml",
    "commands/stored_schema.py": "stored/schema.json",
    "programs/abort_reasons.py": "stored/abort_reasons.sql",
    "programs/retried_saga.py": "stored/attempts.sql",
    "programs/stored_history.py": "stored/history.jsonl",
    "programs/traffic_rules.py": "stored/rules.toml",
}
"""The programs that read stored data, and the sample that each one opens."""


def case(release: Path, program: Path) -> object:
    marks = [pytest.mark.slow] if program.parent.name == "commands" else []
    return pytest.param(release, program, id=f"{release.name}-{program.stem}", marks=marks)


def cases() -> Iterator[object]:
    """Yield every program with the latest release, and each reader with the earlier releases that have its sample."""
    for program in sorted(PROGRAMS):
        yield case(LATEST, program)
    for release in RELEASES[:-1]:
        for reader, sample in READERS.items():
            if (release / sample).exists():
                yield case(release, Path(reader))


@pytest.fixture
def script(release: Path, program: Path, monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Iterator[Path]:
    """Yield the path of a program beside the data of a release, to run in an empty folder as `python` would."""
    if release != LATEST:
        release = shutil.copytree(release, tmp_path / "release")
        for folder in ("programs", "commands"):
            shutil.copytree(LATEST / folder, release / folder)
    (tmp_path / "work").mkdir()
    monkeypatch.chdir(tmp_path / "work")
    monkeypatch.syspath_prepend(release / program.parent)
    before = set(sys.modules)
    yield release / program
    own = (str(Path(__file__).parent), str(tmp_path))
    for name in set(sys.modules) - before:  # another program has a module of the same name
        if str(getattr(sys.modules[name], "__file__", None)).startswith(own):
            del sys.modules[name]


@pytest.fixture
def loops(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    """Select the event loop that `asyncio.run` creates."""
    monkeypatch.setattr(asyncio.events, "new_event_loop", request.param)


@pytest.mark.slow_cases
@pytest.mark.parametrize(
    "loops",
    [
        pytest.param(asyncio.new_event_loop, id="asyncio"),
        pytest.param(uvloop.new_event_loop, id="uvloop", marks=pytest.mark.slow),
    ],
    indirect=True,
)
@pytest.mark.usefixtures("loops")
@pytest.mark.filterwarnings(
    "ignore:'asyncio.iscoroutinefunction':DeprecationWarning:__main__"
)  # a recorded program's own call
@pytest.mark.parametrize(("release", "program"), [*cases()])
def test_a_program_of_the_release_runs(script: Path) -> None:
    runpy.run_path(str(script), run_name="__main__")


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
def test_tests_of_the_release_run_with_its_fixtures(options: list[str], ending: str, tmp_path: Path) -> None:
    shutil.copytree(LATEST / "tests", tmp_path, dirs_exist_ok=True)  # isolate from this project's settings
    command = [sys.executable, "-m", "pytest", "-q", "--strict-markers", "-p", "no:cacheprovider", *options]
    ran = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert ending in ran.stdout, ran.stdout
