"""A service class for each `Method`. Its code pauses at gates, and overwrites each buffer as early as it may."""

import asyncio
import contextlib
import dataclasses
import datetime
import functools
import socket
import threading
from collections.abc import AsyncIterator, Iterator
from typing import Final

import numpy as np
from numpy.typing import NDArray

import rpcfw
from tests.lifetimes.ledger import OVERWRITTEN, Record, Table, cells_of, fill
from tests.lifetimes.plan import Method

ITEMS = 2
TIMES = 3
"""The number of times in a returned `Table`."""
BAD = "not a number"
EDIT = 1_000
"""Editing middleware adds this to the first cell of a result."""


@rpcfw.service
class Handle(rpcfw.Remote):
    def __init__(self, resource, url=""):
        self.resource, self.url = resource, url

    async def node(self) -> str:
        return self.url

    async def owner(self) -> int:
        with self.resource.use():
            await asyncio.get_running_loop().pause(f"{self.resource.kind} {self.resource.owner}")
        return self.resource.owner

    @rpcfw.on_release
    async def close(self) -> None:
        self.resource.clean()


TYPES = {
    "array": NDArray[np.int64],
    "list": list[int],
    "record": Record,
    "table": Table,
    "reference": tuple[list[int], rpcfw.Ref[Handle] | None],
}


def new_cells(plan):
    is_list = plan.method.value in ("list", "table", "reference")
    return [0] * plan.length if is_list else np.zeros(plan.length, np.int64)


def wrap(plan, cells, handle=None):
    wrapped = {"record": Record(cells), "table": Table(cells), "reference": (cells, handle)}
    return wrapped.get(plan.method.value, cells)


class ResizingZone(datetime.tzinfo):
    """UTC. When a thread first encodes a time in this zone, it pauses while the event loop resizes the dict."""

    def __init__(self, loop, times, number):
        self.loop, self.times, self.number, self.thread = loop, times, number, threading.current_thread()

    def utcoffset(self, time):
        if self.times is not None and threading.current_thread() is self.thread:
            times, self.times = self.times, None
            self.loop.call_soon_threadsafe(
                times.clear if self.number % 2 else lambda: times.update(more=time)
            )
            self.loop.pause_thread(f"encoder {self.number}")
        return datetime.timedelta()

    def dst(self, time):
        return None

    def tzname(self, time):
        return "UTC"


def result_of(plan, number, cells, new_handle=lambda: None):
    """Return or raise a caller's outcome, using the buffer `cells`."""
    outcome, _ = plan.endings[number - 1]
    if outcome == "error":
        raise rpcfw.RpcError(rpcfw.Code.NOT_FOUND, "planned")
    if plan.method.kind in ("void", "oneway"):
        return None
    fill(cells, number)
    handle = new_handle() if plan.method.value == "reference" else None
    # Without exit code, JSON writes text in a list field as it is, but it rejects a dict.
    bad = {BAD: 1} if plan.method.value == "table" else BAD
    return wrap(plan, bad if outcome == "bad result" else cells, handle)


@contextlib.contextmanager
def signing_errors(number):
    """Add the caller's number to an error."""
    try:
        yield
    except rpcfw.RpcError as error:
        error.details = {**error.details, f"caller-{number}": "private"}
        raise


