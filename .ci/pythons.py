"""Run pytest on several versions of Python: ``pythons.py VERSION... [-- PYTEST_ARGUMENTS]``.

Without ``--``, the script only shows the interpreters. It looks on PATH and in pyenv. If micromamba is
installed, a missing version comes from conda-forge.
"""

import os
import shutil
import subprocess
import sys
from pathlib import Path

from environment import ROOT, succeeds


def find(version: str) -> str | None:
    """Return an installed interpreter of a version, or None."""
    pyenv = Path(os.environ.get("PYENV_ROOT", Path.home() / ".pyenv"))
    candidates = [f"python{version}", *pyenv.glob(f"versions/{version}.*/bin/python")]
    for path in map(shutil.which, [*candidates, ROOT / f".venv-conda-{version}/bin/python"]):
        # A pyenv shim is on PATH even if its version is not selected, and then it fails.
        if path and subprocess.run([path, "-c", ""], capture_output=True, check=False).returncode == 0:
            return path
    return None


def test(version: str, arguments: list[str]) -> bool:
    """Run pytest in the environment of a version, and return whether it passed."""
    print(f"\nPython {version}", flush=True)
    if not find(version):
        options = (
            "--yes",
            "--quiet",
            "--prefix",
            ROOT / f".venv-conda-{version}",
            "--channel",
            "conda-forge",
        )
        succeeds("micromamba", "create", *options, f"python={version}", "pip")
    python, folder = find(version), f".venv-{version}"
    return (
        python is not None
        and succeeds(python, ".ci/environment.py", "test", folder)
        and succeeds(ROOT / folder / "bin/python", "-m", "pytest", *arguments)
    )


def main(arguments: list[str]) -> None:
    """Show the interpreters, then run the tests if there is a ``--``."""
    versions = arguments[: arguments.index("--")] if "--" in arguments else arguments
    for version in versions:
        python = find(version)
        if not python and not shutil.which("micromamba"):
            sys.exit(
                f"Python {version} is not installed. Install it or micromamba, or remove it from PYTHONS."
            )
        print(f"  {version:6} {python or 'from conda-forge, on first use'}")
    if "--" in arguments:
        passed = {version: test(version, arguments[len(versions) + 1 :]) for version in versions}
        for version, ok in passed.items():
            print(f"  {version:6} {'ok' if ok else 'FAILED'}")
        sys.exit(not all(passed.values()))


if __name__ == "__main__":
    main(sys.argv[1:])
