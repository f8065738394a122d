"""Run pytest with the newest pydantic and msgspec, including pre-releases: ``newest.py [PYTEST_ARGUMENTS]``.

rpcfw reads private attributes of both libraries, so it must learn of a change before its users do. Each run upgrades
them in .venv-newest, even if another package there limits their versions.
"""

import importlib.metadata
import sys

from environment import ROOT, succeeds

FOLDER = ROOT / ".venv-newest"
PACKAGES = ("pydantic", "msgspec")


def main(arguments: list[str]) -> None:
    """Bring the environment up to date, show the versions and run the tests."""
    python = FOLDER / "bin/python"
    if not succeeds(sys.executable, ".ci/environment.py", "test", FOLDER.name):
        sys.exit(1)
    if not succeeds(python, "-m", "pip", "install", "--quiet", "--upgrade", "--pre", *PACKAGES):
        sys.exit(f"Could not upgrade {' and '.join(PACKAGES)}")
    path = [str(folder) for folder in FOLDER.glob("lib/*/site-packages")]
    for name in PACKAGES:
        for package in importlib.metadata.distributions(name=name, path=path):
            print(f"  {name:26}{package.version}", flush=True)
    sys.exit(not succeeds(python, "-m", "pytest", *arguments))


if __name__ == "__main__":
    main(sys.argv[1:])