class Worker:
    """The code that the services in the server's process share."""

    def __init__(self, scenario):
        self.scenario, self.plan, self.ledger, self.loop = (
            scenario,
            scenario.plan,
            scenario.ledger,
            scenario.loop,
        )
        self.buffers = {}

    def _load(self, lifespan):
        self.lifespan = lifespan

    def _buffer(self, slot=None):
        """Overwrite and return the buffer of this thread, or of a position in a batch."""
        cells = self.buffers.setdefault(threading.get_ident() if slot is None else slot, new_cells(self.plan))
        fill(cells, OVERWRITTEN)
        return cells

    def _result(self, number, slot=None):
        return result_of(
            self.plan,
            number,
            self._buffer(slot),
            lambda: Handle(self.ledger.acquire("returned object", number), self.lifespan.owner),
        )

    @contextlib.contextmanager
    def _running(self, number, value, session):
        self.scenario.record_start(number)
        self.ledger.require_own(value, number, "an argument")
        if self.plan.after_reply:
            work = self.ledger.acquire("background work", number)
            work.is_optional = True
            rpcfw.after_reply(self._follow_up, work)
        with self.lifespan.use(), session.use() if session else contextlib.nullcontext():
            yield
        self.ledger.require_own(value, number, "an argument")

    async def _follow_up(self, work):
        work.clean()
        caller = self.scenario.caller(work.owner)
        caller.follow_ups += 1
        self.ledger.require(caller.outcome == "result", f"background work after {caller.outcome}", work.owner)
        with self.lifespan.use():
            await self.loop.pause(f"background work {work.owner}")

    async def _compute(self, number, value):
        if self.plan.method.value == "reference" and value[1] is not None:
            with contextlib.suppress(rpcfw.RpcError):
                self.ledger.require(await value[1].owner() == number, "foreign callback", number)
        if self.plan.method.runner == "batch":
            return await self._batch(number)
        if self.plan.method.runner == "threadbatch":
            return await self._thread_batch(number)
        if number % 3:  # the compiled core has another path for a handler that never suspends
            await self.loop.pause(f"method {number}")
        self.loop.call_soon(self._buffer)
        return self._result(number)

    def _compute_in_thread(self, number, value):
        self._buffer()
        self.loop.pause_thread(f"method {number}")
        result = self._result(number)
        if isinstance(result, Table):
            time = datetime.datetime(2025, 1, 1, tzinfo=ResizingZone(self.loop, result.times, number))
            result.times.update({f"time {place}": time for place in range(TIMES)})
        return result

    @rpcfw.batched(max_size=2, max_wait_s=0.005, copy=False)
    async def _batch(self, numbers):
        with self._running_batch():
            await self.loop.pause(f"batch {numbers}")
            return self._results(numbers)

    @rpcfw.batched(max_size=2, max_wait_s=0.005, copy=False)
    def _thread_batch(self, numbers):
        with self._running_batch():
            self.loop.pause_thread(f"batch {numbers}")
            return self._results(numbers)

    def _running_batch(self):
        for slot in range(2):
            self._buffer(slot)
        return self.lifespan.use()

    def _results(self, numbers):
        callers = [self.scenario.caller(number) for number in numbers]
        if any(caller.outcome == "error" for caller in callers):
            for caller in callers:
                caller.permitted.add("NOT_FOUND")
            raise rpcfw.RpcError(rpcfw.Code.NOT_FOUND, "planned")
        return [self._result(number, slot) for slot, number in enumerate(numbers)]

    @contextlib.contextmanager
    def _transaction(self, number):
        session, outcome = self.ledger.acquire("dependency", number), self.scenario.caller(number).outcome
        with self.lifespan.use(), signing_errors(number):
            try:
                yield session
            finally:
                session.clean()
            self.ledger.require(outcome not in ("error", "bad result"), f"commit after {outcome}", number)
            if outcome == "failed commit":
                raise rpcfw.RpcError(rpcfw.Code.ALREADY_EXISTS, "planned")

    async def _async_session(self, call: rpcfw.Call):
        number = call.arguments[0]
        await self.loop.pause(f"provider {number}")
        with self._transaction(number) as session:
            try:
                yield session
            finally:
                self._buffer()
                try:
                    await self.loop.pause(f"exit code {number}")
                except asyncio.CancelledError:
                    self.ledger.require(self.scenario.is_cut_off, "exit code interrupted", number)
                    raise

    def _sync_session(self, call: rpcfw.Call):
        number, thread = call.arguments[0], threading.current_thread()
        with self._transaction(number) as session:
            self.loop.pause_thread(f"provider {number}")
            try:
                yield session
            finally:
                is_own_thread = threading.current_thread() is thread
                self.ledger.require(is_own_thread, "exit code in another thread", number)
                if is_own_thread:
                    self._buffer()
                    self.loop.pause_thread(f"exit code {number}")


