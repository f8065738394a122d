"""Delivers calls twice, as happens when a client retries while its first attempt is still in transit.

The duplicate is a new call with the same arguments and metadata, not a copy of the bytes.
"""

import asyncio
import copy
import math
import random
from collections.abc import Awaitable, Callable
from typing import Any

import msgspec

from rpcfw._client.client import Client
from rpcfw._core.call import Call, Handler, Recover, RetryableHandler, Traffic
from rpcfw._core.idempotency_keys import KEY, MEMORY, SPAN
from rpcfw._core.interface import CallKind
from rpcfw._protocols.native.client.channel import Channel
from rpcfw._protocols.native.client.connection import ClientConnection
from rpcfw._protocols.native.datagram import DatagramChannel
from rpcfw.errors import Code, RpcError
from rpcfw.middleware.idempotency.keys import IdempotencyKeys
from rpcfw.testing._loop.clock import context_on
from rpcfw.testing._loop.trace import Trace
from rpcfw.testing._network.conditions import Delay, Latency, draw

LATER_S = Latency(1.0, sigma=2.0)
"""The default delay before a duplicate call is sent. The median is 1 second, and 2% of delays exceed a minute."""
_RETRY_TIMEOUT_S = 60.0
"""The time in seconds for which a duplicate call is retried if the server is down."""
_RETRY_DELAY_S = 0.5


class Duplicates:
    """Simulates duplicate delivery by sending some calls a second time.

    Attributes:
        probability: the probability that an attempt of a unary call is duplicated.
        after_s: the delay before the duplicate is sent.
    """

    def __init__(self, rng: random.Random, trace: Trace) -> None:
        self.probability = 0.0
        self.after_s: Delay | float = LATER_S
        self._rng = rng
        self._trace = trace
        self._pending: set[asyncio.Task[None]] = set()
        self._is_creating_own_client = False

    def around_attempts(self, handler: Handler, client: Client) -> Handler:
        """Wrap the function that sends a client's requests, so that some requests are sent twice."""
        if isinstance(handler, DatagramChannel):  # use `Conditions.duplicate` for UDP calls
            return handler
        # Only the calls of a `RetryableHandler` are duplicated. This excludes a transaction's calls through a client
        # with a single server, because `Client._with_node_hook` returns an ordinary callable in that case.
        if self._is_creating_own_client or not isinstance(handler, RetryableHandler):
            return handler
        return _DuplicatingHandler(handler, client, self)

    def draws(self, call: Call) -> bool:
        """Decide at random whether to duplicate this call."""
        return call.method.kind is CallKind.UNARY and self._rng.random() < self.probability

    def send(self, call: Call, peer: str) -> None:
        """Send a duplicate of a call to `peer`, even if the client or the server crashes in the meantime."""
        after_s = draw(self.after_s, self._rng)
        task = asyncio.get_running_loop().create_task(
            self._send(call, peer, after_s), name=f"duplicate of {call.method.path}", context=context_on(None)
        )
        self._pending.add(task)
        task.add_done_callback(self._pending.discard)

    async def _send(self, call: Call, peer: str, after_s: float) -> None:
        await asyncio.sleep(after_s)
        ends_at = asyncio.get_running_loop().time() + _RETRY_TIMEOUT_S
        call = msgspec.structs.replace(call, deadline=ends_at)
        # A new client calls `around_attempts`. The flag keeps this one from duplicating the duplicate.
        self._is_creating_own_client = True
        try:
            client = Client([peer], retry=None)
        finally:
            self._is_creating_own_client = False
        async with client:
            while True:
                self._trace.record("duplicate", "", f"{call.method.path} comes to {peer} again")
                try:
                    await client.handler(call)
                except RpcError as error:
                    # Retry while the server is unreachable. After `ends_at`, the deadline error ends the loop.
                    if error.code is Code.UNAVAILABLE and error.executed is False:
                        await asyncio.sleep(_RETRY_DELAY_S)
                        continue
                except Exception:  # the outcome is ignored
                    pass
                return


