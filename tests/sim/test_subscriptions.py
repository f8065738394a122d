"""Resumable subscriptions under kills, partitions and drains: every subscriber receives exactly the log."""

import asyncio
import dataclasses
import functools
import itertools
import logging
from collections import Counter
from collections.abc import AsyncIterator

import pytest

import rpcfw
from rpcfw import naming
from rpcfw.grpc import Grpc
from rpcfw.testing import Conditions, Latency, random_schedule, simulate

SERVERS = ("s1", "s2", "s3")
REGISTRY = "rpcfw://registry:7400"
GRPC_URLS = tuple(f"grpc://{name}:7000" for name in SERVERS)
SPAN_S = 30.0
RECOVERY_S = 120.0


@dataclasses.dataclass
class Event:
    id: int
    text: str


class Log:
    """The events that all servers share, as they would share a database. The IDs are not consecutive."""

    def __init__(self):
        self.events = []
        self.starts = {}  # the first cursor of each subscriber that began "from now"
        self.attempts = Counter()
        self.is_complete = False

    def after(self, cursor):
        return [event for event in self.events if event.id > cursor]

    async def write(self, simulation):
        rng, number = simulation.rng, 0
        while simulation.elapsed_s < SPAN_S:
            await asyncio.sleep(rng.expovariate(2))
            for _ in range(rng.choice([1, 1, 1, 20])):
                number += rng.randint(1, 3)
                # A large event is sent in parts, so a fault can interrupt it.
                self.events.append(Event(number, "x" * rng.choices([10, 100_000], [50, 1])[0]))
        self.is_complete = True


@rpcfw.service("sim.Feed")
class Feed:
    def __init__(self, log):
        self._log = log

    @rpcfw.resumable(after="id")
    async def follow(self, subscriber: str, after: int | None = None) -> AsyncIterator[Event]:
        log = self._log
        log.attempts[subscriber] += 1
        if after is None:
            after = rpcfw.start_after(log.events[-1].id if log.events else 0)
            log.starts.setdefault(subscriber, after)
        while (events := log.after(after)) or not log.is_complete:
            for event in events:
                yield event
                after = event.id
            await asyncio.sleep(0.2)


async def run_registry(host):
    async with naming.serve("tcp://0.0.0.0:7400") as server:
        await server.wait_closed()


async def run_server(log, running, host):
    """Serve the feed, and start a new server whenever the last one has been drained."""
    while True:
        server = rpcfw.serve(Feed(log), listen="tcp://0.0.0.0:7000", protocols=[Grpc()])
        async with server, rpcfw.register(server, REGISTRY, advertise=f"tcp://{host.name}:7000"):
            deploy = running[host.name] = asyncio.Event()
            while not deploy.is_set():  # tasks of a crashed host must not be woken
                await asyncio.sleep(0.05)
            await server.drain()
        await asyncio.sleep(0.5)


async def deploy_at_random(simulation, running):
    while simulation.elapsed_s < SPAN_S:
        await asyncio.sleep(simulation.rng.expovariate(1 / 3))
        running[simulation.rng.choice(SERVERS)].set()


async def subscribe(name, urls, after, pause_s):
    received = []
    async with rpcfw.connect(*urls) as client:
        events = client.stub(Feed).follow(name, after)
        async for event in events:
            received.append(event)
            await asyncio.sleep(pause_s)
    return received


async def scenario(simulation):
    log, running = Log(), {}
    simulation.host("registry", run_registry)
    for name in SERVERS:
        simulation.host(name, functools.partial(run_server, log, running))
    writing = asyncio.create_task(log.write(simulation))
    await asyncio.sleep(2)
    kinds = itertools.product([(REGISTRY,), GRPC_URLS], [0, None], [0, 0.15])
    subscribers = {
        f"c{number}": simulation.host(f"c{number}").call(functools.partial(subscribe, f"c{number}", *kind))
        for number, kind in enumerate(kinds)
    }
    await asyncio.sleep(1)  # a subscription only resumes once it has reached a server
    rng = simulation.rng
    kills = random_schedule(rng, [*SERVERS, "registry"], SPAN_S, kinds=["crash"], mean_gap_s=4)
    hosts = [*SERVERS, "registry", *subscribers]
    partitions = random_schedule(rng, hosts, SPAN_S, kinds=["partition", "one_way"], mean_gap_s=6)
    async with asyncio.timeout(SPAN_S + RECOVERY_S):
        faults = (
            simulation.inject(kills),
            simulation.inject(partitions),
            deploy_at_random(simulation, running),
        )
        await asyncio.gather(writing, *faults)
        for name, subscribing in subscribers.items():
            assert await subscribing == log.after(log.starts.get(name, 0)), name
    return log.attempts.total() - len(subscribers)


def check(seed):
    """Run one seed, and return how often its subscribers have resumed."""
    return simulate(scenario, seed=seed, conditions=Conditions(latency_s=Latency(0.005, sigma=0.5)))


@pytest.mark.slow_cases
@pytest.mark.parametrize("number", range(3))
def test_every_subscriber_receives_exactly_the_log(number, caplog):
    assert check(number) >= 8
    assert [record for record in caplog.records if record.levelno >= logging.ERROR] == []


@pytest.mark.long
@pytest.mark.time_limit(900)
@pytest.mark.usefixtures("small_heap")
@pytest.mark.parametrize("first", range(0, 200, 50))
def test_every_subscriber_receives_exactly_the_log_with_200_seeds(first):
    for seed in range(first, first + 50):
        check(seed)
