"""The source code of a side: a commit of this repository, or a folder with its uncommitted changes."""

import shutil
import subprocess
import tomllib
from dataclasses import dataclass
from pathlib import Path

from benchmarks.processes import ROOT
from benchmarks.regressions.errors import ComparisonError

OLDEST_VERSION = (0, 11)
"""The workloads use the API of this release."""
RELEASES_HINT = "The last folder in tests/released has the latest release in its file `commit`."
_NOT_SOURCES = shutil.ignore_patterns(".git", ".venv*", ".*_cache", ".hypothesis", "__pycache__", "*.so")


@dataclass(frozen=True)
class Commit:
    """A commit, and the version of rpcfw in it."""

    hash: str
    version: str

    def __str__(self) -> str:
        return f"{self.hash[:8]} ({self.version})"

    def copy_to(self, target: Path) -> None:
        archive = subprocess.check_output(["git", "archive", self.hash], cwd=ROOT)
        subprocess.run(["tar", "-x", "-C", target], input=archive, check=True)


@dataclass(frozen=True)
class Folder:
    """The checkout, or another copy of the project."""

    path: Path

    def __str__(self) -> str:
        if self.path == ROOT:
            return "the checkout"
        return str(self.path)

    def copy_to(self, target: Path) -> None:
        shutil.copytree(self.path, target, symlinks=True, ignore=_NOT_SOURCES, dirs_exist_ok=True)


def find_release(name: str) -> Commit:
    """Return the commit with this hash, tag or branch name."""
    if not name:
        raise ComparisonError(f"No release is given. Run `make compare RELEASE=COMMIT`. {RELEASES_HINT}")
    commit = _find_commit(name)
    if commit is None:
        raise ComparisonError(
            f"RELEASE={name} is not a commit of this repository. {RELEASES_HINT} "
            "In a shallow clone, run `git fetch --unshallow` first."
        )
    return commit


def find_candidate(name: str) -> Commit | Folder:
    """Return the folder with this path, or else the commit with this name."""
    path = Path(name).expanduser().resolve()
    if (path / "pyproject.toml").is_file() and (path / "rpcfw").is_dir():
        return Folder(path)
    commit = _find_commit(name)
    if commit is None:
        raise ComparisonError(
            f"--candidate {name} was not found. Pass a commit, or a folder that has pyproject.toml and rpcfw/."
        )
    return commit


def _find_commit(name: str) -> Commit | None:
    found = _git("rev-parse", "--verify", "--end-of-options", f"{name}^{{commit}}")
    if not found:
        return None
    project = tomllib.loads(_git("show", f"{found}:pyproject.toml")).get("project", {})
    commit = Commit(found, project.get("version", "0.0"))
    major, minor = commit.version.split(".")[:2]
    if (int(major), int(minor)) < OLDEST_VERSION:
        oldest = ".".join(map(str, OLDEST_VERSION))
        raise ComparisonError(
            f"{commit} is too old for the workloads. Use {oldest} or later. {RELEASES_HINT}"
        )
    return commit


def _git(*arguments: str) -> str:
    """Return the output of git, which is empty if it fails."""
    result = subprocess.run(["git", *arguments], cwd=ROOT, capture_output=True, text=True, check=False)
    return result.stdout.strip()
