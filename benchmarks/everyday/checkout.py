"""Selects the checkout of rpcfw that the servers and clients import."""

import os
import subprocess
import sys
from pathlib import Path

from benchmarks.processes import ROOT, SubjectFailed


def find() -> Path:
    """Return the first folder in PYTHONPATH that contains rpcfw, or else the checkout of this benchmark."""
    for entry in _python_path():
        if (entry / "rpcfw/__init__.py").is_file():
            return entry
    return ROOT


def environment(checkout: Path, folder: Path) -> dict[str, str]:
    """Return the variables that combine the library of `checkout` with this benchmark, through links in `folder`.

    The checkout itself cannot be first on the path, because its `benchmarks` package would hide this one.
    """
    (folder / "rpcfw").symlink_to(checkout / "rpcfw")
    entries = [folder, checkout / "codegen", ROOT, *_python_path()]
    return {"PYTHONSAFEPATH": "1", "PYTHONPATH": os.pathsep.join(map(str, entries))}


def version(variables: dict[str, str]) -> str:
    """Return the output of `rpcfw --version` with these variables, which names the core. Raises SubjectFailed."""
    command = [sys.executable, "-m", "rpcfw", "--version"]
    done = subprocess.run(command, env=os.environ | variables, capture_output=True, text=True, check=False)
    if done.returncode:
        raise SubjectFailed(f"rpcfw --version failed: {done.stderr.strip()}")
    return done.stdout.strip()


def _python_path() -> list[Path]:
    entries = os.environ.get("PYTHONPATH", "").split(os.pathsep)
    return [Path(entry).resolve() for entry in entries if entry]
