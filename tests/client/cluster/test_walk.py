"""Invariants of the node pool and the retry budget hold during random walks.

Peers are fakes that join, leave and fail at random, so 50,000 steps take only seconds.
"""

from __future__ import annotations

import asyncio
import contextvars
import random
import types
from collections.abc import Awaitable, Mapping
from typing import Any, cast

import pytest

import rpcfw
from rpcfw import Code, Endpoint, Origin, RpcError
from rpcfw._client.cluster.events import ClusterEvent
from rpcfw._client.cluster.fast_path import FastPath, call_at_node
from rpcfw._client.cluster.node import Node
from rpcfw._client.cluster.options import ClusterOptions
from rpcfw._client.cluster.peer import Peer
from rpcfw._client.cluster.pool import Pool
from rpcfw._core.call import Call, Recover
from rpcfw.balancer import Balancer, PowerOfTwo
from rpcfw.breaker import ConsecutiveFailures, Recovery
from rpcfw.detector import OutlierRules
from rpcfw.limiter import RetryBudget
from rpcfw.registry import Registration
from tests.client.cluster.fleet import Desk
from tests.support.virtual_time import virtual_time

STEPS = 50_000
WHO = rpcfw.spec_of(Desk).methods["who"]
ADDRESSES = [f"mem://{name}" for name in "abcdef"]


class FakePeer:
    """A peer that the test controls. It also acts as its own channel."""

    one_way = was_silent = stalled = is_connecting = is_newcomer = False
    attempted = True
    reason = ""
    instance = ""
    sole = None  # its calls take the way through `handler`
    unhealthy: frozenset[str] = frozenset()
    reported: Mapping[str, float] = {}
    watch = types.SimpleNamespace(paused_s=lambda since: 0.0)

    def __init__(self, address: str) -> None:
        self.address = address
        self.endpoint = Endpoint.parse(address)
        self.channel = self
        self.up = False
        self.uses = 0
        self.losses = 0
        self.context = contextvars.Context()
        self.open: list[asyncio.Future[str]] = []

    def next_if_filled(self) -> None:
        """It has no connections."""

    async def handler(self, call: Call) -> str:
        """A call that lasts until the walk ends it."""
        assert self.up, f"a call was given to {self.address}, which is known to be gone"
        ending: asyncio.Future[str] = asyncio.get_running_loop().create_future()
        self.open.append(ending)
        try:
            return await ending
        finally:
            self.open.remove(ending)

    def start(self, retries: object) -> bool:
        """The walk decides when it is connected."""
        return False

    def warmth(self, now: float) -> float:
        """All of it."""
        return 1.0


class FakeFleet:
    """The parts of a client that a pool uses."""

    client_id = "walk"
    pool_size = 1
    wait_for_ready = distrusts_empty_list = is_debugging = False
    pool: Pool

    def __init__(self, rng: random.Random) -> None:
        recovery = Recovery(open_s=2.0)
        self.options = ClusterOptions(
            wait_s=0.5,
            stale_node_grace_s=1.0,
            breaker=lambda: ConsecutiveFailures(failures=4, recovery=recovery, rng=rng),
            outlier=OutlierRules(consecutive=3, interval_s=1.0, ejection_s=2.0, max_ejection_s=10.0),
            on_event=lambda event: None,
        )
        self.balancer: Balancer = PowerOfTwo(rng=rng)
        self.fast_paths: dict[str, FastPath] = {}
        self.peers: dict[str, FakePeer] = {}
        self.left: list[FakePeer] = []

    def acquire(self, endpoint: Endpoint) -> Peer:
        """One use more."""
        peer = self.peers.setdefault(endpoint.address, FakePeer(endpoint.address))
        peer.uses += 1
        return cast(Peer, peer)

    def release(self, peer: Peer) -> None:
        """One use less."""
        peer.uses -= 1
        assert peer.uses == 0
        self.left.append(self.peers.pop(peer.address))

    def emit(self, event: ClusterEvent) -> None:
        """Discard the event."""

    def problem(self) -> str:
        """None."""
        return ""

    def send_to_node(self, node, call):
        return node.handler(call)

    def call_with_routing(self, call: Call, recover: Recover | None) -> Awaitable[Any]:
        """At the pool of the walk."""
        return self.pool.call_with_routing(call, recover)

    def call_again(self, call: Call, recover: Recover | None, error: RpcError) -> Awaitable[Any]:
        """Retry the call through `call_with_routing`."""
        return self.call_with_routing(call, recover)


