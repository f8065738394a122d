"""One seed for each incident of `make sim-replicated`."""

import pytest

from rpcfw.testing import simulate
from tests.sim.raft.services.scenario import INCIDENTS, scenario


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(len(INCIDENTS)), ids=INCIDENTS)
def test_a_replicated_service_keeps_its_history_and_recovers(seed):
    assert simulate(scenario, seed=seed) > 5
