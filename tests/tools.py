"""Finds the programs, npm packages and test suites that `make servers` and `make peers` install."""

import os
import shutil
from pathlib import Path

import pytest

TOOLS = Path(__file__).parents[1] / ".venv-tools"
NODE_MODULES = TOOLS / "npm/node_modules"
GRPC_SOURCE = TOOLS / "grpc"
PEERS = TOOLS / "peers"


def program(name):
    """Return the path of a program, or fail the test if it is not installed."""
    folders = [
        NODE_MODULES / ".bin",
        TOOLS / "conda/bin",
        os.environ["PATH"],
        "/usr/sbin",
        TOOLS / "pypi/bin",
    ]
    found = shutil.which(name, path=os.pathsep.join(map(str, folders)))
    return found or pytest.fail(f"{name} is not installed; run `make servers`")
