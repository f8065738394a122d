"""Random rules meet errors, pauses, restarts and store outages. Run it with `make sim-rules`.

While a permitted instance is reachable, no call may reach an excluded one. With `force`, none ever may. No call ever
reaches a disabled instance.
"""

import asyncio
import contextlib
import itertools
from collections.abc import AsyncIterator

import rpcfw
from rpcfw.breaker import ConsecutiveFailures
from rpcfw.config import TrafficRules
from rpcfw.middleware import Hedge, Retry
from tests.config.rules.fleet import Store

RECONNECT_S = 3.0
"""The time after which a client has noticed that a server is back."""


@rpcfw.service("shop.Stock")
class Instance:
    def __init__(self, name, rng, received):
        self.name, self.address, self.received = name, f"tcp://{name}:7000", received
        self.labels = {"track": rng.choice(["old", "old", "new"]), "zone": rng.choice("ab")}
        self.is_failing, self.delay_s, self.outages = False, 0.0, []

    @rpcfw.idempotent
    async def read(self, number: int) -> None:
        self.received.append((number, self))
        await asyncio.sleep(self.delay_s)
        if self.is_failing:
            raise rpcfw.RpcError(rpcfw.Code.UNAVAILABLE, "broken")

    async def write(self, number: int) -> None:
        await self.read(number)

    async def stream(self, number: int) -> AsyncIterator[int]:
        await self.read(number)
        yield number

    async def _main(self, *_):
        async with rpcfw.serve(self, listen=self.address):
            await asyncio.Event().wait()


def random_rules(rng, instances):
    def some(value):
        return {each.address: value for each in instances if rng.random() < 0.25}

    rules = {
        "disabled": some(True),
        "weight": some(0) | some(10),
        "canary": {"percent": rng.choice([0, 0, 30]), "labels": {"track": "new"}},
        "route": {"writes": {"methods": ["write"], "labels": {"zone": "a"}}},
        "balancer": rng.choice(["round_robin", "least_in_flight"]),
    }
    return {kind: value for kind, value in rules.items() if rng.random() < 0.7} | (
        {"force": True} if rng.random() < 0.2 else {}
    )


def excluded_by(rules, method, instances):
    drained = {
        each
        for each in instances
        if each.address in rules.get("disabled", ()) or rules.get("weight", {}).get(each.address) == 0
    }
    canaries = {each for each in instances if each.labels["track"] == "new"}
    routed = {
        each for each in instances if each.labels["zone"] == "a" and method == "write" and "route" in rules
    }
    if rules.get("canary", {}).get("percent") != 0:
        return drained
    return drained | (canaries - routed if routed <= canaries else canaries)  # a route can preview a canary


async def disturb(simulation, instance):
    rng = simulation.rng
    await asyncio.sleep(rng.uniform(0, 2))
    fault, seconds = rng.choice(["none", "errors", "errors", "slow", "pause", "restart"]), rng.uniform(0.5, 4)
    instance.is_failing, instance.delay_s = fault == "errors", 0.7 * (fault == "slow")
    if fault == "pause":
        simulation.pause(instance.name)
    elif fault == "restart":
        instance.outages.append((simulation.elapsed_s, simulation.elapsed_s + seconds + RECONNECT_S))
        await simulation.crash(instance.name)
    await asyncio.sleep(seconds)
    if fault == "restart":
        await simulation.restart(instance.name)
    simulation.resume(instance.name)
    instance.is_failing, instance.delay_s = False, 0.0


async def interrupt(rng, store):
    await asyncio.sleep(rng.uniform(0, 3))
    for store.is_down in (True, False):
        await store.update(lambda document: document)
        await asyncio.sleep(rng.uniform(0, 2))


async def scenario(simulation):
    rng, received, calls, store, numbers = simulation.rng, [], {}, Store(), itertools.count()
    instances = [Instance(f"s{number}", rng, received) for number in range(rng.randint(2, 5))]
    for each in instances:
        simulation.host(each.name, each._main)
    cluster = rpcfw.ClusterOptions(breaker=rng.choice([None, lambda: ConsecutiveFailures(3)]))
    urls = ["{}?track={track}&zone={zone}".format(each.address, **each.labels) for each in instances]
    middleware = rng.choice([[], [Retry()], [Retry(), Hedge(0.2)]])

    async def call(stub, rules):
        number, method, began = next(numbers), rng.choice(["read", "write", "stream"]), simulation.elapsed_s
        with contextlib.suppress(rpcfw.RpcError):
            result = getattr(stub, method)(number)
            _ = [each async for each in result] if method == "stream" else await result
        calls[number] = rules, method, began, simulation.elapsed_s

    async with rpcfw.connect(
        *urls, rules=TrafficRules(store), cluster=cluster, middleware=middleware, timeout_s=6
    ) as client:
        await client.ready(Instance, len(instances))
        for _ in range(3):
            rules = random_rules(rng, instances)
            await store.update(
                lambda _, rules=rules: {"rpcfw": {"rules": {"services": {"shop.Stock": rules}}}}
            )
            await asyncio.sleep(RECONNECT_S)
            async with asyncio.TaskGroup() as tasks:
                for work in [interrupt(rng, store), *(disturb(simulation, each) for each in instances)]:
                    tasks.create_task(work)
                for _ in range(60):
                    tasks.create_task(call(client.stub(Instance), rules))
                    await asyncio.sleep(0.1)
    for number, instance in received:
        rules, method, began, ended = calls[number]
        assert instance.address not in rules.get("disabled", ()), f"{method} reached {instance.name}; {rules}"
        if instance in (excluded := excluded_by(rules, method, instances)):
            reachable = [
                each.name
                for each in instances
                if each not in excluded and all(end < began or ended < start for start, end in each.outages)
            ]
            assert not any([reachable, rules.get("force")]), (
                f"{method} at {began:.1f} s reached {instance.name}, not {reachable}; {rules}; {urls}"
            )
    return len(received)
