"""The channel of a single-endpoint client, which implements `wait_for_ready`.

Source: gRPC, "Wait for Ready Semantics".
"""

import asyncio
from collections.abc import Awaitable

from rpcfw._core.call import Call
from rpcfw._core.endpoint import LOCAL_URL
from rpcfw._core.runtime.notifier import Notifier
from rpcfw._core.text.logs import get_logger
from rpcfw._protocols.calls.connection import PooledConnection
from rpcfw._protocols.native.client.channel import Channel
from rpcfw.errors import Code, RpcError

logger = get_logger("rpcfw")

MAX_BACKOFF_S = 0.5
"""The maximum delay between connection attempts, so that waiting calls start soon after the server does."""
_SHORTEST_WAIT_S = 0.001


class SoleChannel(Channel):
    """A channel whose calls can wait for a connection until their deadline, instead of failing after one attempt."""

    _waits_by_default = False  # the client's `wait_for_ready`, which a call can override

    def reset(self) -> None:
        """Start with no connections and no waiting calls."""
        super().reset()
        self._last_failure = ""
        self._closing = Notifier()

    async def connected(self) -> PooledConnection:
        """Return a connection that accepts calls, waiting for the server if that is the client's default."""
        return await (self._when_ready() if self._waits_by_default else super().connected())

    def _has_wait_for_ready(self, call: Call) -> bool:
        return self._waits_by_default if call.wait_for_ready is None else call.wait_for_ready

    def _connect_for(self, call: Call) -> Awaitable[PooledConnection]:
        return self._when_ready() if self._has_wait_for_ready(call) else super().connected()

    async def _when_ready(self) -> PooledConnection:
        """Return a connection that accepts calls, retrying for as long as the server is unavailable."""
        loop = asyncio.get_running_loop()
        while True:
            try:
                connection = await super().connected()
            except RpcError as error:
                if error.code is not Code.UNAVAILABLE or self._closed:
                    raise
                # Warn once per outage, but not for this process's own server, which is only unavailable while it starts
                # or shuts down.
                if not self._last_failure and self.endpoint.address != LOCAL_URL:
                    logger.warning("waiting for %s: %s", self.endpoint.address, error.message)
                # An error with `retry_after_s` only repeats the last failure during the backoff, so keep the original.
                if not self._last_failure or "retry_after_s" not in error.details:
                    self._last_failure = error.message
            else:
                self._last_failure = ""
                return connection
            # A client with `wait_for_ready` has a short backoff already. If only this call waits, shorten it here.
            if not self._waits_by_default:
                self._connector.retry_at = min(self.retry_at, loop.time() + MAX_BACKOFF_S)
            # Sleep until the next attempt is due, or until `close` is called. The minimum prevents a busy loop if
            # `retry_at` has already passed.
            await self._closing.changes_before(max(self.retry_at, loop.time() + _SHORTEST_WAIT_S))
            if self._closed:
                raise RpcError(Code.UNAVAILABLE, "this client was closed", executed=False)

    async def _connected_in_time(self, call: Call) -> PooledConnection:
        try:
            return await super()._connected_in_time(call)
        except RpcError as error:
            if error.code is Code.DEADLINE_EXCEEDED and self._last_failure and self._has_wait_for_ready(call):
                error.message += f"; wait_for_ready is set, and the last attempt failed: {self._last_failure}"
            raise

    async def close(self) -> None:
        """Close all connections. Waiting calls and calls in progress fail with UNAVAILABLE."""
        self._closing.notify()
        await super().close()


class WaitingChannel(SoleChannel):
    """A channel whose calls wait for a connection by default."""

    _waits_by_default = True
