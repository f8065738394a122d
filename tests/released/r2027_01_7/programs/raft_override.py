"""A unit test sets the time and the random seed of replicated commands."""

import datetime

import rpcfw.raft

NOON = datetime.datetime(2030, 1, 1, 12, tzinfo=datetime.UTC)


def draw(seed: int) -> float:
    with rpcfw.raft.override(now=NOON, seed=seed):
        assert rpcfw.raft.now() == NOON
        return rpcfw.raft.random().random()


if __name__ == "__main__":
    assert draw(1) == draw(1) != draw(2)
