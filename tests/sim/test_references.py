"""Remote references under random faults: nested callbacks, call cycles, packet loss, partitions and crashes."""

import asyncio
import contextlib
import gc
import random
from collections.abc import AsyncIterator

import pytest

import rpcfw
from rpcfw import Ref
from rpcfw.testing import Conditions, Latency, random_schedule, simulate

NAMES = ("a", "b", "c")
SPAN_S = 8.0
LEASE_S = 3.0


@rpcfw.service
class Ball:
    def __init__(self, player):
        self._player, self.cleanups, self.is_used = player, 0, False
        player.balls.append(self)

    async def bounce(self, other: Ref["Ball"], depth: int) -> Ref["Ball"]:
        """Call the other ball back, which calls a new one back, and so on."""
        self.is_used = True
        assert not self.cleanups
        await asyncio.sleep(self._player.rng.random() / 20)
        if depth:
            await other.bounce(Ball(self._player), depth - 1)
        else:
            assert await other.reflect(self) is self
        return Ball(self._player)

    async def reflect(self, other: Ref["Ball"]) -> Ref["Ball"]:
        return other

    async def split(self) -> AsyncIterator[Ref["Ball"]]:
        self.is_used = True
        for _ in range(3):
            yield Ball(self._player)

    @rpcfw.on_release
    async def clean_up(self):
        self.cleanups += 1


@rpcfw.service
class Player:
    """One run of a host. It serves the previous host in a ring, and calls the next one."""

    def __init__(self, rng):
        self.rng, self.balls, self.kept = rng, [], []
        self.is_done = False

    async def relay(self, ball: Ref[Ball], hops: int) -> Ref[Ball]:
        """Pass a ball around the ring, and call it from the last host."""
        if hops:
            return await self._next.relay(ball, hops - 1)
        self.kept = [*self.kept[-2:], ball]
        await ball.bounce(Ball(self), 2)
        return Ball(self)

    @rpcfw.local
    async def run(self, next_name, is_over):
        limits, options = (
            rpcfw.Limits(reference_lease_s=LEASE_S),
            rpcfw.ConnectionOptions(reference_lease_s=LEASE_S),
        )
        async with rpcfw.connect(f"tcp://{next_name}:7000", options=options, timeout_s=2.0) as self.client:
            self._next = self.client.stub(Player)
            async with rpcfw.serve(self, listen="tcp://0.0.0.0:7000", limits=limits) as self.server:
                while not is_over():
                    with contextlib.suppress(rpcfw.RpcError, TimeoutError):
                        await self._play()
                    await asyncio.sleep(self.rng.random() * 2)
                self.is_done = True
                await self.server.wait_closed()

    async def _play(self):
        relay = self._next.relay(Ball(self), self.rng.randrange(4))
        ball = await asyncio.wait_for(relay, self.rng.choice([0.1, 5.0, 5.0]))
        async with contextlib.aclosing(ball.split()) as parts:
            await (await anext(parts)).bounce(Ball(self), 1)
        if self.kept:
            await self.kept.pop(0).bounce(Ball(self), 0)


async def play(simulation, seed):
    rng, current, everyone = random.Random(seed), {}, []

    async def main(host):
        current[host.name] = player = Player(random.Random(rng.random()))
        everyone.append(player)
        await player.run(NAMES[NAMES.index(host.name) - 1], lambda: simulation.elapsed_s > SPAN_S + 2.0)

    simulation.fails_on = AssertionError
    for name in NAMES:
        simulation.host(name, main)
    await asyncio.sleep(1.0)
    kinds = ["crash", "partition", "one_way", "pause", "lossy"]
    await simulation.inject(random_schedule(rng, NAMES, SPAN_S, kinds=kinds, mean_gap_s=2.0))
    await asyncio.sleep(1.0)
    while not all(player.is_done for player in current.values()):
        assert simulation.elapsed_s < 60.0, "a call never ended"
        await asyncio.sleep(1.0)
    await asyncio.sleep(LEASE_S)  # for the calls whose callers have timed out
    for player in current.values():
        player.kept.clear()
    gc.collect()  # the traceback of an error can keep a proxy in a cycle, as in `asyncio.wait_for`
    await asyncio.sleep(2 * LEASE_S)

    assert any(ball.is_used for player in everyone for ball in player.balls)
    assert all(ball.cleanups <= 1 for player in everyone for ball in player.balls)
    for player in current.values():  # the others have crashed, so their hooks cannot run
        assert all(ball.cleanups == 1 for ball in player.balls if ball.is_used)
        for references in filter(None, (player.server._references, player.client._callbacks.references)):
            assert (references.exported, references.held, references.objects._objects) == (0, 0, {})


def check(seed):
    conditions = Conditions(latency_s=Latency(0.005, sigma=0.5), loss=0.02)
    simulate(lambda simulation: play(simulation, seed), seed=seed, conditions=conditions)


@pytest.mark.long_cases
@pytest.mark.parametrize("number", range(4))
def test_every_reference_is_released_exactly_once(number):
    check(number)


@pytest.mark.long
@pytest.mark.time_limit(900)
@pytest.mark.usefixtures("small_heap")
@pytest.mark.parametrize("first", range(0, 1000, 100))
def test_every_reference_is_released_exactly_once_with_1000_seeds(first):
    for seed in range(first, first + 100):
        check(seed)
