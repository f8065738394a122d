"""Build the sdist and both wheels in dist/, and check their contents."""

import os
import shutil
import subprocess
import sys
import zipfile
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
DIST = ROOT / "dist"
PACKAGES = {"rpcfw", "rpcfw_codegen", "pytest_rpcfw"}


def run(*arguments: str, **environment: str) -> None:
    """Run a module, and show its output only if it fails."""
    command = [sys.executable, "-m", *arguments]
    done = subprocess.run(command, env=os.environ | environment, capture_output=True, text=True, check=False)
    if done.returncode:
        sys.exit(done.stdout + done.stderr)


def build(*options: str, **environment: str) -> None:
    """Run the build frontend."""
    run("build", "--outdir", str(DIST), *options, str(ROOT), **environment)


def repair(wheel: Path) -> None:
    """Replace a Linux wheel with one that has a manylinux or musllinux tag, which PyPI requires."""
    path = os.pathsep.join([str(Path(sys.executable).parent), os.environ["PATH"]])  # for patchelf
    run("auditwheel", "repair", "--wheel-dir", str(DIST), str(wheel), PATH=path)
    wheel.unlink()


def check(wheel: Path) -> None:
    """Exit unless the wheel has each package exactly once, at the top level."""
    with zipfile.ZipFile(wheel) as archive:
        paths = [Path(name) for name in archive.namelist() if ".dist-info/" not in name]
    if (found := {path.parts[0] for path in paths}) != PACKAGES:
        sys.exit(f"{wheel.name} contains {sorted(found)}, expected {sorted(PACKAGES)}")
    if copies := [str(path) for path in paths if PACKAGES.intersection(path.parts[1:])]:
        sys.exit(f"{wheel.name} contains a second copy of a package: {copies}")
    if wheel.name.endswith("-any.whl") and any(path.suffix == ".so" for path in paths):
        sys.exit(f"{wheel.name} is tagged as pure Python but contains compiled modules")


def main() -> None:
    """Build and list the distributions."""
    shutil.rmtree(DIST, ignore_errors=True)
    build()
    for wheel in [*DIST.glob("*-linux_*.whl")]:
        repair(wheel)
    build("--wheel", RPCFW_CORE="plain")
    for path in sorted(DIST.iterdir()):
        if path.suffix == ".whl":
            check(path)
        elif not path.name.endswith(".tar.gz"):
            sys.exit(f"dist/{path.name} is not a distribution")
        print(f"  {path.stat().st_size:8} bytes  dist/{path.name}")


if __name__ == "__main__":
    main()
