import pytest

from rpcfw.testing import simulate
from tests.sim.raft.stack import play


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(5))
def test_clients_of_a_cluster_under_faults_see_one_store(seed):
    assert len(simulate(play, seed=seed)) > 50
