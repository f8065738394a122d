"""The seed of the tests that draw random numbers: the same in every run, unless ``RPCFW_TEST_SEED`` names another."""

from __future__ import annotations

import os
import random

SEED = int(os.environ.get("RPCFW_TEST_SEED") or 0)


def seeded_rng() -> random.Random:
    """A generator for the running test. Each test, and each of its parameters, gets other numbers."""
    print(f"replay with RPCFW_TEST_SEED={SEED}")
    return random.Random(f"{SEED} {os.environ['PYTEST_CURRENT_TEST']}")
