"""Manages a server's client connections: accepts them, checks them about once a second, and closes them."""

import asyncio
import dataclasses
from collections.abc import Callable, Iterator, Sized
from types import MappingProxyType
from typing import Any

from rpcfw._core.endpoint import ALPN, Endpoint
from rpcfw._core.text.logs import get_logger
from rpcfw._protocols.dispatcher import Dispatcher
from rpcfw._protocols.dispatcher.connection_set import ConnectionSet
from rpcfw._protocols.native.resources import Resources
from rpcfw._protocols.native.server.connection import ServerConnection
from rpcfw._protocols.native.server.exchange import MethodTable
from rpcfw._protocols.native.server.limits import Limits
from rpcfw.errors import Code
from rpcfw.transport import Listener, ReceiverFactory, Transport, descriptor_limit, is_among_last

logger = get_logger("rpcfw")

_LEAVING_S = 5.0
"""How long an idle client may take to close its connection after a GOAWAY."""
_SILENCE_S = 1.0
"""If a connection receives no data for this many seconds, the network may have stalled."""


class ServerConnections:
    """A server's listeners for the native protocol, and the connections that they have accepted.

    Args:
        limits: the limits for rejecting and disconnecting clients.
        resources: shared by all connections.
        table: the served methods.
        dispatcher: runs the calls.
        report_load: returns the server's load, which is sent in heartbeat responses.
        others: the connections of other protocols, which count towards the connection limit.

    Attributes:
        leaving: the connections that were asked to close, with the time of the request.
    """

    def __init__(
        self,
        limits: Limits,
        resources: Resources,
        table: MethodTable,
        dispatcher: Dispatcher,
        report_load: Callable[[], dict[str, Any]],
        others: Sized,
    ) -> None:
        self._limits = limits
        self._resources = resources
        self.table = table
        self._dispatcher = dispatcher
        self._report_load = report_load
        self._others = others
        self._listeners: list[Listener] = []
        self.endpoints: tuple[Endpoint, ...] = ()  # with their actual ports
        self._open: dict[ServerConnection, float] = {}  # with the time at which each was opened
        self.leaving: dict[ServerConnection, float] = {}
        self._emptied = asyncio.Event()
        self._sweeper: asyncio.TimerHandle | None = None
        self._swept_at = 0.0
        self._local: ServerConnections | None = None
        self._stopped = self._is_local = False
        self._rejection_log = others if isinstance(others, ConnectionSet) else ConnectionSet()

    def __iter__(self) -> Iterator[ServerConnection]:
        return iter(self._open)

    def __len__(self) -> int:
        return len(self._open)

    async def listen(self, endpoint: Endpoint, transport: Transport, accept: ReceiverFactory) -> None:
        """Listen on an additional endpoint. `accept` creates the asyncio protocol for each connection."""
        listener = await transport.listen(endpoint.transport, accept)
        self._listeners.append(listener)
        bound = listener.endpoint
        if endpoint.is_grpc:  # undo `endpoint.transport`, so that clients and registries get a gRPC URL
            labels = {name: value for name, value in bound.labels.items() if name != ALPN}
            bound = dataclasses.replace(bound, scheme=endpoint.scheme, labels=MappingProxyType(labels))
        self.endpoints += (bound,)

    async def listen_locally(self, endpoint: Endpoint, transport: Transport) -> None:
        """Accept the server's calls to itself. They work until `cut_off`, because running handlers may need them."""
        local = ServerConnections(
            self._limits, self._resources, self.table, self._dispatcher, self._report_load, ()
        )
        self._local, local._is_local = local, True
        await local.listen(endpoint, transport, local.accept)

    async def drain_local(self) -> None:
        """Wait until the server's calls to itself have ended."""
        while any(connection.running for connection in self._local or ()):  # noqa: ASYNC110  # nothing signals this
            await asyncio.sleep(0.01)

    def close_local(self) -> list[ServerConnection]:
        """Undo `listen_locally`, and return the connections."""
        if self._local is None:
            return []
        # Stop listening, and then close the open connections.
        self._local.hang_up()
        return self._local.cut_off()

    def hang_up(self, *, forget: bool = False) -> None:
        """Stop listening. A server that has failed to start passes `forget`, which also clears `endpoints`."""
        for listener in self._listeners:
            listener.close()
        if forget:
            self._listeners.clear()
            self.endpoints = ()

    def send_away(self) -> None:
        """Notify all connected clients that the server is shutting down, so that they send new calls elsewhere."""
        for connection in list(self._open):
            connection.send_away("the server is shutting down")
            if connection.session.references is not None:
                connection.session.references.shut_down()

    async def emptied(self) -> None:
        """Wait until all clients have disconnected."""
        while self._open:
            await self._emptied.wait()

    def cut_off(self) -> list[ServerConnection]:
        """Close all connections and cancel their handlers. Returns the connections, which may still be closing."""
        self._stopped = True
        if self._sweeper is not None:
            self._sweeper.cancel()
        cut_off = list(self._open)
        for connection in cut_off:
            if connection.running:
                logger.warning(
                    "%d calls from %s were cancelled at the end of the grace period",
                    connection.running,
                    connection.session.peer_name,
                )
            connection.cut_off("the server has shut down")
        return cut_off + self.close_local()

    async def wait_closed(self) -> None:
        """Wait until the listeners are closed."""
        for listener in self._listeners:
            await listener.wait_closed()

    def accept(self) -> asyncio.BufferedProtocol:
        """Create the asyncio protocol for a new connection."""
        limits = self._limits
        connection = ServerConnection(
            self._resources,
            limits.connection,
            self.table,
            self._dispatcher,
            on_open=self._opened,
            on_closed=self._gone,
        )
        connection.session.guard_against_client(limits.min_ping_interval_s)
        connection.is_local = self._is_local
        connection.session.allows_compression = limits.compression
        connection.session.load = self._report_load
        return connection.session

    def _opened(self, connection: ServerConnection) -> None:
        if self._stopped:  # it was in the middle of a TLS handshake
            connection.session.abort("the server has shut down")
            return
        limits = self._limits
        self._open[connection] = asyncio.get_running_loop().time()
        self._emptied.clear()
        connection.session.keep_alive(limits.keepalive_s, limits.keepalive_timeout_s)
        sock = connection.session.link.get_extra_info("socket")
        if len(self._open) + len(self._others) > limits.max_connections:
            self._refuse(connection, f"has reached its limit of {limits.max_connections:,} connections")
        elif sock is not None and is_among_last(sock.fileno()):
            self._refuse(connection, f"is running out of file descriptors (limit: {descriptor_limit():,})")

    def _refuse(self, connection: ServerConnection, problem: str) -> None:
        connection.refuse(f"the server {problem}; try another server")
        self._rejection_log.log_rejection(problem)

    def _gone(self, connection: ServerConnection) -> None:
        self._open.pop(connection, None)
        self.leaving.pop(connection, None)
        if not self._open:
            self._emptied.set()

    def sweep(self) -> None:
        """Check all connections for timeouts, and schedule the next check.

        This covers the timeouts for the handshake, stalled messages, GOAWAY, connection age and idle connections.
        """
        loop, limits = asyncio.get_running_loop(), self._limits
        now = loop.time()
        for connection, opened_at in list(self._open.items()):
            age_s = now - opened_at
            # After a network stall, a request and its cancellation may arrive together. `expect_late` delays the next
            # handlers by one loop iteration, so that the cancellation is seen first.
            if now - connection.session.heard_at >= _SILENCE_S:
                connection.expect_late()
            if not connection.greeted:
                if age_s >= limits.handshake_timeout_s:
                    connection.session.fail(
                        Code.DEADLINE_EXCEEDED,
                        f"no handshake received within {limits.handshake_timeout_s:g} s",
                    )
            elif connection.session.is_stalled(limits.stall_s):
                reason = f"timed out while receiving a message: no data for {limits.stall_s:g} s"
                connection.session.fail(Code.DEADLINE_EXCEEDED, reason)
            elif connection.session.is_reply_stalled(limits.stall_s):
                connection.session.abort(f"the client has not read its reply for {limits.stall_s:g} s")
            elif connection.session.has_references:
                continue  # neither idle nor too old, because closing it would end the references
            elif connection in self.leaving:
                # A call since the last sweep may be followed by one-way requests that have not been read yet.
                is_idle = connection.running == 0 and connection.idle_since < self._swept_at
                quiet = is_idle and not connection.session.receiving
                asked_at = self.leaving[connection]
                is_overdue = quiet and now - asked_at >= _LEAVING_S
                if is_overdue and not connection.session.is_delivering(asked_at, limits.stall_s):
                    connection.session.close("the client did not disconnect when asked to")
            elif limits.max_age_s is not None and age_s >= limits.max_age_s:
                self._send_away(connection, "the connection has reached its maximum age; please reconnect")
            elif (
                limits.idle_s is not None
                and connection.running == 0
                and not connection.session.receiving
                and now - connection.idle_since >= limits.idle_s
            ):
                self._send_away(connection, "the connection was idle for too long; connect again when needed")
        self._swept_at = now
        self._sweeper = loop.call_later(min(1.0, limits.handshake_timeout_s / 2), self.sweep)

    def _send_away(self, connection: ServerConnection, reason: str) -> None:
        self.leaving[connection] = asyncio.get_running_loop().time()
        connection.send_away(reason)
