"""Calls that arrive twice, as when a client retries over another connection while the first attempt is still on its
way.

The call is repeated, not its bytes: handlers get a second call with the same arguments and metadata.
"""

from __future__ import annotations

import asyncio
import copy
import math
import random
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Any

import msgspec

from rpcfw._client.client import Client
from rpcfw._core.call import Call, Handler, Recover, RetryableHandler, Traffic
from rpcfw._core.idempotency_keys import KEY, MEMORY, SPAN
from rpcfw._core.interface import CallKind
from rpcfw._protocols.native.client.channel import Channel
from rpcfw.errors import Code, RpcError
from rpcfw.testing._loop.clock import context_on
from rpcfw.testing._network.conditions import Delay, Latency

if TYPE_CHECKING:
    from rpcfw.testing._loop.trace import Trace

LATER_S = Latency(1.0, sigma=2.0)
"""Half of the duplicates come within a second, one in fifty after more than a minute."""
_PATIENCE_S = 60.0
"""How long a duplicate waits for a server that is down."""
_PAUSE_S = 0.5


class Duplicates:
    """Repeats calls.

    Attributes:
        probability: that an attempt at a unary call is repeated.
        after_s: the delay of the duplicate.
    """

    def __init__(self, rng: random.Random, trace: Trace) -> None:
        self.probability = 0.0
        self.after_s: Delay | float = LATER_S
        self._rng = rng
        self._trace = trace
        self._coming: set[asyncio.Task[None]] = set()
        self._is_sender = False

    def around_attempts(self, handler: Handler, client: Client) -> Handler:
        """Wrap the handler that makes the attempts of a new client."""
        if self._is_sender or not isinstance(handler, RetryableHandler):
            return handler
        return _RepeatedAttempts(handler, client, self)

    def draws(self, call: Call) -> bool:
        """Whether this call is repeated."""
        return call.method.kind is CallKind.UNARY and self._rng.random() < self.probability

    def send(self, call: Call, peer: str) -> None:
        """Repeat a call at that address, even if its client or the server crashes meanwhile."""
        after_s = self.after_s if isinstance(self.after_s, (int, float)) else self.after_s.draw(self._rng)
        task = asyncio.get_running_loop().create_task(
            self._send(call, peer, after_s), name=f"duplicate of {call.method.path}", context=context_on(None)
        )
        self._coming.add(task)
        task.add_done_callback(self._coming.discard)

    async def _send(self, call: Call, peer: str, after_s: float) -> None:
        await asyncio.sleep(after_s)
        ends_at = asyncio.get_running_loop().time() + _PATIENCE_S
        call = msgspec.structs.replace(call, deadline=ends_at)
        self._is_sender = True
        try:
            client = Client([peer], retry=None)
        finally:
            self._is_sender = False
        async with client:
            while True:
                self._trace.record("duplicate", "", f"{call.method.path} comes to {peer} again")
                try:
                    await client.handler(call)
                except RpcError as error:
                    if error.code is Code.UNAVAILABLE and error.executed is False:
                        await asyncio.sleep(_PAUSE_S)
                        continue
                except Exception:  # nobody waits for the outcome
                    pass
                return


class _RepeatedAttempts(RetryableHandler):
    """Makes the attempts of one client, and has some of them repeated."""

    def __init__(self, handler: RetryableHandler, client: Client, duplicates: Duplicates) -> None:
        self._attempt = handler.attempt
        self._client = client
        self._duplicates = duplicates

    def attempt(self, call: Call, recover: Recover | None = None) -> Awaitable[Any]:
        if not self._duplicates.probability or not self._duplicates.draws(call):
            return self._attempt(call, recover)
        traffic = call.traffic
        sent = msgspec.structs.replace(call, traffic=_SentCall(traffic, lambda peer: self._again(call, peer)))
        if recover is None:
            return self._attempt(sent)

        def recover_first(failed: Call, began: float, error: RpcError) -> Awaitable[Any]:
            return recover(msgspec.structs.replace(failed, traffic=traffic), began, error)

        return self._attempt(sent, recover_first)

    def _again(self, call: Call, peer: str) -> None:
        """Repeat a call that is being sent now."""
        metadata = call.metadata
        if (
            KEY in metadata and MEMORY not in metadata
        ):  # as `Retry` does, so that a server with another memory refuses it
            left_s = call.remaining_s(asyncio.get_running_loop())
            if memory := self._memory_of(peer):
                span = {SPAN: f"{left_s:.3f}"} if left_s != math.inf else {}
                call = call.with_metadata({MEMORY: memory, **span})
        self._duplicates.send(
            Call(call.method, copy.deepcopy(call.arguments), 0.0, call.metadata_bytes), peer
        )

    def _memory_of(self, peer: str) -> str:
        for channel in self._client.channels:
            if isinstance(channel, Channel) and channel.endpoint.address == peer:
                for connection in channel.connections:
                    if connection.hello is not None:
                        return connection.hello.memory
        return ""


class _SentCall:
    """Learns where a call is sent first, and passes everything on to the observers of its bytes."""

    def __init__(self, traffic: Traffic | None, again: Callable[[str], None]) -> None:
        self._traffic = traffic
        self._again: Callable[[str], None] | None = again

    def request(self, peer: str, size: int, /) -> None:
        again, self._again = self._again, None
        if again is not None:
            again(peer)
        if self._traffic is not None:
            self._traffic.request(peer, size)

    def reply(self, peer: str, size: int, /) -> None:
        if self._traffic is not None:
            self._traffic.reply(peer, size)

    def items(self, count: int, size: int, /, *, is_sent: bool) -> None:
        if self._traffic is not None:
            self._traffic.items(count, size, is_sent=is_sent)
