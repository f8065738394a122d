"""One seed for each incident of `make sim-replicated`."""

import pytest

from rpcfw.testing import simulate
from tests.sim.raft.services.scenario import INCIDENTS, scenario


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(len(INCIDENTS)), ids=INCIDENTS)
def test_a_replicated_service_keeps_its_history_and_recovers(seed):
    assert simulate(scenario, seed=seed) > 5


@pytest.mark.slow
def test_a_member_sends_its_stored_snapshot_while_it_waits_to_take_the_next():
    assert simulate(scenario, seed=79) > 5
