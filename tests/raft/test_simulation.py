from collections import Counter

import pytest

from rpcfw.raft.core import AppendReply, HeartbeatReply, Options, VoteReply
from tests.sim.raft.cluster import Cluster
from tests.sim.raft.scenario import play, replace_every_disk
from tests.sim.raft.shuffle import Shuffle


@pytest.mark.parametrize("seed", range(40))
def test_a_cluster_under_faults_stays_correct_and_recovers(seed):
    assert len(play(seed).history) >= 2  # few where a voter is missing from the start


@pytest.mark.parametrize("seed", range(5))
def test_every_disk_can_be_replaced_in_turn(seed):
    replace_every_disk(seed)


@pytest.mark.slow
def test_any_order_of_events_is_safe():
    for seed in range(20):
        assert Shuffle(seed).play().invariants.leaders


def test_a_quiet_cluster_needs_few_calls():
    """The bounds of MIT's course 6.5840. A reply costs no call of its own."""
    cluster = Cluster(1, ["n1", "n2", "n3"], Options())
    calls = Counter()
    send = cluster.send

    def count(sender, to, message):
        calls["now"] += not isinstance(message, VoteReply | AppendReply | HeartbeatReply)
        send(sender, to, message)

    def spent():
        return calls.pop("now", 0)

    cluster.send = count
    assert cluster.run(1.0, cluster.leaders)
    assert spent() <= 30
    cluster.run(cluster.now + 1)
    assert spent() <= 60
    (leader,) = cluster.leaders()
    for number in range(10):
        cluster.commands.append(("write", "x", number))
        done = []
        leader.propose(b"%d" % number, done.append)
        assert cluster.run(cluster.now + 1, lambda done=done: done)
    assert spent() <= 42
