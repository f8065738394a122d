"""The first line of each worker, with which the command verifies that it measures the right rpcfw."""

import json

import rpcfw
from rpcfw._core.speedups import FORM


def greet() -> None:
    """Print where rpcfw was imported from, and which core it uses."""
    print(json.dumps({"path": rpcfw.__file__, "core": FORM}), flush=True)
