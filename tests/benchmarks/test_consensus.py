from __future__ import annotations

import pytest

from benchmarks.consensus.__main__ import PEER, SYNCED, UNSYNCED, Samples, aims
from benchmarks.subject import Sample


def test_targets_are_compared_with_the_medians_of_the_rounds() -> None:
    samples: Samples = {
        (SYNCED.name, 1): [Sample(1000, 1.0, [1500.0])],
        (SYNCED.name, 64): [Sample(count, 1.0) for count in (10, 6000, 90_000)],
        (UNSYNCED.name, 64): [Sample(8000, 1.0)] * 3,
        (PEER.name, 64): [Sample(1000, 2.0)] * 3,
    }
    figures = [figure for _, figure, _, _ in aims(samples, disk_ms=0.5)]
    assert figures == [16.0, None, 0.75, None, None, None, pytest.approx(1.0)]
