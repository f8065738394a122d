"""Passes the supervisor's import path to its workers, if they would not find the same rpcfw without it.

shiv and pex start a bare interpreter, and only add the archive's packages to `sys.path` in that process. Other workers
must compute their own path, because a rolling restart may load a new release.
"""

import os
import site
import subprocess
import sys

import rpcfw

_ORIGINAL = "RPCFW_WORKER_PYTHONPATH"
_TIMEOUT_S = 10.0
_NOT_FOUND = 3
_FIND_PACKAGE = f"""
import importlib.util, os, sys
spec = importlib.util.find_spec("rpcfw")
is_same = spec and spec.origin and os.path.realpath(spec.origin) == os.path.realpath(sys.argv[1])
sys.exit(0 if is_same else {_NOT_FOUND})
"""


def import_path_variables() -> dict[str, str]:
    """Return the environment variables that a worker needs to import rpcfw. Usually, there are none."""
    root = os.path.dirname(os.path.dirname(rpcfw.__file__))
    if root in site.getsitepackages() or _new_interpreter_finds_rpcfw():
        return {}
    # Pass the standard library too, so that it stays ahead of the archive's packages. Leave out the working directory,
    # as `python -P` does, unless it contains rpcfw.
    folders = [os.path.abspath(entry) for entry in sys.path]
    if os.getcwd() != root:
        folders = [folder for folder in folders if folder != os.getcwd()]
    return {"PYTHONPATH": os.pathsep.join(folders), _ORIGINAL: os.environ.get("PYTHONPATH", "")}


def restore_python_path() -> None:
    """Restore the user's PYTHONPATH in a worker, because the application may start another version of Python."""
    original = os.environ.pop(_ORIGINAL, None)
    if original:
        os.environ["PYTHONPATH"] = original
    elif original is not None:
        os.environ.pop("PYTHONPATH", None)


def _new_interpreter_finds_rpcfw() -> bool:
    """Return whether a new interpreter finds this copy of rpcfw. If the check fails, assume that it does."""
    command = [sys.executable, "-P", "-c", _FIND_PACKAGE, rpcfw.__file__]
    nowhere = subprocess.DEVNULL
    try:
        code = subprocess.call(command, stdin=nowhere, stdout=nowhere, stderr=nowhere, timeout=_TIMEOUT_S)
    except OSError, subprocess.TimeoutExpired:
        return True
    return code != _NOT_FOUND
