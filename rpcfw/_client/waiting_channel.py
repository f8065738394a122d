"""The channel of a single-endpoint client with `wait_for_ready`.

Source: gRPC, "Wait for Ready Semantics".
"""

from __future__ import annotations

import asyncio
import functools

from rpcfw._core.call import Call
from rpcfw._core.runtime.notifier import Notifier
from rpcfw._core.text.logs import get_logger
from rpcfw._protocols.calls.connection import PooledConnection
from rpcfw._protocols.native.client.channel import Channel
from rpcfw.errors import Code, RpcError

logger = get_logger("rpcfw")

MAX_BACKOFF_S = 0.5
"""The maximum delay between connection attempts, so that waiting calls start soon after the server does."""
_SHORTEST_WAIT_S = 0.001


class WaitingChannel(Channel):
    """A channel whose calls wait for a connection until their deadline, instead of failing after one attempt."""

    _last_failure = ""

    @functools.cached_property
    def _closing(self) -> Notifier:
        return Notifier()

    async def connected(self) -> PooledConnection:
        """Return a connection that accepts calls, retrying for as long as the server is unavailable."""
        loop = asyncio.get_running_loop()
        while True:
            try:
                connection = await super().connected()
            except RpcError as error:
                if error.code is not Code.UNAVAILABLE or self._closed:
                    raise
                if not self._last_failure:
                    logger.warning("waiting for %s: %s", self.endpoint.address, error.message)
                if not self._last_failure or "retry_after_s" not in error.details:
                    self._last_failure = error.message
            else:
                self._last_failure = ""
                return connection
            await self._closing.changes_before(max(self.retry_at, loop.time() + _SHORTEST_WAIT_S))
            if self._closed:
                raise RpcError(Code.UNAVAILABLE, "this client was closed", executed=False)

    async def _connected_in_time(self, call: Call) -> PooledConnection:
        try:
            return await super()._connected_in_time(call)
        except RpcError as error:
            if error.code is Code.DEADLINE_EXCEEDED and self._last_failure:
                error.message += f"; wait_for_ready is set, and the last attempt failed: {self._last_failure}"
            raise

    async def close(self) -> None:
        """Close all connections. Waiting calls and calls in progress fail with UNAVAILABLE."""
        self._closing.notify()
        await super().close()
