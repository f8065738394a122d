"""The client side of the demo: concurrent callers that send the workload and collect statistics.

The caller retries interrupted streams itself, as an application would. These retries are counted separately from
rpcfw's automatic retries.
"""

import asyncio
import dataclasses
import itertools
import math
from array import array
from collections import Counter, deque
from collections.abc import Sequence
from typing import Any

import msgspec

import rpcfw
from examples.search.stubs import SearchStub
from examples.search.workload import Question

TIMEOUT_S = 10.0
TIMES_ASKED = 3
PAUSE_S = 0.02
"""Delay between a caller's requests, so that the demo does not saturate a two-core machine."""


class Attempts:
    """Middleware that counts the attempts per method. Place it after `Retry`."""

    def __init__(self) -> None:
        self.by_method: Counter[str] = Counter()

    def __call__(self, handler: rpcfw.Handler) -> rpcfw.Handler:
        def count(call: rpcfw.Call) -> Any:
            self.by_method[call.method.name] += 1
            return handler(call)

        return count


@dataclasses.dataclass(slots=True)
class MethodStatistics:
    """Statistics for the calls to one method.

    Attributes:
        calls: number of calls, excluding retries.
        asked_again: number of times a caller retried an interrupted call.
        failed: number of calls that returned no result or a wrong result.
        bytes_out: encoded size of the messages sent.
        bytes_back: encoded size of the messages received.
        latencies_ms: latency of each completed call, including its retries.
    """

    calls: int = 0
    asked_again: int = 0
    failed: int = 0
    bytes_out: int = 0
    bytes_back: int = 0
    latencies_ms: array[float] = dataclasses.field(default_factory=lambda: array("d"))


@dataclasses.dataclass(slots=True)
class Turn:
    """Statistics for the calls that started during one balancer run.

    Attributes:
        by_node: number of replies per server name.
        latencies_ms: latency of each call.
        seconds: duration of the run, or 0 while it is in progress.
    """

    by_node: Counter[str] = dataclasses.field(default_factory=Counter)
    latencies_ms: array[float] = dataclasses.field(default_factory=lambda: array("d"))
    seconds: float = 0.0


class Traffic:
    """A group of concurrent callers that each cycle through the workload.

    Attributes:
        by_method: statistics per method.
        turn: the `Turn` that records newly started calls, if any.
        problems: error messages of the failed calls.
    """

    def __init__(self, stub: SearchStub, questions: Sequence[Question], callers: int) -> None:
        self._stub = stub
        self._questions = questions
        self._callers = callers
        self._stopping = False
        self._recent: deque[tuple[float, str]] = deque()
        self._awaited: list[tuple[str, float, asyncio.Future[None]]] = []
        self.by_method = {question.method.name: MethodStatistics() for question in questions}
        self.turn: Turn | None = None
        self.problems: list[str] = []

    @property
    def calls(self) -> int:
        """The number of finished calls."""
        return sum(statistics.calls for statistics in self.by_method.values())

    @property
    def asked_again(self) -> int:
        """The number of retries made by the callers."""
        return sum(statistics.asked_again for statistics in self.by_method.values())

    @property
    def failed(self) -> int:
        """The number of failed calls."""
        return sum(statistics.failed for statistics in self.by_method.values())

    async def run(self) -> None:
        """Send calls until `stop` is called, then wait for the calls in progress."""
        async with asyncio.TaskGroup() as callers:
            for nth in range(self._callers):
                callers.create_task(self._ask_in_turn(nth * len(self._questions) // self._callers))

    def stop(self) -> None:
        """Stop starting new calls."""
        self._stopping = True

    def last_second(self) -> Counter[str]:
        """Return the number of calls that each server answered in the last second."""
        recent, since = self._recent, asyncio.get_running_loop().time() - 1.0
        while recent and recent[0][0] < since:
            recent.popleft()
        return Counter(node for _, node in recent)

    async def answer_of(self, node: str) -> None:
        """Wait until the server answers a call that was started after this point."""
        loop = asyncio.get_running_loop()
        answered: asyncio.Future[None] = loop.create_future()
        self._awaited.append((node, loop.time(), answered))
        await answered

    async def ask(self, question: Question) -> None:
        """Send one request, retry it if that is safe, and record the result."""
        statistics, turn = self.by_method[question.method.name], self.turn
        about: dict[str, str | bytes] = {}
        stub = self._stub.with_options(timeout_s=TIMEOUT_S, reply_metadata=about)
        loop = asyncio.get_running_loop()
        start = loop.time()
        replies = await self._replies(question, stub, statistics)
        took_s = loop.time() - start
        statistics.calls += 1
        if replies is None:
            statistics.failed += 1
            return
        problem = question.problem(replies)
        if problem:
            statistics.failed += 1
            self.problems.append(problem)
        statistics.latencies_ms.append(took_s * 1000)
        statistics.bytes_out += encoded_bytes(question.sent)
        statistics.bytes_back += encoded_bytes(replies)
        node = str(about.get("node", "?"))
        if turn is not None:
            turn.by_node[node] += 1
            turn.latencies_ms.append(took_s * 1000)
        self._answered(node, start)

    async def _ask_in_turn(self, first: int) -> None:
        for question in itertools.islice(itertools.cycle(self._questions), first, None):
            if self._stopping:
                return
            await self.ask(question)
            await asyncio.sleep(PAUSE_S)

    async def _replies(
        self, question: Question, stub: SearchStub, statistics: MethodStatistics
    ) -> list[Any] | None:
        """Return all reply messages, or None if the call failed.

        rpcfw only retries idempotent calls, and only before their first item. This application knows that restarting a
        search or uploading the same files again is also safe, so it retries those on another server.
        """
        tried: list[str] = []
        for left in reversed(range(TIMES_ASKED)):
            replies = []
            try:
                async for reply in question.ask(stub):
                    replies.append(reply)  # noqa: PERF401  keep the items received before an error
            except rpcfw.RpcError as error:
                interrupted = bool(replies) or question.method.kind.streams_in
                if error.code is rpcfw.Code.UNAVAILABLE and interrupted and left:
                    statistics.asked_again += 1
                    tried.append(error.endpoint)
                    route = rpcfw.CallRoute()
                    route.tried += tried
                    stub = stub.with_options(route=route)
                    continue
                self.problems.append(f"{question.method.name}: {error}")
                return None
            return replies
        return None

    def _answered(self, node: str, began: float) -> None:
        self._recent.append((asyncio.get_running_loop().time(), node))
        for awaited, since, answered in self._awaited:
            if awaited == node and began >= since and not answered.done():
                answered.set_result(None)
        self._awaited = [waiting for waiting in self._awaited if not waiting[2].done()]


def percentile(values: Sequence[float], percent: float) -> float:
    """Return the nearest-rank percentile, or NaN if there are no values."""
    ordered = sorted(values)
    return ordered[math.ceil(percent / 100 * len(ordered)) - 1] if ordered else math.nan


def encoded_bytes(messages: Sequence[Any]) -> int:
    """Return the encoded size of the messages, excluding framing."""
    return sum(len(msgspec.msgpack.encode(message)) for message in messages)
