"""The files of docs/operations/deployment.md pass the checks of the tools that read them, and use options that
rpcfw has.
"""

from __future__ import annotations

import json
import re
import shlex
import subprocess
import sys
from pathlib import Path

import pytest
import typer

from rpcfw._cli.main import app
from tests.docs.pages import ROOT, blocks_of

FILES = {
    block.note: block.text
    for block in blocks_of(ROOT / "docs/operations/deployment.md")
    if block.marker == "file"
}
UNIT = "greeter@.service"


def check(*command: str | Path) -> None:
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    failed = done.returncode or done.stderr  # of unknown keys systemd only warns
    assert not failed, done.stdout + done.stderr


@pytest.mark.integration
def test_the_dockerfile_passes_hadolint(tmp_path: Path) -> None:
    path = tmp_path / "Dockerfile"
    path.write_text(FILES["Dockerfile"])
    check(Path(sys.executable).with_name("hadolint"), path)


@pytest.mark.integration
def test_the_manifest_fits_the_schema_of_kubernetes(tmp_path: Path) -> None:
    path = tmp_path / "greeter.yaml"
    path.write_text(FILES["greeter.yaml"])
    check(Path(sys.executable).with_name("kubernetes-validate"), "--strict", path)


@pytest.mark.integration
def test_systemd_accepts_the_unit(tmp_path: Path) -> None:
    path = tmp_path / UNIT  # it wants the program to be there
    path.write_text(FILES[UNIT].replace("/opt/greeter/venv/bin/rpcfw", sys.executable))
    check("systemd-analyze", "verify", "--man=no", path)


def commands() -> dict[str, list[str]]:
    """What each file starts, as words."""
    manifest = re.findall(r"(?m)^ +(?:command|args): \[(.+)\]$", FILES["greeter.yaml"])
    return {
        "Dockerfile": json.loads(FILES["Dockerfile"].rpartition("CMD ")[2]),
        "greeter.yaml": [word.strip(' "') for line in manifest for word in line.split(",")],
        UNIT: shlex.split(re.findall(r"ExecStart=(.+)", FILES[UNIT])[0].replace("%i", "7001")),
    }


@pytest.mark.parametrize("name", ["Dockerfile", "greeter.yaml", UNIT])
def test_the_command_of_each_file_is_one_that_rpcfw_has(name: str) -> None:
    program, command, *arguments = commands()[name]
    assert (Path(program).name, command) == ("rpcfw", "run")
    typer.main.get_group(app).commands["run"].make_context(
        "run", arguments
    )  # raises for what it does not know
