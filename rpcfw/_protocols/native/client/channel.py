"""One endpoint as a client uses it: connections are opened when needed, kept, replaced, and closed when idle or old.

How a connection is opened is in `connector`. Which of several endpoints takes a call is decided above, in `cluster`.
"""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import dataclasses
import math
from collections.abc import Awaitable, Callable
from typing import Any

from rpcfw._core.call import Call, Recover, RetryableHandler
from rpcfw._core.endpoint import Endpoint
from rpcfw._core.speedups import Pool
from rpcfw._protocols.native.client.attempts import Abandoned, Unsent, deadline_passed
from rpcfw._protocols.native.client.connection import ClientConnection
from rpcfw._protocols.native.client.connector import Connector, Shared
from rpcfw.errors import Code, Origin, RpcError
from rpcfw.transport import Transport

_LEFT_S = 1.0
"""How long connections without calls outlive a client that was not closed."""
_SPREAD_S = 0.25
"""While a pool is being opened, a call that finds its open connections busy may wait this long for another one."""


class Channel(Pool, RetryableHandler):
    """The connections to one endpoint.

    It connects at the first call and after a loss. After a failure, calls fail at once until the backoff is over.

    Attributes:
        last_end: why the connection that went last takes no more calls.
        is_lost: whether that one broke, and was not only asked to go.
        sole: the connection of a pool of one, while it takes calls.
    """

    def __init__(
        self,
        endpoint: Endpoint,
        transport: Transport,
        shared: Shared,
        on_change: Callable[[], None] | None = None,
    ) -> None:
        """Connect to nothing yet.

        Args:
            endpoint: where to connect to.
            transport: how.
            shared: what all channels of the client have in common.
            on_change: is called when a connection has come or takes no more calls. Where it is given, the caller has
                other endpoints too, and itself makes calls again that fail with `Unsent`. Otherwise this channel does.
        """
        self.endpoint = endpoint
        self._on_change = on_change
        self._repeater = self if on_change is None else None
        self._shared = shared
        self._pool_size = shared.options.pool_size
        self._connector = Connector(endpoint, transport, shared, self._opened, self._retire)
        self._ready: list[ClientConnection] = []
        self.sole: ClientConnection | None = None
        self._draining: set[ClientConnection] = set()
        self._filling: asyncio.Task[None] | None = None
        self.last_end = ""
        self.is_lost = False
        self._reaper: asyncio.TimerHandle | None = None
        self._age_timers: dict[ClientConnection, asyncio.TimerHandle] = {}
        self._closed = False
        self._turn = 0

    @property
    def retry_at(self) -> float:
        """Before this time of the loop's clock nothing is tried after a failure; it may lie in the past."""
        return self._connector.retry_at

    @property
    def in_flight(self) -> int:
        """Calls in progress."""
        return sum(connection.pending for connection in (*self._ready, *self._draining))

    @property
    def connections(self) -> tuple[ClientConnection, ...]:
        """Those that take calls."""
        return tuple(self._ready)

    # calls

    def attempt(self, call: Call, recover: Recover | None = None) -> Awaitable[Any]:
        """Make a call on a connection of this endpoint; what `recover` makes of a failure is the outcome."""
        connection = self.sole
        if connection is None:
            if len(self._ready) < self._pool_size:
                return self._call_when_connected(call, recover)
            connection = self._next()
        return connection.call(call, recover, self._repeater)

    handler = attempt

    def call_again(self, call: Call, recover: Recover | None, error: Unsent | Abandoned) -> Awaitable[Any]:
        """Make a call again over another connection, as the first one closed before the call was sent."""
        return self._call_when_connected(call, recover, error.message)

    async def _call_when_connected(self, call: Call, recover: Recover | None, unsent: str = "") -> Any:
        """Make a call as soon as there is a connection; `unsent` tells why it was not sent over another one."""
        began = asyncio.get_running_loop().time()
        try:
            while True:
                connection = await self._connection_for(call, unsent)
                try:
                    return await connection.call(call)
                except Unsent as error:
                    if self._repeater is None or (unsent and not error.has_waited):
                        raise
                    unsent = error.message
        except RpcError as error:
            if recover is None:
                raise
            again = recover(call, began, error)
        return await again

    async def _connection_for(self, call: Call, unsent: str) -> ClientConnection:
        """A connection for a call that has none yet."""
        is_first = not self._ready
        try:
            connection = await self._connected_in_time(call)
            if len(self._ready) < self._pool_size and not (is_first and not connection.pending):
                connection = await self._spread(call, connection)
        except RpcError as error:
            if unsent and self._closed:
                raise Unsent(Code.UNAVAILABLE, unsent, origin=Origin.CONNECTION, executed=False) from None
            if unsent:
                error.message = f"{unsent}, and {error.message}"
            raise
        return connection

    async def _connected_in_time(self, call: Call) -> ClientConnection:
        if call.deadline == math.inf:
            return await self.connected()
        if call.deadline <= asyncio.get_running_loop().time():
            raise deadline_passed(call)
        try:
            async with asyncio.timeout_at(call.deadline):
                return await self.connected()
        except TimeoutError:
            message = f"{call.method.path}: no connection to {self.endpoint.address} before the deadline"
            if self._connector.is_linked:
                message += (
                    "; it is connected, but does not answer: it hangs, is no rpcfw server, or wants TLS"
                )
            error = RpcError(Code.DEADLINE_EXCEEDED, message, executed=False)
            error.names_nodes = True
            raise error from None

    # which connection

    async def connected(self) -> ClientConnection:
        """A connection that takes calls. Raises RpcError UNAVAILABLE when there is none to be had."""
        if self._closed:
            message = "this client is closed; make a new one"
            raise RpcError(Code.FAILED_PRECONDITION, message, executed=False)
        # None is open, but the rest of the pool is being opened: wait for that, and do not open one more.
        if not self._ready and self._filling is not None:
            await asyncio.wait([self._filling])
        return self._next() if self._ready else await self._connector.connect()

    def _next(self) -> ClientConnection:
        """The next connection in turn, or the one with the fewest calls where that one is full."""
        ready = self._ready
        self._turn += 1
        connection = ready[self._turn % len(ready)]
        return min(ready, key=lambda other: other.pending) if connection.is_full else connection

    async def _spread(self, call: Call, first: ClientConnection) -> ClientConnection:
        """Open the rest of the pool; returns the connection for a call that comes meanwhile.

        Where the first one is busy, the others are waited for, about as long as the last one took.
        """
        loop = asyncio.get_running_loop()
        if self._filling is None and loop.time() >= self.retry_at and not self._closed:
            self._filling = loop.create_task(self._fill(), context=contextvars.Context())
        if self._filling is not None and first.pending:
            patience_s = min(max(self._connector.took_s, _SPREAD_S), call.remaining_s(loop) / 2)
            await asyncio.wait([self._filling], timeout=patience_s)
        return min(self._ready, key=lambda connection: connection.pending, default=first)

    async def _fill(self) -> None:
        """Open the rest of the pool."""
        try:
            missing = self._pool_size - len(self._ready)
            await asyncio.gather(*(self._connector.open() for _ in range(missing)), return_exceptions=True)
        finally:
            self._filling = None

    # connections that come and go

    def _opened(self, connection: ClientConnection) -> None:
        """A connection is ready for calls."""
        self._ready.append(connection)
        self.sole = connection if self._pool_size == 1 else None
        options, loop = self._shared.options, asyncio.get_running_loop()
        if options.max_age_s is not None:
            age_s = options.max_age_s * self._shared.rng.uniform(0.9, 1.1)
            self._age_timers[connection] = loop.call_later(age_s, self._replace, connection)
        if options.idle_s is not None and self._reaper is None:
            self._reaper = loop.call_later(options.idle_s, self._reap)
        if self._on_change is not None:
            self._on_change()

    def _retire(self, connection: ClientConnection) -> None:
        """A connection takes no more calls, or is gone."""
        if self.sole is connection:
            self.sole = None
        with contextlib.suppress(ValueError):
            self._ready.remove(connection)
        if (timer := self._age_timers.pop(connection, None)) is not None:
            timer.cancel()  # it would keep the connection in memory
        self.last_end = connection.farewell or connection.session.reason
        self.is_lost = connection.session.closed
        if connection.session.closed:
            self._draining.discard(connection)
        else:
            self._draining.add(connection)
        if self._on_change is not None and not self._closed:
            self._on_change()

    def _replace(self, connection: ClientConnection) -> None:
        if not connection.session.closed:
            self._retire(connection)
            connection.drain()

    def _reap(self) -> None:
        """Close connections that have had no calls for a while."""
        self._reaper = None
        idle_s = self._shared.options.idle_s
        assert idle_s is not None
        for connection in list(self._ready):
            if connection.idle_s >= idle_s:
                self._replace(connection)
        if self._ready and not self._closed:
            nearest = min(idle_s - connection.idle_s for connection in self._ready)
            self._reaper = asyncio.get_running_loop().call_later(max(nearest, idle_s / 100), self._reap)

    # the end

    def let_go(self) -> None:
        """The client is gone, and perhaps not all of its calls: connections end soon after their last one."""
        self._shared.options = dataclasses.replace(self._shared.options, idle_s=_LEFT_S)
        if self._reaper is not None:
            self._reaper.cancel()
        self._reap()

    async def drain(self) -> None:
        """Take no new calls, and wait until those in progress have ended and the connections are closed."""
        self._closed = True
        await self._stop_connecting()
        for connection in tuple(self._ready):
            self._replace(connection)
        await asyncio.gather(*(connection.session.wait_closed() for connection in tuple(self._draining)))
        await self.close()

    async def close(self) -> None:
        """Close all connections; calls in progress fail with UNAVAILABLE."""
        self._closed = True
        if self._reaper is not None:
            self._reaper.cancel()
        await self._stop_connecting()
        sessions = [connection.session for connection in (*self._ready, *self._draining)]
        self._ready.clear()
        self.sole = None
        self._draining.clear()
        for session in sessions:
            session.close("this client was closed")
        await asyncio.gather(*(session.wait_closed() for session in sessions))

    async def _stop_connecting(self) -> None:
        if self._filling is not None:
            self._filling.cancel()
        await self._connector.stop()
        if self._filling is not None:
            await asyncio.wait([self._filling])
