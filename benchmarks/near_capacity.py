"""The share of calls that fail when three equal servers are near their capacity, in virtual time.

A balancer that avoids a server after a rejection can overload the others. Calls arrive at random and do not wait for
each other (open loop). For each seed, all balancers get the same arrivals and work times.

    python -m benchmarks.near_capacity [--balancers PowerOfTwo RoundRobin] [--load 0.9] [--seeds 10] [--json FILE]
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import functools
import gc
import json
import logging
import random
import statistics
from collections.abc import Callable
from pathlib import Path

import rpcfw
import rpcfw.testing
from rpcfw import balancer
from rpcfw.middleware import ConcurrencyLimit, RateLimit
from rpcfw.transport import MemoryTransport

URLS = ["mem://a", "mem://b", "mem://c"]
SLOTS = 8
WORK_S = 0.4
CAPACITY_PER_S = SLOTS / WORK_S  # of one server

LIMITS: dict[str, Callable[[], rpcfw.Middleware]] = {
    "ConcurrencyLimit": lambda: ConcurrencyLimit(SLOTS),
    "RateLimit": lambda: RateLimit(CAPACITY_PER_S, burst=2),
}
BALANCERS: dict[str, Callable[[random.Random], balancer.Balancer]] = {
    "PowerOfTwo": lambda rng: balancer.PowerOfTwo(rng=rng),
    "RoundRobin": lambda rng: balancer.RoundRobin(),
    "SmoothWeighted": lambda rng: balancer.SmoothWeighted(),
    "WeightedRandom": lambda rng: balancer.WeightedRandom(rng=rng),
    "LeastInFlight": lambda rng: balancer.LeastInFlight(rng=rng),
    "LeastLoaded": lambda rng: balancer.LeastLoaded(rng=rng),
    "ShortestResponse": lambda rng: balancer.ShortestResponse(rng=rng),
    "ConsistentHash": lambda rng: balancer.ConsistentHash(balancer.by_argument("key"), rng=rng),
}


@rpcfw.service("benchmarks.Worker")
class Worker:
    """A service whose caller chooses how long each call takes."""

    async def work(self, key: int, work_s: float) -> None:
        await asyncio.sleep(work_s)


async def fails(worker: Worker, key: int, work_s: float) -> bool:
    """Make one call, and return whether it failed despite the default retries."""
    try:
        await worker.work(key, work_s)
    except rpcfw.RpcError:
        return True
    return False


async def failed_share(name: str, limit: str, seed: int, options: argparse.Namespace) -> float:
    """Return the share of failed calls in one run."""
    traffic = random.Random(f"traffic {seed}")
    policy = BALANCERS[name](random.Random(f"balancer {seed}"))
    transports = {"mem": MemoryTransport()}
    async with contextlib.AsyncExitStack() as stack:
        for url in URLS:
            server = rpcfw.serve(Worker(), listen=url, transports=transports, middleware=[LIMITS[limit]()])
            await stack.enter_async_context(server)
        client = await stack.enter_async_context(rpcfw.connect(*URLS, transports=transports, balancer=policy))
        await client.ready(Worker, nodes=len(URLS))
        worker = client.stub(Worker)
        calls = []
        for key in range(options.calls):
            await asyncio.sleep(traffic.expovariate(options.load * len(URLS) * CAPACITY_PER_S))
            calls.append(asyncio.create_task(fails(worker, key, WORK_S * traffic.uniform(0.5, 1.5))))
        return statistics.fmean(await asyncio.gather(*calls))


def measure(name: str, limit: str, options: argparse.Namespace) -> list[float]:
    """Return the share of failed calls for each seed."""
    gc.collect()  # short simulations do not collect garbage
    return [
        rpcfw.testing.run(functools.partial(failed_share, name, limit, seed, options), seed)
        for seed in range(options.seeds)
    ]


def summarize(shares: list[float]) -> str:
    """Format the mean and its standard error."""
    error = statistics.stdev(shares) / len(shares) ** 0.5
    return f"{statistics.fmean(shares):.2%} ± {error:.2%}"


def main() -> None:
    """Print a row for each balancer."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--balancers", nargs="+", choices=BALANCERS, default=[*BALANCERS])
    parser.add_argument("--load", type=float, default=0.9, help="arrivals as a fraction of the capacity")
    parser.add_argument("--calls", type=int, default=800, help="calls in each run")
    parser.add_argument("--seeds", type=int, default=10)
    parser.add_argument("--json", type=Path, metavar="FILE", help="save the result of each seed")
    options = parser.parse_args()
    if options.seeds < 2:
        parser.error(f"--seeds must be at least 2 to estimate the error, got {options.seeds}")
    logging.disable(logging.WARNING)  # rejections are expected

    print(f"Failed calls at {options.load:.0%} of capacity, {options.seeds} seeds of {options.calls} calls")
    print(f"{'mean ± standard error':<22}", *(f"{limit:>18}" for limit in LIMITS))
    results = {}
    for name in options.balancers:
        results[name] = {limit: measure(name, limit, options) for limit in LIMITS}
        print(f"{name:<22}", *(f"{summarize(shares):>18}" for shares in results[name].values()), flush=True)
    if options.json:
        options.json.write_text(json.dumps(results, indent=2) + "\n")


if __name__ == "__main__":
    main()
