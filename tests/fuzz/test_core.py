"""The fuzzer for the compiled core reaches handlers and callers, and detects leaks."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from tests.fuzz.core import CoreFuzzer, Options, fuzz
from tests.seed import SEED


def run(frames: int, seed: int) -> CoreFuzzer:
    print(f"seed {seed}: python tests/fuzz/core.py --frames {frames} --seed {seed}")
    return fuzz(Options(frames=frames, seed=seed, leaks=False))


@pytest.mark.slow
@pytest.mark.parametrize("seed", [SEED, 3643236010], ids=["any", "that draws servers only"])
def test_most_frames_reach_a_handler_or_a_caller(seed: int) -> None:
    fuzzer = run(50_000, seed)
    assert not fuzzer.findings.kinds
    assert fuzzer.handled > 10_000
    assert fuzzer.answered > 2_000
    assert fuzzer.handled + fuzzer.answered > 40_000
    assert fuzzer.failed > 100


PLANTED = """
from tests.fuzz.services import Orders
kept = []
async def number(self, number: int) -> int:
    kept.append([number])
    return number
Orders.number = number
"""


@pytest.mark.long
@pytest.mark.parametrize("leaks", [False, True])
def test_a_planted_leak_is_found(leaks: bool) -> None:
    """Use a subprocess, so that objects left by other tests are not counted."""
    program = f"{PLANTED * leaks}\nfrom tests.fuzz.core import main\nraise SystemExit(main())"
    command = [sys.executable, "-c", program, "--frames", "50000", "--seed", str(SEED), "--leaks"]
    ran = subprocess.run(command, cwd=Path(__file__).parents[2], capture_output=True, text=True, check=False)
    assert ran.returncode == leaks, ran.stdout + ran.stderr
    assert ("more references to list" in ran.stdout) is leaks
