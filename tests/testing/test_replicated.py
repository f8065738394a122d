"""The scenario that measures the speed of simulations does its work."""

import pytest

from rpcfw.testing import simulate
from tests.sim import replicated


def test_each_client_of_the_measured_scenario_reads_its_own_writes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(replicated, "ROUNDS", 2)
    reads = simulate(replicated.scenario)
    assert len(reads) == replicated.CLIENTS
    for number, words in enumerate(reads):
        assert {f"c{number}-0", f"c{number}-1"} <= {*words}
