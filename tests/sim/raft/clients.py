"""Clients that read, write and compare-and-set a few keys, and record the responses."""

from __future__ import annotations

import itertools

from rpcfw.raft.core import NotLeader
from rpcfw.testing import History, Operation
from tests.sim.raft.cluster import Cluster, Member

PATIENCE_S = 0.5
KEYS = ("x", "y")


class Clients:
    """Several clients, each with one operation at a time, on whatever node takes itself for the leader."""

    def __init__(self, cluster: Cluster, count: int, pause_s: float) -> None:
        self.history = History(clock=lambda: cluster.now)
        self._cluster = cluster
        self._pause_s = pause_s
        self._values = itertools.count(1)
        self._latest = dict.fromkeys(KEYS, 0)
        self.is_open = True
        for client in range(count):
            cluster.after(cluster.rng.random() * pause_s, self._next, client)

    def _next(self, client: int) -> None:
        cluster = self._cluster
        if not self.is_open:
            return
        leaders = cluster.leaders()
        if not leaders:
            cluster.after(self._pause_s, self._next, client)
            return
        rng = cluster.rng
        key = rng.choice(KEYS)
        kind = rng.random()
        if kind < 0.5:
            self.do(client, rng.choice(leaders), "read", key)
        elif kind < 0.85:
            self.do(client, rng.choice(leaders), "write", key, next(self._values))
        else:
            self.do(client, rng.choice(leaders), "cas", key, self._latest[key], next(self._values))

    def do(self, client: int, member: Member, op: str, key: str, *args: int) -> Operation:
        """Run one operation on one node. The client abandons it after a timeout."""
        operation = self.history.begin(client, op, key, args)

        def done(result: tuple[object] | bool) -> None:
            if operation.returned is not None:
                return
            if result is False:
                operation.fail()
            else:
                assert isinstance(result, tuple)
                operation.ok(result[0])
                if op != "read":
                    self._latest[key] = args[-1]
            self._cluster.after(self._pause_s * self._cluster.rng.random(), self._next, client)

        def give_up() -> None:
            if operation.returned is None:
                operation.unknown()
                self._next(client)

        self._cluster.after(PATIENCE_S, give_up)
        try:
            if op == "read":
                member.read(key, done)
            else:
                self._cluster.commands.append((op, key, *args))
                member.propose(b"%d" % (len(self._cluster.commands) - 1), done)
        except NotLeader:
            done(False)
        return operation
