"""Prepare a virtual environment: ``environment.py EXTRA [FOLDER]``.

The script installs rpcfw in editable mode with an extra from pyproject.toml (``base`` for none), rebuilds the
compiled core and compiles bytecode. It skips the steps that are up to date.
"""

import os
import re
import subprocess
import sys
from pathlib import Path

if sys.version_info < (3, 14):  # noqa: UP036 - this script is the first to run on the user's Python
    sys.exit("rpcfw requires Python 3.14 or later. Select one with: make PYTHON=python3.14 ...")

import importlib.util
import tomllib

from programs import apt_install

ROOT = Path(__file__).resolve().parents[1]


def succeeds(*command: str | Path, env: dict[str, str] | None = None) -> bool:
    """Run a command in the repository, and return whether it succeeded."""
    return subprocess.run(command, cwd=ROOT, env=env, stdin=subprocess.DEVNULL, check=False).returncode == 0


def create(folder: Path) -> None:
    """Create the environment. Debian ships the module that this requires as a separate package."""
    if importlib.util.find_spec("ensurepip") is None:
        apt_install([f"python3.{sys.version_info.minor}-venv"])
    if not succeeds(sys.executable, "-m", "venv", "--clear", folder):
        sys.exit(f"Could not create {folder}")


def uv_settings(python: Path) -> dict[str, str]:
    """Return the environment variables that make uv use pip's index and the system's certificates."""
    settings = {"UV_SYSTEM_CERTS": "1"}
    config = subprocess.run(
        [python, "-m", "pip", "config", "list"], capture_output=True, text=True, check=False
    )
    if indexes := re.findall(r"(?m)^(?::env:|global|install)\.index-url='(.+)'$", config.stdout):
        settings["UV_DEFAULT_INDEX"] = indexes[0]  # uv does not read pip's configuration
    return {name: os.environ.get(name, value) for name, value in settings.items()}


def install(python: Path, *requirements: str) -> bool:
    """Install with uv, which is several times faster, or with pip if uv fails. Return whether it succeeded."""
    pip, uv = (python, "-m", "pip"), python.with_name("uv")
    if uv.exists() or succeeds(*pip, "install", "--quiet", "--only-binary=uv", "uv"):
        settings = {"UV_COMPILE_BYTECODE": "1", **uv_settings(python), **os.environ}
        if succeeds(uv, "pip", "install", "--quiet", "--python", python, *requirements, env=settings):
            return True
    print("uv failed; installing with pip", flush=True)
    return succeeds(*pip, "install", "--quiet", *requirements)


def included(extra: str, extras: dict[str, list[str]]) -> set[str]:
    """Return the name of an extra and of the extras that it installs."""
    lists = re.findall(r"(?m)^rpcfw\[(.+)\]$", "\n".join(extras.get(extra, ())))
    return {extra, "base"}.union(*(included(name, extras) for each in lists for name in each.split(",")))


def main(extra: str, name: str = ".venv") -> None:
    """Bring the environment up to date."""
    folder = ROOT / name
    python, stamp = folder / "bin/python", folder / f".installed-{extra}"
    if not (python.exists() and python.with_name("pip").exists()):
        create(folder)
    project = (ROOT / "pyproject.toml").read_bytes()
    if not stamp.exists() or stamp.read_bytes() != project:
        extras = tomllib.loads(project.decode())["project"]["optional-dependencies"]
        target = "." if extra == "base" else f".[{extra}]"
        print(f"Installing {target} into {name} ...", flush=True)
        if not install(python, "--editable", target):
            if extra != "bench":
                sys.exit(f"Could not install {target}")
            # Some of the other frameworks do not build everywhere. The benchmark runs without them.
            for package in extras[extra]:
                # rpcfw itself comes from this checkout, never from an index.
                source = package.replace("rpcfw[", "--editable=.[")
                if not install(python, source):
                    print(f"Continuing without {package}", flush=True)
        for each in included(extra, extras):
            (folder / f".installed-{each}").write_bytes(project)
    if not succeeds(python, ".ci/build_core.py"):
        sys.exit(
            "Could not compile the core. Install a C23 compiler such as GCC 16, or set RPCFW_CORE=plain."
        )
    # With PYTHONDONTWRITEBYTECODE set, every process that a test starts would compile these again.
    succeeds(python, "-m", "compileall", "-q", "rpcfw", "codegen", "examples")


if __name__ == "__main__":
    main(*sys.argv[1:])
