"""Connecting to one endpoint: one attempt at a time, which waiting calls share, and longer waits after each failure."""

from __future__ import annotations

import asyncio
import contextvars
import math
import random
from collections.abc import Callable
from typing import Any

from rpcfw._core.budget import Budget
from rpcfw._core.endpoint import Endpoint
from rpcfw._core.runtime.deadlines import came_late
from rpcfw._protocols.native.busy_poller import BusyPoller
from rpcfw._protocols.native.client.connection import ClientConnection
from rpcfw._protocols.native.client.options import ConnectionOptions
from rpcfw._protocols.native.resources import Resources
from rpcfw._protocols.native.write_pacer import WritePacer
from rpcfw.errors import Code, Origin, RpcError
from rpcfw.transport import Transport


class Shared:
    """What the channels of one client share: options, resources, the source of jitter."""

    def __init__(self, options: ConnectionOptions, rng: random.Random) -> None:
        self.options = options
        self.rng = rng
        self.resources = Resources(
            Budget(options.max_memory_bytes), BusyPoller(options.busy_poll_turns), WritePacer()
        )


class Connector:
    """Opens the connections to one endpoint.

    Attributes:
        retry_at: before this time of the loop's clock nothing is tried after a failure; it may lie in the past.
        took_s: how long the last connection took to open.
        is_linked: the transport has connected, and the server has yet to answer.
    """

    def __init__(
        self,
        endpoint: Endpoint,
        transport: Transport,
        shared: Shared,
        on_open: Callable[[ClientConnection], None],
        on_closed: Callable[[ClientConnection], None],
    ) -> None:
        """Connect to nothing yet.

        Args:
            endpoint: where to connect to.
            transport: how.
            shared: what all channels of the client have in common.
            on_open: is called with each connection that is ready for calls,
            on_closed: and with each that takes no more of them, or is gone.
        """
        self._endpoint = endpoint
        self._transport = transport
        self._shared = shared
        self._on_open = on_open
        self._on_closed = on_closed
        self._attempt: asyncio.Task[ClientConnection] | None = None
        self._failures = 0
        self._last_failure = ""
        self._stopped = False
        self.retry_at = -math.inf
        self.took_s = 0.0
        self.is_linked = False

    async def connect(self) -> ClientConnection:
        """A new connection, from the attempt in progress if there is one. Raises RpcError UNAVAILABLE."""
        loop = asyncio.get_running_loop()
        if self._attempt is None:
            if loop.time() < self.retry_at:
                wait_s = self.retry_at - loop.time()
                raise _unavailable(
                    f"{self._last_failure} (next attempt in {wait_s:.1f} s)", {"retry_after_s": wait_s}
                )
            # in a context of its own: a connection outlives the call that happened to be first
            self._attempt = loop.create_task(self.open(), context=contextvars.Context())
            self._attempt.add_done_callback(self._attempt_ended)
        attempt = self._attempt
        try:
            return await asyncio.shield(attempt)
        except RpcError as error:  # one of its own for each call that waits
            raise RpcError(
                error.code, error.message, error.details, origin=error.origin, executed=error.executed
            ) from error.__cause__
        except asyncio.CancelledError:
            if attempt.cancelled() and self._stopped:  # not this call is cancelled, but what it waits for
                raise _unavailable("this client was closed") from None
            raise

    async def open(self, *, again: bool = True) -> ClientConnection:
        """One attempt of its own; and `again` another where this process did not run in the time that the first had."""
        options = self._shared.options
        began = asyncio.get_running_loop().time()
        connection = ClientConnection(
            self._endpoint.address,
            self._shared.resources,
            options.settings,
            lambda: self._on_closed(connection),
            options.max_waiting,
        )
        attempt = asyncio.timeout(options.attempt_s)
        try:
            async with attempt:
                await self._transport.connect(self._endpoint, lambda: connection.session)
                self.is_linked = True
                await connection.opened(options.handshake_timeout_s)
            if not connection.usable:
                raise _unavailable(f"{self._endpoint.address} takes no calls: {connection.farewell}")
        except TimeoutError:
            if again and came_late(attempt):
                return await self.open(again=False)
            error = _unavailable(f"{self._endpoint.address} did not answer within {options.attempt_s:g} s")
            self._failed(error)
            raise error from None
        except RpcError as error:
            self._failed(error)
            raise
        finally:
            self.is_linked = False
        self._failures, self._last_failure = 0, ""
        self.took_s = asyncio.get_running_loop().time() - began
        connection.session.keep_alive(options.keepalive_s, options.keepalive_timeout_s)
        self._on_open(connection)
        return connection

    async def stop(self) -> None:
        """End the attempt in progress."""
        self._stopped = True
        if self._attempt is not None:
            self._attempt.cancel()
            await asyncio.wait([self._attempt])

    def _failed(self, error: RpcError) -> None:
        """An attempt has failed: work out when the next one may be made."""
        options = self._shared.options
        wait_s = min(options.max_backoff_s, options.first_backoff_s * 1.6 ** min(self._failures, 64))
        self._failures += 1
        jitter = self._shared.rng.uniform(0.8, 1.2)
        self.retry_at = asyncio.get_running_loop().time() + wait_s * jitter
        self._last_failure = error.message  # not the error, which keeps the frames of its callers

    def _attempt_ended(self, attempt: asyncio.Task[ClientConnection]) -> None:
        self._attempt = None
        if not attempt.cancelled():
            attempt.exception()  # no call may be waiting for it; the next one is told of a failure


def _unavailable(message: str, details: dict[str, Any] | None = None) -> RpcError:
    return RpcError(Code.UNAVAILABLE, message, details, origin=Origin.CONNECTION, executed=False)