class Walk:
    """A pool, and what may happen to it."""

    def __init__(self, rng: random.Random) -> None:
        self.rng = rng
        self.fleet = FakeFleet(rng)
        self.pool = self.fleet.pool = Pool("tests.Desk", self.fleet)
        self.calls: set[asyncio.Task[Any]] = set()
        self.nodes: set[Node] = set()
        self.listed: set[str] = set()
        self.faults: list[BaseException | None] = []

    async def step(self) -> None:
        """One thing happens, and everything is looked at."""
        what = self.rng.choices(
            (self.begin, self.end, self.toggle, self.enlist, self.forget_statistics), (40, 42, 8, 3, 1)
        )[0]
        what()
        await asyncio.sleep(self.rng.uniform(0.0, 0.2) if self.rng.random() < 0.1 else 0)
        self.check()

    def begin(self) -> None:
        """A call."""
        if len(self.calls) < 50:
            made = Call(WHO, (), asyncio.get_running_loop().time() + 100)
            task = asyncio.ensure_future(call_at_node(self.fleet, made))
            self.calls.add(task)
            task.add_done_callback(self._ended)

    def _ended(self, task: asyncio.Task[Any]) -> None:
        self.calls.discard(task)
        if not task.cancelled() and task.exception() is not None:
            error = task.exception()
            if not isinstance(error, RpcError):
                self.faults.append(error)

    def end(self) -> None:
        """A call ends well, badly, or is given up."""
        open_ = [ending for peer in self.everybody() for ending in peer.open if not ending.done()]
        how = self.rng.random()
        if how < 0.15 and self.calls:
            self.rng.choice(sorted(self.calls, key=id)).cancel()
        elif open_ and how < 0.6:
            self.rng.choice(open_).set_result("")
        elif open_:
            code, origin = self.rng.choice(
                ((Code.UNAVAILABLE, Origin.REMOTE), (Code.INVALID_ARGUMENT, Origin.REMOTE))
            )
            self.rng.choice(open_).set_exception(RpcError(code, "so it is", origin=origin, executed=True))

    def toggle(self) -> None:
        """A peer is lost, with its calls, or is there again."""
        if self.fleet.peers:
            peer = self.rng.choice(list(self.fleet.peers.values()))
            peer.up = not peer.up
            if not peer.up:
                peer.losses += 1
                for ending in peer.open:
                    if not ending.done():
                        ending.set_exception(RpcError(Code.UNAVAILABLE, "lost", origin=Origin.CONNECTION))
            self.pool.changed(cast(Peer, peer))

    def enlist(self) -> None:
        """The registry lists others."""
        self.listed = {address for address in ADDRESSES if self.rng.random() < 0.7}
        self.pool.update(
            Registration("tests.Desk", Endpoint.parse(f"{address}?weight={self.rng.randrange(4) * 50}"))
            for address in sorted(self.listed)
        )

    def forget_statistics(self) -> None:
        """Another run of a server is there."""
        if self.fleet.peers:
            peer = cast(Peer, self.rng.choice(list(self.fleet.peers.values())))
            self.pool.forget_statistics(peer)
            self.pool.changed(peer)  # as the cluster does

    def everybody(self) -> list[FakePeer]:
        """Peers in use, and those that have left with calls in progress."""
        self.fleet.left = [peer for peer in self.fleet.left if peer.open]
        return [*self.fleet.peers.values(), *self.fleet.left]

    def check(self) -> None:
        """Check the invariants."""
        pool, now = self.pool, asyncio.get_running_loop().time()
        assert not self.faults, self.faults
        self.nodes = {node for node in self.nodes if node.in_flight} | set(pool.nodes.values())
        assert pool.nodes.keys() == self.fleet.peers.keys()
        assert all(peer.uses == 1 for peer in self.fleet.peers.values())
        assert self.listed <= pool.nodes.keys()
        quick = "tests.Desk" in self.fleet.fast_paths
        if quick:
            assert pool._ready
            assert not any(node.guarded for node in pool._ready)
        if not pool._stale:
            assert quick == (bool(pool._ready) and not any(node.guarded for node in pool._ready))
            for node in pool._ready:
                assert node.peer.up
                assert pool.nodes[node.address] is node
            assert bool(pool._ready) == any(peer.up for peer in self.fleet.peers.values())
        for node in pool.nodes.values():
            if node.unlisted_at is not None and not pool._stale:
                assert node.peer.up
                assert now <= node.unlisted_at + self.fleet.options.stale_node_grace_s + 1e-6
        assert all(node.in_flight >= 0 for node in self.nodes)
        in_progress = sum(len(peer.open) for peer in self.everybody())
        assert sum(node.in_flight for node in self.nodes) == in_progress
        assert in_progress <= len(self.calls)
        assert len(pool._node_changes) <= len(self.calls) - in_progress
        ejected = sum(node.ejected for node in pool.nodes.values())
        assert ejected <= max(1, len(pool.nodes) // 2)
        assert ejected < max(1, len(pool.nodes)) or not ejected


@pytest.mark.parametrize("seed", range(2))
@virtual_time
@pytest.mark.long
async def test_pool_invariants_hold_during_a_random_walk(seed: int) -> None:
    walk = Walk(random.Random(seed))
    for number in range(STEPS // 2):
        try:
            await walk.step()
        except AssertionError as error:
            raise AssertionError(f"seed {seed}, step {number}: {error}") from error
    walk.pool.close()
    for call in list(walk.calls):
        call.cancel()
    if walk.calls:
        await asyncio.wait(walk.calls)
    assert not any(node.in_flight for node in walk.nodes)
    assert not walk.pool._node_changes


@pytest.mark.parametrize("seed", range(2))
def test_budget_withdrawals_never_exceed_deposits(seed: int) -> None:
    rng = random.Random(seed)
    ratio, reserve = 0.1, 20
    budget = RetryBudget(ratio=ratio, reserve=reserve, window_s=5.0)
    now, deposited, given = 0.0, 0, 0
    for number in range(STEPS):
        now += rng.expovariate(rng.choice((0.5, 10.0, 1000.0)))
        what = rng.random()
        if what < 0.5:
            budget.deposit(now)
            deposited += 1
        elif what < 0.9:
            given += budget.withdraw(now)
        elif given and what < 0.93:
            budget.refund()
            given -= 1
        assert given <= reserve + ratio * deposited + 1e-6, f"seed {seed}, step {number}"
        assert -1e-9 <= budget.tokens(now) <= budget.capacity + 1e-9, f"seed {seed}, step {number}"
