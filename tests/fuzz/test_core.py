"""The driver for the compiled core reaches what it is for, and finds what is never freed."""

from __future__ import annotations

import pytest

from tests.fuzz.core import CoreFuzzer, Options, fuzz
from tests.fuzz.services import Orders
from tests.seed import SEED


def run(frames: int, seed: int = SEED, *, leaks: bool = False) -> CoreFuzzer:
    print(f"seed {seed}: python tests/fuzz/core.py --frames {frames} --seed {seed}{' --leaks' * leaks}")
    return fuzz(Options(frames=frames, seed=seed, leaks=leaks))


@pytest.mark.slow
@pytest.mark.parametrize("seed", [SEED, 3643236010], ids=["any", "that draws servers only"])
def test_most_frames_reach_a_handler_or_a_caller(seed: int) -> None:
    fuzzer = run(50_000, seed)
    assert not fuzzer.findings.kinds
    assert fuzzer.handled > 10_000
    assert fuzzer.answered > 2_000
    assert fuzzer.handled + fuzzer.answered > 40_000
    assert fuzzer.failed > 100


@pytest.mark.slow
def test_a_planted_leak_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    assert not run(50_000, leaks=True).leaks()
    kept = []

    async def number(self: Orders, number: int) -> int:
        kept.append([number])
        return number

    monkeypatch.setattr(Orders, "number", number)
    assert "references to list" in run(50_000, leaks=True).leaks()
