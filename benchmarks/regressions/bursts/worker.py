"""The process that runs bursts in one installation. It answers a range of seeds with a line of JSON for each."""

import asyncio
import contextlib
import dataclasses
import json
import logging
import random
import sys
from collections.abc import Callable
from typing import Any

import rpcfw
from benchmarks.processes import end_with_parent
from benchmarks.regressions.bursts.outcome import Outcome
from benchmarks.regressions.bursts.pool_loop import PoolLoop
from benchmarks.regressions.bursts.workloads import Method, Workload, new_workload
from benchmarks.regressions.greeting import greet
from rpcfw.middleware import ConcurrencyLimit, only_for
from rpcfw.transport import MemoryTransport

_ORDINARY_CALL_S = 0.002
_RUN_LIMIT_S = 3600.0
"""Calls that are still waiting after this much virtual time count as lost."""


class Run:
    """One run of a workload."""

    def __init__(self, workload: Workload, loop: PoolLoop) -> None:
        self._workload = workload
        self._loop = loop
        self._methods = {method.name: method for method in workload.methods}
        self._sent = dict.fromkeys(self._methods, 0)
        self._end_times: dict[str, list[float]] = {name: [] for name in self._methods}
        self._worst_wait_s = 0.0
        self._ordinary_failures = 0
        self._resent = 0
        self._unsettled = sum(burst.calls for burst in workload.bursts)
        self._all_settled = asyncio.Event()

    async def measure(self) -> Outcome:
        """Send the bursts, and wait until every call has run or failed."""
        service = self._new_service()
        transports = {"mem": MemoryTransport()}
        connection_limits = rpcfw.ConnectionLimits(max_streams=self._workload.max_streams)
        server = rpcfw.serve(
            service(),
            listen="mem://bursts",
            transports=transports,
            middleware=self._middleware(service),
            limits=rpcfw.Limits(threads=self._workload.threads, connection=connection_limits),
        )
        async with server, contextlib.AsyncExitStack() as stack:

            async def connect() -> Any:
                client = rpcfw.connect(server.endpoint, transports=transports, retry=None)
                await stack.enter_async_context(client)
                stub = client.stub(service)
                await stub.ordinary()  # opens the connection
                return stub

            connections = 1 + max(burst.connection for burst in self._workload.bursts)
            stubs = [await connect() for _ in range(connections)]
            ordinary_stub = await connect()
            began = self._loop.time()
            probing = asyncio.create_task(self._probe(ordinary_stub))
            await asyncio.gather(*(self._send(stub, index) for index, stub in enumerate(stubs)))
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self._all_settled.wait(), _RUN_LIMIT_S)
            self._all_settled.set()
            await probing
        return self._outcome(began)

    def _outcome(self, began: float) -> Outcome:
        return Outcome(
            seed=self._workload.seed,
            sent=self._sent,
            ran={name: len(times) for name, times in self._end_times.items()},
            finished_s={name: max(times, default=began) - began for name, times in self._end_times.items()},
            worst_wait_s=self._worst_wait_s,
            ordinary_failures=self._ordinary_failures,
            resent=self._resent,
        )

    def _new_service(self) -> Any:
        def blocking_call(_: Any) -> None:
            self._loop.block(_ORDINARY_CALL_S)

        async def async_call(_: Any) -> None:
            await asyncio.sleep(_ORDINARY_CALL_S)

        members = {name: self._new_handler(method) for name, method in self._methods.items()}
        members["ordinary"] = blocking_call if self._workload.is_ordinary_sync else async_call
        return rpcfw.service("bursts.Work")(type("Work", (), members))

    def _new_handler(self, method: Method) -> Callable[..., Any]:
        end_times = self._end_times[method.name]

        def blocking_call(_: Any, seconds: float) -> None:
            self._loop.block(seconds)
            end_times.append(self._loop.time())

        async def async_call(_: Any, seconds: float) -> None:
            await asyncio.sleep(seconds)
            end_times.append(self._loop.time())

        handler = blocking_call if method.is_sync else async_call
        if method.timeout_s is None:
            return rpcfw.method(oneway=True)(handler)
        return rpcfw.method(oneway=True, timeout_s=method.timeout_s)(handler)

    def _middleware(self, service: type) -> list[rpcfw.Middleware]:
        middleware: list[rpcfw.Middleware] = [self._count_settled]
        if limiter := self._workload.limiter:
            limit = ConcurrencyLimit(limiter.max_running, queue=limiter.queue, max_wait_s=limiter.max_wait_s)
            middleware.append(only_for(service, limit, methods=limiter.methods))
        return middleware

    def _count_settled(self, handler: rpcfw.Handler) -> rpcfw.Handler:
        async def handle(call: rpcfw.Call) -> Any:
            try:
                return await handler(call)
            finally:
                if call.method.oneway:
                    self._unsettled -= 1
                if not self._unsettled:
                    self._all_settled.set()

        return handle

    async def _send(self, stub: Any, connection: int) -> None:
        rng = random.Random(f"{self._workload.seed} {connection}")
        bursts = [burst for burst in self._workload.bursts if burst.connection == connection]
        for burst in bursts:
            await asyncio.sleep(burst.pause_s)
            for number in range(burst.calls):
                name = burst.methods[number % len(burst.methods)]
                method = self._methods[name]
                seconds = method.duration_s * (1 + method.jitter * rng.uniform(-1, 1))
                self._sent[name] += 1
                await self._send_until_accepted(getattr(stub, name), seconds)

    async def _send_until_accepted(self, method: Any, seconds: float) -> None:
        """Make a call. If it finds no room within its timeout, send it again later, as the error advises."""
        while True:
            try:
                await method(seconds)
                return
            except rpcfw.RpcError as error:
                if error.code is not rpcfw.Code.RESOURCE_EXHAUSTED or error.executed is not False:
                    raise
            self._resent += 1
            await asyncio.sleep(1)

    async def _probe(self, stub: Any) -> None:
        await asyncio.sleep(0.25)
        while not self._all_settled.is_set():
            began = self._loop.time()
            try:
                await stub.ordinary()
            except rpcfw.RpcError:
                self._ordinary_failures += 1
            self._worst_wait_s = max(self._worst_wait_s, self._loop.time() - began)
            await asyncio.sleep(1)


def _run(workload: Workload) -> Outcome:
    loop = PoolLoop(workload.seed, workload.threads)
    try:
        return loop.run_until_complete(Run(workload, loop).measure())
    finally:
        loop.finish()


def main() -> None:
    end_with_parent()
    logging.getLogger("rpcfw").setLevel(logging.ERROR)  # every lost call is a warning
    greet()
    for line in sys.stdin:
        request = json.loads(line)
        for seed in range(request["first"], request["stop"]):
            workload = new_workload(seed)
            outcome = dataclasses.asdict(_run(workload))
            print(json.dumps({"workload": repr(workload), "outcome": outcome}), flush=True)


if __name__ == "__main__":
    main()