class _DuplicatingHandler(RetryableHandler):
    """A request handler that sends a random fraction of requests twice, to simulate duplicate delivery."""

    def __init__(self, handler: RetryableHandler, client: Client, duplicates: Duplicates) -> None:
        self._attempt = handler.attempt
        self._client = client
        self._duplicates = duplicates

    def attempt(self, call: Call, recover: Recover | None = None) -> Awaitable[Any]:
        # While duplication is disabled, no random number is drawn.
        if not self._duplicates.probability or not self._duplicates.draws(call):
            return self._attempt(call, recover)
        if self._lacks_key(call):
            call = IdempotencyKeys().with_key(call)
        traffic = call.traffic
        sent = msgspec.structs.replace(
            call, traffic=_DuplicateOnSend(traffic, lambda peer: self._duplicate(call, peer))
        )
        if recover is None:
            return self._attempt(sent)

        # Restore `traffic` before a retry, which comes through `attempt` again and gets its own random decision.
        def recover_first(failed: Call, began: float, error: RpcError) -> Awaitable[Any]:
            return recover(msgspec.structs.replace(failed, traffic=traffic), began, error)

        return self._attempt(sent, recover_first)

    def _lacks_key(self, call: Call) -> bool:
        """Return whether the connection will add an idempotency key to a call, which a duplicate would not share."""
        is_replicated = call.method.service in self._client._shared.resources.replicated
        return is_replicated and not call.method.idempotent and KEY not in call.metadata

    def _duplicate(self, call: Call, peer: str) -> None:
        """Send a second copy of a request to the server at `peer`."""
        if self._lacks_key(call):  # the call began before the client's first handshake
            return
        metadata = call.metadata
        # Like `Retry`, include the ID of the server's reply cache, so that a restarted server rejects the call.
        if KEY in metadata and MEMORY not in metadata:
            left_s = call.remaining_s(asyncio.get_running_loop())
            if memory := self._reply_cache_id(peer):
                span = {SPAN: f"{left_s:.3f}"} if left_s != math.inf else {}
                call = call.with_metadata({MEMORY: memory, **span})
        self._duplicates.send(
            # The deadline 0.0 is a placeholder, which `Duplicates._send` replaces.
            Call(call.method, copy.deepcopy(call.arguments), 0.0, call.metadata_bytes),
            peer,
        )

    def _reply_cache_id(self, peer: str) -> str:
        """Return the ID of the server's reply cache from its handshake, or an empty string if it is unknown."""
        for channel in self._client.channels:
            if isinstance(channel, Channel) and channel.endpoint.address == peer:
                for connection in channel.connections:
                    if isinstance(connection, ClientConnection) and connection.hello is not None:
                        return connection.hello.memory
        return ""


class _DuplicateOnSend:
    """Sends a duplicate of an outgoing call to the same server.

    It takes the place of `Call.traffic`, because the chosen server is only known once the request is sent.
    """

    # All events are forwarded to the call's original observer.

    def __init__(self, traffic: Traffic | None, duplicate: Callable[[str], None]) -> None:
        self._traffic = traffic
        self._duplicate: Callable[[str], None] | None = duplicate

    def request(self, peer: str, size: int, /) -> None:
        # Send at most one duplicate, even if the channel or cluster resends the request within this attempt.
        duplicate, self._duplicate = self._duplicate, None
        if duplicate is not None:
            duplicate(peer)
        if self._traffic is not None:
            self._traffic.request(peer, size)

    def reply(self, peer: str, size: int, /) -> None:
        if self._traffic is not None:
            self._traffic.reply(peer, size)

    def items(self, count: int, size: int, /, *, is_sent: bool) -> None:
        if self._traffic is not None:
            self._traffic.items(count, size, is_sent=is_sent)
