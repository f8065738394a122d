"""Raft's core under faults, with many seeds: `make sim-consensus`.

Each seed is a cluster of 3, 5 or 7 nodes. The paper's safety properties are checked after every step. At the end,
the cluster must recover in time and the history must be linearizable. `Shuffle` then runs without a clock, and another
cluster has every disk replaced in turn.

`python -m tests.sim.raft.scenario SEED` prints the events of a seed up to its failure.
"""

from __future__ import annotations

import random
import sys

from examples.consensus.replay.disk import Disk
from rpcfw.raft.core import Options, Stored
from rpcfw.testing import Simulation, check_kv
from tests.sim.raft.clients import KEYS, Clients
from tests.sim.raft.cluster import TICK_S, Cluster, Member
from tests.sim.raft.faults import CLOCK_RATIO, Faults
from tests.sim.raft.lost_disks import is_recovering
from tests.sim.raft.shuffle import Shuffle

FAULTS_S = 10.0
RECOVERED_WITHIN = 20
"""Election timeouts."""


async def scenario(simulation: Simulation) -> None:
    """Run one seed."""
    play(simulation.seed)
    Shuffle(simulation.seed).play()
    replace_every_disk(simulation.seed)


def play(seed: int, story: list[str] | None = None) -> Clients:
    """Run one seed. If a list is passed, append the trace to it."""
    rng = random.Random(f"{seed}/conditions")
    options = Options(
        max_batch_bytes=rng.choice((40, 200, 256 * 1024)),
        max_in_flight=rng.choice((1, 4, 64)),
        snapshot_ticks=30,
        lease_drift=rng.choice((None, CLOCK_RATIO)),
    )
    cluster = Cluster(seed, [f"n{number + 1}" for number in range(rng.choice((3, 3, 5, 7)))], options)
    cluster.story = story
    if rng.random() < 0.8:  # otherwise things go wrong before the cluster has begun
        cluster.run(1.0, lambda: bool(cluster.leaders()))
    clients = Clients(cluster, count=4, pause_s=rng.choice((0.02, 0.1)))
    faults = Faults(cluster, pause_s=rng.choice((0.1, 0.2, 0.5)))
    cluster.run(FAULTS_S)
    clients.is_open = False
    faults.end()
    for key in KEYS:
        read_at_last(cluster, clients, key)
    verdict = check_kv(clients.history)
    assert verdict, str(verdict)
    return clients


def replace_every_disk(seed: int, story: list[str] | None = None) -> None:
    """Replace each disk under load, as soon as the previous node has recovered. The membership never changes."""
    rng = random.Random(f"{seed}/disks")
    names = [f"n{number + 1}" for number in range(rng.choice((3, 3, 5)))]
    options = Options(max_batch_bytes=rng.choice((200, 256 * 1024)), snapshot_ticks=30)
    cluster = Cluster(seed, names, options)
    cluster.story = story
    cluster.loss = cluster.repeats = rng.choice((0.0, 0.05))
    clients = Clients(cluster, count=2, pause_s=0.1)

    def wait_for_disks() -> None:
        end = cluster.now + RECOVERED_WITHIN * options.election_ticks * TICK_S
        disks = [member.disk for member in cluster.members.values()]
        assert cluster.run(end, lambda: not any(map(is_recovering, disks))), describe(cluster)

    wait_for_disks()
    for name in rng.sample(names, len(names)):
        member = cluster.members[name]
        cluster.run(cluster.now + rng.choice((0.0, 0.5)))
        member.crash()
        cluster.note(f"the disk of {name} is replaced")
        member.disk = Disk(rng.choice((Stored(), Stored(), Stored.first(*names))))
        member.start()
        wait_for_disks()
        assert member.node.log.configuration.voters == tuple(names), describe(cluster)
    clients.is_open = False
    cluster.loss = cluster.repeats = 0.0
    for key in KEYS:
        read_at_last(cluster, clients, key)
    verdict = check_kv(clients.history)
    assert verdict, str(verdict)


def read_at_last(cluster: Cluster, clients: Clients, key: str) -> None:
    """Wait until the cluster has recovered, and read a key. A late message may still cost the leader its office."""
    election_s = cluster.options.election_ticks * TICK_S
    end = cluster.now + RECOVERED_WITHIN * election_s
    while cluster.run(end, lambda: has_recovered(cluster)):
        read = clients.do(len(clients.history), cluster.leaders()[0], "read", key)
        cluster.run(cluster.now + election_s)
        if read.status == "ok":
            return
    raise AssertionError(f"no recovery within {RECOVERED_WITHIN} election timeouts: {describe(cluster)}")


def has_recovered(cluster: Cluster) -> bool:
    """Whether there is one leader, and every member of its configuration has applied all it has."""
    leaders = cluster.leaders()
    if len(leaders) != 1:
        return False
    log = leaders[0].node.log
    if log.configuration.is_joint or log.last_term != leaders[0].node.term:
        return False
    return all(cluster.members[name].applied == log.last_index for name in log.configuration.members)


def describe(cluster: Cluster) -> str:
    """Describe the nodes for an error message."""

    def line(member: Member) -> str:
        node = member.node
        return (
            f"{member.name} {node.role.value} term {node.term} leader {node.leader} applied {member.applied} "
            f"commit {node.commit} last {node.log.last_index} {node.log.configuration}"
        )

    return "\n".join(["", *map(line, cluster.members.values())])


def main(seed: int) -> None:
    """Print the trace of a seed."""
    story: list[str] = []
    try:
        play(seed, story)
        replace_every_disk(seed, story)
    finally:
        print("\n".join(story))


if __name__ == "__main__":
    main(int(sys.argv[1]))
