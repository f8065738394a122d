"""Runs a seed: starts callers, opens gates and interrupts calls in a random order, then checks for leaks."""

import asyncio
import contextlib
import functools
import gc
import logging
import multiprocessing
import multiprocessing.connection
import random
import tempfile
import threading
import traceback
from unittest import mock

import rpcfw
from rpcfw.grpc import Grpc
from rpcfw.http import Http
from rpcfw.middleware import Failback, Forking, Hedge, IdempotencyKeys, Retry
from tests.lifetimes.callers import LONG_S, SHORT_S, Caller
from tests.lifetimes.ledger import Ledger
from tests.lifetimes.plan import plan_of
from tests.lifetimes.services import middleware_of, service_of
from tests.lifetimes.stepping import HANG_S, Network, SteppedLoop
from tests.support.harness import Harness, assert_idle, assert_unused, in_flight, limits
from tests.support.one_tenant import one_tenant_cache

TICK_S = 0.01
"""Long enough to start a partial batch, a hedge or a retry."""


class Scenario:
    def __init__(self, seed, loop):
        self.plan, self.rng, self.loop, self.ledger = (
            plan_of(seed),
            random.Random(f"steps {seed}"),
            loop,
            Ledger(),
        )
        self.harness, self.network = Harness("tcp"), Network(is_slow=self.plan.stalls)
        self.harness.transports = {"tcp": self.network}  # gRPC requires this scheme; no socket is opened
        nodes = 2 if self.plan.policy in ("hedge", "forking") else 1
        self.urls = [f"tcp://127.0.0.{node + 1}:1" for node in range(nodes)]
        self.callers = [Caller(self, index + 1) for index in range(len(self.plan.endings))]
        self.failback = Failback(every_s=TICK_S, rng=random.Random(seed))
        self.stack, self.shutdowns, self.steps = contextlib.AsyncExitStack(), [], []
        self.is_disrupted = self.is_cut_off = False
        self._triggers = {}

    def caller(self, number):
        return self.callers[number - 1]

    def record_start(self, number):
        caller, plan = self.caller(number), self.plan
        caller.starts += 1
        self.ledger.note(f"method {number} starts")
        if plan.method.repeats == "once":
            self.ledger.require(caller.starts == 1, "a call ran twice", number)
        # A request that arrives late has a later deadline on the server.
        if not plan.stalls and plan.policy != "failback" and plan.method.kind != "oneway":
            self.ledger.require(not caller.has_expired, "a call started after its deadline", number)

    async def run(self):
        self.loop.set_exception_handler(self._unhandled)
        try:
            await self._finish(self._start())
            await self._interleave()
            await self._run_until(self._has_ended)
            await self._check_while_connected()
        finally:
            self.is_disrupted = self.is_cut_off = True
            await self._finish(self.stack.aclose())
        self.ledger.require_cleaned("after shutdown")
        left = asyncio.all_tasks() - {asyncio.current_task()}
        self.ledger.require(not left, "tasks left", left)

    def _unhandled(self, loop, context):
        self.ledger.require(
            False, "unhandled exception", f"{context['message']}: {context.get('exception')!r}"
        )

    async def _start(self):
        plan, rng = self.plan, random.Random(self.rng.random())
        folder = self.stack.enter_context(tempfile.TemporaryDirectory())
        self.stack.push_async_callback(self.harness.close)
        self.stack.push_async_callback(self.failback.close)
        for node, url in enumerate(self.urls):
            await self._serve(url, f"{folder}/{node}")
        if plan.protocol == "http":
            return
        policies = {"hedge": [Hedge(TICK_S / 2)], "forking": [Forking(2)], "failback": [self.failback]}
        client = rpcfw.connect(
            *(url.replace("tcp", "grpc") if plan.protocol == "grpc" else url for url in self.urls),
            transports=self.harness.transports,
            middleware=[IdempotencyKeys(rng=rng)] * (plan.cache == "keys") + policies.get(plan.policy, []),
            retry=Retry(first_wait_s=TICK_S, rng=rng) if plan.policy == "retry" else None,
            options=rpcfw.ConnectionOptions(pool_size=plan.connections, busy_poll_turns=0),
        )
        self.harness.clients.append(client)
        self.stub = client.stub(service_of(plan.method))
        for _ in range(rng.choice([0, 3, 3])):
            await self.stub.ping()

    async def _serve(self, url, gate_address):
        plan = self.plan
        if plan.method.runner == "process":
            service = service_of(plan.method)()
            service.plan, service.address = plan, gate_address
            self.stack.callback((await asyncio.start_unix_server(self._pause_process, gate_address)).close)
        else:
            service = service_of(plan.method)(self)

        @contextlib.asynccontextmanager
        async def lifespan():
            service._load(resource := self.ledger.acquire("lifespan", url))
            yield
            resource.clean()

        await self.harness.serve(
            service,
            listen=url,
            lifespan=lifespan,
            middleware=[middleware_of(self)] * (plan.middleware != "none")
            + [one_tenant_cache()] * (plan.cache != "none"),
            protocols=[] if plan.protocol == "native" else [{"http": Http, "grpc": Grpc}[plan.protocol]()],
            limits=limits(threads=plan.threads, processes=1, busy_poll_turns=0),
        )

    async def _pause_process(self, reader, writer):
        with contextlib.closing(writer):
            if not (line := await reader.readline()):
                return  # the server has killed the process
            step, *numbers = line.decode().split()
            number, weight, *cells = map(int, numbers)
            self.ledger.require(weight == 1, "a process lacks the lifespan's state", number)
            self.ledger.require_own(cells, number, "an argument")
            if step == "start":
                self.record_start(number)
                return
            open_gate = self.loop.add_paused_worker(f"method {number}", writer.close)
            await reader.read()
            open_gate()

    async def _interleave(self):
        """Take random steps until all callers have started and all interruptions have happened."""
        rng, gates = self.rng, self.loop.gates
        self.steps += [functools.partial(self._start_caller, caller) for caller in self.callers]
        self.steps += [self._tick] * 3 + [self._stall] * self.plan.stalls
        eagerness = rng.choice([0.1, 0.5, 0.8])
        while self.steps or self._triggers:
            if reached := self._triggers.keys() & {label for label, _ in gates}:
                await self._interrupt(self._triggers.pop(min(reached)))
            elif gates and (not self.steps or rng.random() < eagerness):
                self._open_gates()
            elif self.steps:
                await self.steps.pop(rng.randrange(len(self.steps)))()
            else:
                await self._tick()
                if not gates:
                    await self._interrupt(self._triggers.popitem()[1])
            # Between two idle states, the order of events is only repeatable if no thread or process is involved.
            if rng.random() < 0.6:
                await self.loop.idle()
            else:
                for _ in range(rng.randrange(6)):
                    await asyncio.sleep(0)

    def _open_gates(self):
        gates = self.loop.gates
        gates.sort(key=lambda gate: gate[0])
        for _ in range(self.rng.choice([1, 1, len(gates)])):
            label, open_gate = gates.pop(self.rng.randrange(len(gates)))
            self.ledger.note(f"resume {label}")
            open_gate()

    async def _start_caller(self, caller):
        self.ledger.note(f"caller {caller.number} starts")
        caller.start()
        if caller.interruption == "none":
            return
        late_gates = ["exit code"] * (self.plan.method.dependency != "none")
        late_gates += ["middleware"] * (self.plan.middleware != "none")
        if gate := self.rng.choice([None, *late_gates]):  # a random step would rarely be this late
            self._triggers[f"{gate} {caller.number}"] = caller
        else:
            self.steps.append(functools.partial(self._interrupt, caller))

    async def _tick(self):
        self.ledger.note("time passes")
        await self.loop.advance(TICK_S)

    async def _stall(self):
        async def resume():
            self.ledger.note("the network resumes")
            self.network.resume()

        self.ledger.note("the network stalls")
        self.network.stall()
        self.steps.append(resume)

    async def _interrupt(self, caller):
        self.ledger.note(f"{caller.interruption} of caller {caller.number}")
        server = self.rng.choice(self.harness.servers)
        self.is_disrupted |= caller.interruption not in ("deadline", "cancellation")
        match caller.interruption:
            case "deadline":
                await self.loop.advance(SHORT_S + TICK_S)
                caller.has_expired = True
            case "cancellation":
                caller.cancel()
            case "lost connection":
                self.network.disconnect()
            case "shutdown":
                self.shutdowns.append(asyncio.create_task(server.drain()))
            case "forced shutdown":
                self.is_cut_off = True
                self.shutdowns.append(asyncio.create_task(server.drain(self.rng.choice([0, TICK_S / 2]))))

    async def _run_until(self, holds):
        """Open all gates. Let time pass only if there are none, so that all work ends within its grace period."""
        start = self.loop.now
        await self.loop.idle()
        while self.loop.gates or not holds():
            if self.loop.gates:
                self._open_gates()
                await self.loop.idle()
            else:
                assert self.loop.now < start + 4 * LONG_S, f"the scenario hangs: {asyncio.all_tasks()}"
                await self.loop.advance(max(TICK_S, min(2, (self.loop.now - start) / 4)))

    async def _finish(self, coroutine):
        task = asyncio.create_task(coroutine)
        await self._run_until(task.done)
        task.result()

    def _tasks(self):
        return [*self.shutdowns, *(task for caller in self.callers for task in caller.tasks)]

    def _has_ended(self):
        is_busy = any(server.running for server in self.harness.servers) or any(
            map(in_flight, self.harness.clients)
        )
        return not is_busy and not self.failback.queued and all(task.done() for task in self._tasks())

    async def _check_while_connected(self):
        for caller in self.callers:
            for task in caller.tasks:
                if caller.interruption != "cancellation" or not task.cancelled():
                    task.result()
            caller.tasks = task = None  # a cancelled task keeps the frames of its call
            is_confirmed = "OK" in caller.codes and self.plan.method.kind in ("unary", "stream")
            if is_confirmed and self.plan.after_reply and not self.is_cut_off:
                self.ledger.require(caller.follow_ups, "background work lost", caller.number)
        for resource in self.ledger.resources:
            if resource.kind == "callback" and self.plan.cache != "duplicates":
                resource.is_optional = not self.caller(resource.owner).starts
        if self.plan.method.value == "reference":
            await self._finish(asyncio.sleep(6))  # the cleanup of an argument waits 5 s for a retry
        self.ledger.require_cleaned("after its call", ["dependency", "returned object", "callback"])
        for server in self.harness.servers:
            assert_idle(server)
            self.ledger.require(not server.references, "references left", server.references)
        if self.plan.protocol == "native":  # `Harness.close` checks a gRPC client
            assert_unused(*self.harness.clients)


