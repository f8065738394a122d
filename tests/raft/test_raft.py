"""Parts of the Raft core that text scenarios cannot cover: serialization, stored logs and invalid arguments."""

import random

import pytest

import rpcfw
from rpcfw.raft.core import (
    AppendEntries,
    AppendReply,
    Configuration,
    Entry,
    HardState,
    Heartbeat,
    HeartbeatReply,
    InstallSnapshot,
    Node,
    Options,
    RequestVote,
    Snapshot,
    Stored,
    TimeoutNow,
    VoteReply,
)
from rpcfw.raft.core.recovery import Recoveries
from rpcfw.testing.memory import in_memory

JOINT = Configuration(("n1", "n2"), ("n1",), ("n3",))
MESSAGES = [
    RequestVote(3, "n1", 7, 2, pre_vote=True),
    VoteReply(3, "n2", granted=True),
    AppendEntries(3, "n1", 7, 2, (Entry(8, 3), Entry(9, 3, b"\0a"), Entry(10, 3, configuration=JOINT)), 7),
    AppendReply(3, "n2", accepted=False, index=5, index_term=1, prev_index=7),
    Heartbeat(3, "n1", 7, 12),
    HeartbeatReply(3, "n2", 12, 7, 8),
    InstallSnapshot(3, "n1", Snapshot(7, 2, JOINT)),
    TimeoutNow(3, "n1"),
]


@pytest.mark.parametrize("message", MESSAGES, ids=lambda message: type(message).__name__)
async def test_a_message_survives_a_round_trip(message):
    class Peer:
        async def take(self, message):
            return message

    Peer.take.__annotations__ = {"message": type(message), "return": type(message)}
    async with in_memory(rpcfw.service("raft.Peer")(Peer)()) as client:
        assert await client.stub(Peer).take(message) == message


def entries(*terms, first=1):
    return tuple(Entry(first + at, term, b"%d" % term) for at, term in enumerate(terms))


def start(stored):
    return Node("n1", stored, random.Random(1))


def test_a_node_starts_from_a_snapshot_and_the_entries_around_it():
    log = start(Stored(HardState(3), Snapshot(3, 1, JOINT), entries(1, 1, 2, first=2))).log
    assert (log.start_index, log.last_index, log.last_term, log.configuration) == (2, 4, 2, JOINT)


def test_entries_of_before_a_leaders_snapshot_are_dropped():
    log = start(Stored(HardState(3), Snapshot(3, 2), entries(1, 1, 1, 1))).log
    assert (log.start_index, log.last_index, log.last_term) == (3, 3, 2)


def test_a_log_with_a_gap_is_rejected():
    with pytest.raises(ValueError, match="entry 5 cannot follow entry 3"):
        start(Stored(HardState(3), Snapshot(3, 2), entries(2, first=5)))


@pytest.mark.parametrize(
    "wrong",
    [{"heartbeat_ticks": 15}, {"heartbeat_ticks": 0}, {"max_in_flight": 0}, {"lease_drift": 0.9}],
    ids=str,
)
def test_options_that_cannot_work_are_rejected(wrong):
    with pytest.raises(ValueError, match=next(iter(wrong))):
        Options(**wrong)


def test_a_stale_reply_from_a_replaced_disk_does_not_block_promotion_to_voter():
    recoveries = Recoveries({}, first_index=1)
    recoveries.begin("n3", 7, ends_at=5, heard_in=4)
    assert not recoveries.hear("n3", 0, to_round=4)  # it may be from before the loss
    assert recoveries.hear("n3", 0, to_round=5)
    assert not recoveries.pending
