"""`rpcfw new`: the project it makes runs as it is."""

import importlib.metadata
import json
import re
import shlex
import subprocess
import sys
import tomllib
from pathlib import Path
from typing import Any

import pytest

from examples.ports import free_port
from rpcfw import __version__
from tests.cli.conftest import TIMEOUT_S, Rpcfw, processes
from tests.codegen.conftest import REPOSITORY, run_tool

GREETINGS = ["Hello, Ada!", "Bonjour, Grace!", "unknown language tlh; choose from en, fr, zh"]


def python(folder: Path, *arguments: str) -> str:
    done = subprocess.run(
        [sys.executable, *arguments],
        cwd=folder,
        capture_output=True,
        text=True,
        timeout=TIMEOUT_S,
        check=False,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


@pytest.fixture
def project(rpcfw: Rpcfw, folder: Path) -> Path:
    """Return a new project whose files use free ports."""
    made = rpcfw("new", "hello-world")
    assert made.code == 0
    assert "wrote hello-world/server.py\n" in made.out
    assert "rpcfw run server.py:SERVICES --config rpcfw.toml" in made.err
    ports = {port: str(free_port()) for port in ("7000", "7001", "7400")}
    for name in ("README.md", "rpcfw.toml"):
        file = folder / "hello-world" / name
        file.write_text(re.sub(r"\b7\d{3}\b", lambda port: ports[port[0]], file.read_text()))
    return folder / "hello-world"


def readme_lines(project: Path, *starts: str) -> list[str]:
    """Return the lines of the README's code blocks that begin with one of these texts."""
    code = re.findall(r"^    (.+)", (project / "README.md").read_text(), re.MULTILINE)
    return [line for line in code if line.startswith(starts)]


def arguments_of(command: str) -> list[str]:
    return shlex.split(command, comments=True)[1:]


@pytest.mark.slow
def test_one_command_runs_both_services(project: Path) -> None:
    (command,) = readme_lines(project, "rpcfw run server.py")
    with processes(project) as start:
        server = start(*arguments_of(command))
        endpoint, _ = server.serving()
        assert python(project, "client.py").splitlines() == GREETINGS
        (call,) = readme_lines(project, "rpcfw call")
        assert "Bonjour, Ada!" in python(project, "-m", "rpcfw", *arguments_of(call), "-e", endpoint)


@pytest.mark.slow
def test_the_services_also_run_in_separate_processes(project: Path) -> None:
    settings = project / "rpcfw.toml"
    (registries,) = readme_lines(project, "server.registries")
    settings.write_text(re.sub(r"(?m)^client\.servers.*", registries, settings.read_text()))
    (registry,) = readme_lines(project, "rpcfw registry")
    commands = readme_lines(project, "rpcfw run services")
    assert len(commands) == 2
    with processes(project) as start:
        start(*arguments_of(registry)).wait_for("serving")
        for server in [start(*arguments_of(command)) for command in commands]:
            server.wait_for("registered")
        assert python(project, "client.py").splitlines() == GREETINGS


@pytest.mark.slow
def test_a_new_project_passes_its_tests_and_checks(project: Path) -> None:
    options = ["-q", "--disable-plugin-autoload", "-p", "pytest_rpcfw"]
    assert "2 passed" in python(project, "-m", "pytest", *options)
    commands = readme_lines(project, "rpcfw gen", "rpcfw check")
    assert len(commands) == 3
    for command in commands:
        python(project, "-m", "rpcfw", *arguments_of(command))


@pytest.mark.integration
@pytest.mark.time_limit(300)
@pytest.mark.parametrize(("checker", "error"), [("mypy", "arg-type"), ("pyright", "reportArgumentType")])
def test_strict_type_checkers_accept_the_project_but_not_a_wrong_argument(
    project: Path, monkeypatch: pytest.MonkeyPatch, checker: str, error: str
) -> None:
    settings = tomllib.loads((project / "pyproject.toml").read_text())["tool"]
    assert (settings["mypy"]["strict"], settings["pyright"]["typeCheckingMode"]) == (True, "strict")
    monkeypatch.setenv("MYPYPATH", str(REPOSITORY))
    options = {"mypy": ["--follow-imports=silent"], "pyright": ["--pythonpath", sys.executable]}[checker]
    python(project, "-m", "rpcfw", "gen")
    run_tool(checker, *options, cwd=project)

    service = project / "services/greeter.py"
    service.write_text(service.read_text().replace(".greeting(language)", ".greeting(7)"))
    with pytest.raises(AssertionError, match=rf"(?s)greeter\.py:\d+.*{error}.*\b1 error"):
        run_tool(checker, *options, cwd=project)


def install(folder: Path, monkeypatch: pytest.MonkeyPatch, origin: dict[str, Any] | None) -> None:
    """Make rpcfw appear to be installed from this origin."""
    about = folder / "site" / f"rpcfw-{__version__}.dist-info"
    about.mkdir(parents=True)
    (about / "METADATA").write_text(f"Metadata-Version: 2.1\nName: rpcfw\nVersion: {__version__}\n")
    if origin is not None:
        (about / "direct_url.json").write_text(json.dumps(origin))
    monkeypatch.syspath_prepend(about.parent)


def dependencies(folder: Path) -> list[str]:
    listed: list[str] = tomllib.loads((folder / "app/pyproject.toml").read_text())["project"]["dependencies"]
    return listed


GIT = {"vcs_info": {"vcs": "git", "commit_id": "c0ffee", "requested_revision": "main"}}


@pytest.mark.parametrize(
    ("url", "origin", "expected"),
    [
        ("file:///a%20b/rpcfw.whl", {"archive_info": {}}, "file:///a%20b/rpcfw.whl"),
        ("file:///r.whl", {"archive_info": {"hashes": {"sha256": "ab"}}}, "file:///r.whl#sha256=ab"),
        ("file:///src/rpcfw", {"dir_info": {}}, "file:///src/rpcfw"),
        ("file:///C:/$me/rpcfw", {"dir_info": {"editable": True}}, "file:///C:/$me/rpcfw"),
        ("file:///src/rpcfw", GIT, "git+file:///src/rpcfw@c0ffee"),
        ("https://a.test/r.git", GIT, "git+https://a.test/r.git@c0ffee"),
        ("https://a.test/r", GIT | {"subdirectory": "py"}, "git+https://a.test/r@c0ffee#subdirectory=py"),
        ("ssh://git@a.test/r.git", GIT, "git+ssh://git@a.test/r.git@c0ffee"),
        ("ssh://git:secret@a.test/r.git", GIT, "git+ssh://git@a.test/r.git@c0ffee"),
        ("https://me:secret@a.test:8443/r.git", GIT, "git+https://a.test:8443/r.git@c0ffee"),
        ("https://secret@a.test/r.git", GIT, "git+https://a.test/r.git@c0ffee"),
        ("https://a.test/r.whl?token=secret", {"archive_info": {}}, "https://a.test/r.whl"),
    ],
)
def test_the_project_requires_the_rpcfw_that_created_it(
    rpcfw: Rpcfw,
    folder: Path,
    monkeypatch: pytest.MonkeyPatch,
    url: str,
    origin: dict[str, Any],
    expected: str,
) -> None:
    install(folder, monkeypatch, {"url": url, **origin})
    done = rpcfw("new", "app")
    assert dependencies(folder) == [f"rpcfw @ {expected}"]
    assert "secret" not in done.out + done.err + (folder / "app/pyproject.toml").read_text()


@pytest.mark.parametrize("has_metadata", [True, False])
def test_without_an_origin_the_version_is_pinned(
    rpcfw: Rpcfw, folder: Path, monkeypatch: pytest.MonkeyPatch, has_metadata: bool
) -> None:
    install(folder, monkeypatch, None)
    if not has_metadata:
        monkeypatch.setattr(importlib.metadata.Distribution, "discover", lambda **_: iter(()))
    done = rpcfw("new", "app")
    assert dependencies(folder) == [f"rpcfw=={__version__}"]
    for text in (done.err, (folder / "app/pyproject.toml").read_text()):
        assert "rpcfw is not on PyPI" in text
        assert "--find-links" in text


def test_nothing_is_overwritten(rpcfw: Rpcfw, folder: Path) -> None:
    (folder / "taken").mkdir()
    (folder / "taken" / "mine.txt").write_text("mine")
    done = rpcfw("new", "taken")
    assert done.code == 2
    assert "already exists; choose another project name" in done.err
    assert [path.name for path in (folder / "taken").iterdir()] == ["mine.txt"]


@pytest.mark.parametrize("name", ["../up", "7up", "", "a b", "a/b", "shop-", "rpcfw"])
def test_a_name_that_cannot_name_a_project_is_rejected(rpcfw: Rpcfw, folder: Path, name: str) -> None:
    before = sorted(folder.iterdir())
    done = rpcfw("new", name)
    assert done.code == 2
    assert "is not a valid project name" in done.err
    assert sorted(folder.iterdir()) == before