class _Log(logging.Handler):
    def __init__(self, ledger):
        super().__init__()
        self._ledger = ledger

    def emit(self, record):
        error = repr(record.exc_info[1]) if record.exc_info else ""
        self._ledger.note(f"log: {record.getMessage()} {error}")


def run_seed(seed):
    """Run a seed without the cycle collector, and return its ledger."""
    threads, processes = set(threading.enumerate()), set(multiprocessing.active_children())
    loop = SteppedLoop(seed)
    scenario = Scenario(seed, loop)
    ledger = scenario.ledger
    # A handler that keeps records, such as pytest's, would keep the proxies in their tracebacks alive.
    logs = mock.patch.multiple(logging.getLogger("rpcfw"), handlers=[_Log(ledger)], propagate=False)
    gc.disable()
    try:
        with contextlib.closing(loop), loop.counting_jobs(), logs:
            loop.run_until_complete(scenario.run())
    except (Exception, asyncio.CancelledError) as error:
        ledger.require(False, f"the scenario raised {type(error).__name__}", traceback.format_exc())
    finally:
        gc.enable()
    for thread in set(threading.enumerate()) - threads:
        thread.join(HANG_S)
        ledger.require(not thread.is_alive(), "threads left", thread.name)
    for process in set(multiprocessing.active_children()) - processes:
        ledger.require(multiprocessing.connection.wait([process.sentinel], HANG_S), "processes left", process)
    return ledger
