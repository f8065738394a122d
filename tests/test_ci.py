"""The scripts of CI and of the long tests do not pass without running their checks."""

import os
import re
import shutil
import subprocess
from pathlib import Path

import pytest

from tests.faults import coordinators

ROOT = Path(__file__).parents[1]

pytestmark = pytest.mark.posix(reason="shell scripts and signals")


def run_ci(folder: Path, *options: str, failing: str = "") -> subprocess.CompletedProcess[str]:
    """Run a copy of `.ci/run` with fake programs. The make target `failing` fails."""
    scripts = {
        "bin/make": f'test "$1" != "{failing}"',
        "bin/uname": "echo Linux x86_64",
        **dict.fromkeys(["bin/gcc", "bin/git", "bin/python3", ".ci/quickstart.sh", ".ci/lessons.sh"], "true"),
    }
    for name, command in scripts.items():
        script = folder / name
        script.parent.mkdir(exist_ok=True)
        script.write_text(f"#!/bin/sh\n{command}\n")
        script.chmod(0o755)
    shutil.copy(ROOT / ".ci/run", folder / ".ci")
    environment = {"PATH": f"{folder / 'bin'}:{os.environ['PATH']}", "PYTHON": "python3"}
    command = ["bash", folder / ".ci/run", *options]
    return subprocess.run(command, env=environment, capture_output=True, text=True, check=False)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("options", "failing", "verdict", "status"),
    [
        (["--strict"], "", "all steps ok", 0),
        (["--strict"], "pythons", "INCOMPLETE", 1),
        ([], "pythons", "INCOMPLETE", 0),
        ([], "test-slow", "FAILED", 1),
    ],
)
def test_an_incomplete_run_fails_only_if_it_is_strict(options, failing, verdict, status, tmp_path):
    ran = run_ci(tmp_path, *options, failing=failing)
    assert ran.stdout.splitlines()[-1].startswith(f"==== {verdict}"), ran.stdout + ran.stderr
    assert ran.returncode == status


def test_the_long_runs_kill_and_pause_a_leader_in_each_scheme():
    (failovers,) = re.findall(r"FAILOVERS=(\d+)", (ROOT / ".ci/long-runs.sh").read_text())
    assert int(failovers) >= 2 * len(coordinators.SCHEMES)


@pytest.mark.slow
async def test_a_scheme_without_a_failover_fails(capsys):
    assert await coordinators.play(coordinators.SCHEMES[:1], failovers=0, seed=0) == 1
    assert "no failover was tested" in capsys.readouterr().out
