"""A leader that could answer reads alone when another one was elected unseen: its lease must have ended by then."""

import pytest

from rpcfw.raft.core import Options
from tests.sim.raft.cluster import Cluster


def read_from_a_replaced_leader(seed, clock_ratio):
    cluster = Cluster(seed, ["n1", "n2", "n3"], Options(lease_drift=1.1))
    assert cluster.run(1.0, cluster.leaders)
    (old,) = cluster.leaders()
    old.rate = 1 / clock_ratio
    cluster.run(cluster.now + 0.5)
    others = [name for name in cluster.members if name != old.name]
    cluster.blocked = {pair for other in others for pair in ((old.name, other), (other, old.name))}
    assert cluster.run(cluster.now + 1, lambda: any(leader is not old for leader in cluster.leaders()))
    (new,) = (leader for leader in cluster.leaders() if leader is not old)
    cluster.commands.append(("write", "x", 1))
    written, read = [], []
    new.propose(b"0", written.append)
    assert cluster.run(cluster.now + 1, lambda: written)
    if old in cluster.leaders():
        old.read("x", read.append)
    return read


@pytest.mark.parametrize(("clock_ratio", "is_stale"), [(1.0, False), (1.1, False), (2.0, True)])
def test_a_lease_holds_as_long_as_clocks_keep_to_its_bound(clock_ratio, is_stale):
    reads = [read_from_a_replaced_leader(seed, clock_ratio) for seed in range(20)]
    assert any(reads) == is_stale