class PoolWorker:
    """The code that runs in a pool process. It reports what it sees over a socket, whose other end is its gate."""

    weights: Final[NDArray[np.float64]]
    cells: Final[object]

    def __init__(self):
        self.weights = np.zeros(200_000)
        self.plan = self.address = self.cells = None

    def _load(self, lifespan):
        self.weights, self.cells = np.ones(200_000), new_cells(self.plan)

    def _running(self, number, value, session):
        self._pause("start", number, value)
        return contextlib.nullcontext()

    def _compute_in_thread(self, number, value):
        self._pause("method", number, value)
        return result_of(self.plan, number, self.cells)

    def _pause(self, step, number, value):
        fill(self.cells, OVERWRITTEN)
        cells = cells_of(value)
        with socket.socket(socket.AF_UNIX) as gate:
            gate.connect(self.address)
            gate.sendall(f"{step} {number} {self.weights[0]:.0f} {np.min(cells)} {np.max(cells)}\n".encode())
            gate.recv(1)


def _work_of(method):
    """Return the remote method. Without a dependency, `session` is an ordinary parameter that callers omit."""
    hint = TYPES[method.value]
    result = hint if method.kind == "unary" else None
    providers = {"async": Worker._async_session, "sync": Worker._sync_session}
    default = rpcfw.Depends(providers[method.dependency]) if method.dependency in providers else 0

    async def unary(self, number: int, value: hint, session: int = default) -> result:
        with self._running(number, value, session):
            return await self._compute(number, value)

    async def stream(self, number: int, value: hint, session: int = default) -> AsyncIterator[hint]:
        with self._running(number, value, session):
            for _ in range(ITEMS):
                yield await self._compute(number, value)
                self._buffer()

    def blocking_unary(self, number: int, value: hint, session: int = default) -> result:
        with self._running(number, value, session):
            return self._compute_in_thread(number, value)

    def blocking_stream(self, number: int, value: hint, session: int = default) -> Iterator[hint]:
        with self._running(number, value, session):
            for _ in range(ITEMS):
                yield self._compute_in_thread(number, value)

    offload = {"thread": rpcfw.in_thread, "process": rpcfw.in_process}.get(method.runner)
    work = ((blocking_unary, blocking_stream) if offload else (unary, stream))[method.kind == "stream"]
    work.__name__ = "work"
    declare = rpcfw.method(idempotent=method.repeats == "idempotent", oneway=method.kind == "oneway")
    return declare(offload(work) if offload else work)


@functools.cache
def service_of(method):
    async def ping(self) -> None: ...

    async def take_back(self, handle: rpcfw.Ref[Handle]) -> int:
        if type(handle) is not Handle:  # only correct for another node's object
            self.ledger.require(
                await handle.node() != self.lifespan.owner, "an owner received a proxy", type(handle)
            )
        return await handle.owner()

    members = {"__module__": __name__, "ping": ping, "work": _work_of(method)}
    if method.value == "reference":
        members["take_back"] = take_back
    name = "_".join(["Service", *dataclasses.astuple(method)])
    return rpcfw.service("Work")(type(name, (PoolWorker if method.runner == "process" else Worker,), members))


def __getattr__(name):
    """Let a pool process import a service class by its name."""
    if not name.startswith("Service_"):
        raise AttributeError(name)
    return service_of(Method(*name.split("_")[1:]))


def middleware_of(scenario):
    """Return server middleware that awaits after the handler, and may edit the result in place."""

    async def inspect_result(number, result):
        await scenario.loop.pause(f"middleware {number}")
        if result is not None and scenario.caller(number).outcome != "bad result":
            scenario.ledger.require_own(result, number, "the result that middleware sees")
            if scenario.plan.middleware == "edits":
                cells_of(result)[0] += EDIT
        return result

    async def inspect_items(number, items):
        async with rpcfw.aclosing(items):
            async for item in items:
                yield await inspect_result(number, item)

    def middleware(handler):
        async def handle(call):
            if call.method.name != "work":
                return await handler(call)
            number = call.arguments[0]
            with signing_errors(number):
                result = await handler(call)
            if call.method.kind.streams_out:
                return inspect_items(number, result)
            return await inspect_result(number, result)

        return handle

    return middleware
