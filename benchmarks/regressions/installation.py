"""The virtual environments of the two sides, in .venv-compare.

Both are built in the same way, from a copy of the sources. The candidate is installed for every run. The release
gets the same versions of the dependencies, and is installed again only if those change.
"""

import contextlib
import importlib.metadata
import os
import platform
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

from benchmarks.processes import ROOT
from benchmarks.regressions.errors import ComparisonError
from benchmarks.regressions.sources import Commit, Folder
from benchmarks.regressions.workers import Side

_HOME = ROOT / ".venv-compare"
_NOT_DEPENDENCIES = {"rpcfw", "pip", "setuptools", "uv"}


@contextlib.contextmanager
def install_sides(release: Commit, candidate: Commit | Folder) -> Iterator[tuple[Side, Side]]:
    """Install the old and the new side, and keep other runs from replacing them meanwhile."""
    import fcntl  # Windows lacks it, and must get as far as the check for Linux

    _HOME.mkdir(exist_ok=True)
    with (_HOME / "lock").open("w") as lock:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise ComparisonError(f"Another comparison is using {_HOME}. Wait until it ends.") from None
        core = os.environ.get("RPCFW_CORE") or "compiled"
        parent = _HOME / f"{platform.python_version()}-{core}"
        old = _side(release, parent / release.hash[:12])
        new = _side(candidate, parent / "candidate")
        if not _install(candidate, new.folder, core):
            raise _failure(candidate)
        _install_release(release, old.folder, core, _versions(new.folder))
        _report_different_versions(old, new)
        yield old, new


def _side(source: Commit | Folder, folder: Path) -> Side:
    return Side(str(source), folder / "bin/python", folder)


def _install_release(release: Commit, folder: Path, core: str, versions: dict[str, str]) -> None:
    pins = "".join(f"{name}=={version}\n" for name, version in sorted(versions.items()))
    stamp = folder / ".installed-for"
    if stamp.exists() and stamp.read_text() == pins:
        return
    stamp.unlink(missing_ok=True)
    if not _install(release, folder, core, pins):
        print(f"Trying again with the versions that {release} selects", file=sys.stderr)
        if not _install(release, folder, core):
            raise _failure(release)
    stamp.write_text(pins)


def _failure(source: Commit | Folder) -> ComparisonError:
    return ComparisonError(
        f"Could not install {source}: see the output above. Without a C compiler, set RPCFW_CORE=plain."
    )


def _install(source: Commit | Folder, folder: Path, core: str, pins: str = "") -> bool:
    """Install a copy of the source into an environment, and return whether that succeeded."""
    print(f"Installing {source} into {folder.relative_to(ROOT)} ...", file=sys.stderr)
    # Each copy has a new path, so that the installer cannot reuse the wheel of an earlier one.
    with tempfile.TemporaryDirectory(prefix="rpcfw-compare-") as temporary:
        copy = Path(temporary, "source")
        copy.mkdir()
        source.copy_to(copy)
        constraints = Path(temporary, "constraints.txt")
        constraints.write_text(pins or "rpcfw\n")  # uv warns about an empty file
        installer = subprocess.Popen(
            [sys.executable, ROOT / ".ci/compare_environment.py", copy, folder, constraints],
            env={**os.environ, "RPCFW_CORE": core},
            stdout=sys.stderr,
            start_new_session=True,
        )
        try:
            return installer.wait() == 0
        finally:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(installer.pid, signal.SIGKILL)  # includes the compiler, if the run is interrupted
            installer.wait()


def _versions(folder: Path) -> dict[str, str]:
    """Return the version of each dependency in an environment."""
    path = [str(each) for each in folder.glob("lib/*/site-packages")]
    packages = importlib.metadata.distributions(path=path)
    return {package.name: package.version for package in packages if package.name not in _NOT_DEPENDENCIES}


def _report_different_versions(old: Side, new: Side) -> None:
    new_versions = _versions(new.folder)
    for name, version in sorted(_versions(old.folder).items()):
        if new_versions.get(name, version) != version:
            print(f"Note: {old.name} uses {name} {version}, but {new.name} uses {new_versions[name]}")
