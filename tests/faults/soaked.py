"""The processes of `make soak`: a server of the suite's service, and a client that makes every kind of call at once.

    python -m tests.faults.soaked {server,client} --registry URL

An outcome that a call may not have ends the client, and the run with it.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import random
import signal
from collections import Counter
from collections.abc import Awaitable, Callable

import uvloop

import rpcfw
from rpcfw import Client, Code, RpcError
from tests.support.contract import KINDS, SUCCESS, Contract, OutOfStock, Service, Step, call, numbers

CALLERS = 64
LARGE_BYTES = 1 << 20
_EXPECTED = (Code.UNAVAILABLE, Code.DEADLINE_EXCEEDED, Code.PERMISSION_DENIED)


class Soaked(Service):
    """Keeps nothing of its calls."""

    def __init__(self) -> None:
        super().__init__()
        self.thread_gate.set()

    async def _play(self, step: Step) -> None:
        if step is Step.DECLARED:
            raise OutOfStock("pen", 2)
        await super()._play(step)

    async def tell(self, text: str) -> None:
        self.event_log.note("told")


class Caller:
    """Makes one call after the other, each of a kind that is drawn.

    Attributes:
        calls: made so far, by all that share this counter.
    """

    def __init__(self, client: Client, calls: Counter[str]) -> None:
        self.calls = calls
        self._client = client
        self._stub = client.stub(Contract)
        self._rng = random.Random()
        self._weights: dict[Callable[[], Awaitable[None]], int] = {
            self._any: 70,
            self._give_up: 10,
            self._leave_stream: 5,
            self._tell: 5,
            self._in_thread: 5,
            self._large: 2,
            self._connect: 3,
        }

    async def run(self) -> None:
        """Call until cancelled."""
        while True:
            (make_call,) = self._rng.choices(list(self._weights), list(self._weights.values()))
            ended = "reply"
            try:
                await make_call()
            except OutOfStock:
                ended = "declared error"
            except RpcError as error:
                if error.code not in _EXPECTED:
                    raise
                ended = error.code.name
            self.calls[ended] += 1

    async def _any(self) -> None:
        kind, step = self._rng.choice(KINDS), self._rng.choice((*[Step.SUCCEED] * 6, *Step))
        if step is Step.UNDECLARED:  # a server logs each of these
            step = Step.SUCCEED
        timeout_s = self._rng.uniform(0.01, 0.1) if step is Step.WAIT else 10.0
        result = await call(rpcfw.with_options(self._stub, timeout_s=timeout_s), kind, step)
        assert result == SUCCESS[kind], f"a {kind.name} call, told to {step.value}, gave {result}"

    async def _give_up(self) -> None:
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(self._rng.uniform(0.0, 0.01)):
                await call(self._stub, self._rng.choice(KINDS), Step.WAIT)

    async def _leave_stream(self) -> None:
        async for _ in self._stub.flood(1000):
            break

    async def _tell(self) -> None:
        await self._stub.tell("news")

    async def _in_thread(self) -> None:
        assert (await self._stub.in_thread("here")).startswith("here")  # type: ignore[misc]  # a stub's is async

    async def _large(self) -> None:
        size = self._rng.randrange(LARGE_BYTES)
        assert len(await self._stub.blob(bytes(size))) == size

    async def _connect(self) -> None:
        """Open a separate connection and close it during a call."""
        node = self._rng.choice(self._client.nodes)
        async with rpcfw.connect(node.endpoint) as client:
            stub = client.stub(Contract)
            assert await stub.first(2, numbers(1, 2, 3)) == [1, 2]
            cut_off = asyncio.gather(stub.one(Step.WAIT), return_exceptions=True)
            await asyncio.sleep(0)
        (ended,) = await cut_off
        assert isinstance(ended, RpcError)


async def serve(registry: str) -> None:
    """Serve until SIGTERM."""
    async with rpcfw.serve(Soaked(), grace_s=1.0) as server, rpcfw.register(server, registry) as membership:
        stopped = asyncio.Event()
        asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, stopped.set)
        await membership.registered.wait()
        print("ready", flush=True)
        await stopped.wait()


async def make_calls(registry: str) -> None:
    """Call until SIGTERM, then say how the calls ended."""
    calls: Counter[str] = Counter()
    async with rpcfw.connect(registry) as client:
        await client.ready(Contract)
        print("ready", flush=True)
        calling = asyncio.gather(*(Caller(client, calls).run() for _ in range(CALLERS)))
        asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, calling.cancel)
        with contextlib.suppress(asyncio.CancelledError):
            await calling
    ends = ", ".join(f"{count:,} {ended}" for ended, count in calls.most_common())
    print(f"{calls.total():,} calls: {ends}", flush=True)


def main() -> None:
    """Read the command line, and serve or call."""
    parser = argparse.ArgumentParser(prog="python -m tests.faults.soaked")
    parser.add_argument("role", choices=("server", "client"))
    parser.add_argument("--registry", required=True)
    options = parser.parse_args()
    uvloop.run((serve if options.role == "server" else make_calls)(options.registry))


if __name__ == "__main__":
    main()
