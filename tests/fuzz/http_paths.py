"""Send the same mutated HTTP requests to the compiled path and to the Python path, and compare all that they do.

    python -m tests.fuzz.http_paths [--requests 100000] [--seed N] [--leaks]

`make fuzz-http` runs this under AddressSanitizer.
"""

import argparse
import asyncio
import collections
import concurrent.futures
import contextlib
import dataclasses
import logging
import random
import re
import sys
from unittest import mock

import rpcfw
from rpcfw._core import speedups
from rpcfw._protocols.dispatcher import Dispatcher
from rpcfw.auth import Login, StaticTokens, bearer_token
from rpcfw.http import Http
from rpcfw.telemetry import PrometheusMetrics
from tests.fuzz.core import alive
from tests.fuzz.http_traffic import Mirror, Protected, random_reads
from tests.protocols.native.wire.links import FakeLink
from tests.support.harness import assert_idle, limits

CONNECTIONS = 100
QUIET_TURNS = 8
"""A server has done all that it can once it has written nothing for this many loop iterations."""
DATE = re.compile(rb"\r\ndate: \w{3}, \d\d \w{3} \d{4} [\d:]{8} GMT")


class PythonHttp(Http):
    """A subclass never takes the compiled path."""


class ProxyLink(FakeLink):
    def get_extra_info(self, name, default=None):
        return ("10.0.0.1", 1) if name == "peername" else default


class InlineExecutor(concurrent.futures.ThreadPoolExecutor):
    """Runs each function at once, so that the time of a response does not depend on a thread."""

    def submit(self, function, *arguments):
        future = concurrent.futures.Future()
        future.set_result(function(*arguments))
        return future


def custom_login(call):
    return rpcfw.Principal("bob") if bearer_token(call) == "custom" else None


def configurations(cls):
    """Yield the options of each server, given the class of its HTTP protocol."""
    patient = limits(handshake_timeout_s=9000, stall_s=9000, idle_s=None)
    yield {"protocols": [cls()], "limits": patient}
    small = rpcfw.ConnectionLimits(max_metadata_bytes=4096)
    yield {
        "protocols": [cls(cors_origins=["*"], errors=lambda failure: (failure.status, {"failed": True}))],
        "limits": dataclasses.replace(patient, connection=small),
    }
    public = cls(
        cors_origins=["https://shop.example"],
        cors_credentials=True,
        allowed_hosts=["shop.example"],
        trusted_proxies=["10.0.0.0/8"],
    )
    yield {
        "protocols": [public, rpcfw.grpc.Grpc(), rpcfw.mcp.Mcp()],
        "limits": patient,
        "middleware": [
            Login(
                StaticTokens({"secret": rpcfw.Principal("ada")}),
                custom_login,
                rules={Mirror: rpcfw.auth.public},
            )
        ],
        "observers": [PrometheusMetrics()],
    }


class Subject:
    """A server, with the number of requests that it has received on open connections."""

    def __init__(self, options):
        self.service = Mirror()
        self.server = rpcfw.serve(self.service, Protected(self.service.calls), **options)
        self.requests = 0

    async def play(self, connections, seed):
        """Deliver the reads of all connections in step. Return what each has received after each step."""
        rng, loop = random.Random(seed), asyncio.get_running_loop()
        receivers = [self.server._host.protocols[0].http1(self.server.endpoint) for _ in connections]
        links = [ProxyLink(receiver).open() for receiver in receivers]
        received = [[] for _ in links]
        for step in range(max(map(len, connections)) + 1):
            for link, reads in zip(links, connections, strict=True):
                if step < len(reads) and not link.is_closing() and link._receiver._reader is not None:
                    loop.call_soon(link.deliver, reads[step][0])  # a transport does not read inside a task
                    self.requests += reads[step][1]
            await settle(links)
            for receiver in rng.sample(receivers, 5):
                receiver.check_timeouts(loop.time())
            rng.choice(receivers).shut_down()
            rng.choice(links).abort()
            await settle(links)
            if rng.random() < 0.6:
                self.service.released.set()
                self.service.released.clear()
                await settle(links)
            for link, steps in zip(links, received, strict=True):
                steps.append((DATE.sub(b"\r\ndate", link.take()), link.is_closing()))
        for link in links:
            link.close()
        await settle(links)
        assert_idle(self.server)
        return received

    def take_calls(self):
        """Return the calls that have run since the last time, and the server's counters."""
        calls = self.service.calls.copy()
        self.service.calls.clear()
        return calls, self.server._dispatcher.served, self.server._dispatcher.refused


async def settle(links):
    before = None
    while (writes := sum(len(link.written) for link in links)) != before:
        before = writes
        for _ in range(QUIET_TURNS):
            await asyncio.sleep(0)


async def compare(compiled, python, rng):
    connections, seed = [random_reads(rng) for _ in range(CONNECTIONS)], rng.random()
    outcomes = await compiled.play(connections, seed), await python.play(connections, seed)
    for reads, *steps in zip(connections, *outcomes, strict=True):
        for step, (found, expected) in enumerate(zip(*steps, strict=True)):
            assert found == expected, f"after {reads[: step + 1]}\ncompiled: {found}\nPython:   {expected}"
    assert compiled.take_calls() == python.take_calls()


async def fuzz(requests, rng):
    """Compare the paths, and return the number of requests and the number of calls that the core has run."""
    errors, dispatched, run = [], collections.Counter(), Dispatcher.run

    def counted_run(dispatcher, *arguments):
        dispatched[dispatcher] += 1
        return run(dispatcher, *arguments)

    asyncio.get_running_loop().set_exception_handler(lambda _, context: errors.append(context))
    asyncio.get_running_loop().set_default_executor(InlineExecutor())
    async with contextlib.AsyncExitStack() as stack:
        logging.disable(logging.WARNING)
        stack.callback(logging.disable, logging.NOTSET)
        stack.enter_context(mock.patch.object(Dispatcher, "run", counted_run))
        compiled = [*map(Subject, configurations(Http))]
        python = [*map(Subject, configurations(PythonHttp))]
        for subject in compiled + python:
            await stack.enter_async_context(subject.server)
        while (sent := sum(subject.requests for subject in compiled)) < requests:
            for pair in zip(compiled, python, strict=True):
                await compare(*pair, rng)
            assert not errors
    dispatchers = [subject.server._dispatcher for subject in compiled]
    return sent, sum(each.served - dispatched[each] for each in dispatchers)


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--requests", type=int, default=100_000)
    parser.add_argument("--seed", type=int, default=random.SystemRandom().randrange(1 << 32))
    parser.add_argument(
        "--leaks", action="store_true", help="fail if memory or references grow with the requests"
    )
    options = parser.parse_args()
    print(f"seed {options.seed}, {speedups.FORM} core", flush=True)
    rng, total, in_core, counts = random.Random(options.seed), 0, 0, []
    part = min(options.requests // 3, 50_000)
    while total < options.requests or len(counts) < 2:
        sent, calls = asyncio.run(fuzz(part, rng))
        total, in_core = total + sent, in_core + calls
        print(f"{total:,} requests, {in_core:,} calls in the core, no difference", flush=True)
        counts = [*counts[-1:], alive() if options.leaks else collections.Counter()]
    # Bounded caches fill at first, so only the last part counts.
    leaks = {kind: more for kind, more in (counts[1] - counts[0]).items() if more > 5000 + part // 100}
    for kind, more in leaks.items():
        print(f"LEAK: {more:,} more {kind} after {sent:,} requests")
    return 1 if leaks else 0


if __name__ == "__main__":
    sys.exit(main())
