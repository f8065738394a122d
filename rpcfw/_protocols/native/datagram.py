"""Support for sending one-way calls and heartbeats as datagrams."""

# Each datagram holds one frame, and there is no handshake.
# Each request carries its method name, because no method numbers were negotiated. Calls that expect a reply are
# rejected, and a lost datagram means a lost call. This module also decides whether an endpoint uses datagrams or
# connections.

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from typing import Any, Final

from rpcfw._core.call import MAX_TIMEOUT_S, Call
from rpcfw._core.endpoint import Endpoint
from rpcfw._core.idempotency_keys import KEY, KeyedMetadata
from rpcfw._core.metadata import Metadata, pack_metadata, unpack_metadata
from rpcfw._core.method_codec import codec_of
from rpcfw._core.text.logs import get_logger
from rpcfw._core.text.repeats import counting_repeats
from rpcfw._protocols.dispatcher import Dispatcher, ServedMethod, ServerContext
from rpcfw._protocols.native.wire.frames import (
    BY_NAME,
    END,
    HEADER,
    HEADER_BYTES,
    METADATA,
    METHOD_NAME,
    ONEWAY,
    PING,
    PONG,
    REQUEST,
    frame,
    seconds_of,
    split_metadata,
    ticks_of,
    with_metadata,
)
from rpcfw.errors import Code, ProtocolError, RpcError
from rpcfw.transport import DatagramLink, DatagramListener, DatagramTransport, Transport

logger = get_logger("rpcfw")


SCHEME: Final = "udp"


def has_transport(endpoint: Endpoint, transports: Mapping[str, Transport]) -> bool:
    """Return whether `transports` supports an endpoint's URL scheme. Always True for datagram endpoints."""
    return endpoint.transport.scheme in transports or endpoint.scheme == SCHEME


class DatagramChannel:
    """A client's channel for one-way calls over datagrams."""

    def __init__(self, endpoint: Endpoint) -> None:
        self.endpoint = endpoint
        # This stays 0, because a call ends as soon as its datagram is sent.
        self.in_flight = 0
        # In a `Channel`, `sole` is the only open connection. None keeps calls off the cluster's fast path.
        self.sole = None
        self._link: DatagramLink | None = None
        self._receiver = _Pongs()
        self._pings = 0
        self._closed = False
        self._opening = asyncio.Lock()

    async def handler(self, call: Call) -> None:
        """Send a one-way call. Raises RpcError UNIMPLEMENTED for any other call."""
        spec = call.method
        if codec_of(spec).has_references:
            message = (
                f"{spec.path} passes objects by reference, which requires a connection; use a tcp:// endpoint"
            )
            raise RpcError(Code.UNIMPLEMENTED, message, executed=False)
        if not spec.oneway:
            raise RpcError(
                Code.UNIMPLEMENTED,
                f"{spec.path} expects a reply, but {self.endpoint.address} supports only one-way calls; use a "
                "tcp:// endpoint instead",
                executed=False,
            )
        link = await self._opened()
        loop = asyncio.get_running_loop()
        body = codec_of(spec).encode_arguments(call.arguments)
        if call.traffic is not None:
            call.traffic.request(self.endpoint.address, len(body))
        metadata = pack_metadata({**call.metadata, METHOD_NAME: spec.path})
        data = with_metadata(metadata, body)
        # 0 means no timeout, which also replaces a timeout that is too long for the header.
        extra = ticks_of(left_s) if (left_s := call.remaining_s(loop)) <= MAX_TIMEOUT_S else 0
        link.send(frame(REQUEST, END | METADATA | ONEWAY, BY_NAME, 0, extra, data))

    __call__ = handler

    async def ping(self) -> float:
        """Return the round-trip time in seconds. Use a timeout, because this waits forever if a datagram is lost."""
        link, loop = await self._opened(), asyncio.get_running_loop()
        self._pings = number = (self._pings + 1) & 0xFFFF_FFFF
        waiter = self._receiver.waiting[number] = loop.create_future()
        started = loop.time()
        link.send(frame(PING, 0, 0, 0, number))
        try:
            return float(await waiter) - started
        finally:
            self._receiver.waiting.pop(number, None)

    async def close(self) -> None:
        """Close the socket."""
        self._closed = True
        if self._link is not None:
            self._link.close()

    async def _opened(self) -> DatagramLink:
        if self._link is None or self._link.is_closing():
            async with self._opening:
                if self._closed:
                    raise RpcError(Code.UNAVAILABLE, "this client is closed", executed=False)
                if self._link is None or self._link.is_closing():
                    self._link = await DatagramTransport().connect(self.endpoint, lambda: self._receiver)
        return self._link


class _Pongs(asyncio.DatagramProtocol):
    def __init__(self) -> None:
        self.waiting: dict[int, asyncio.Future[float]] = {}

    def datagram_received(self, data: bytes, addr: Any) -> None:
        if len(data) < HEADER_BYTES:
            return
        _, kind, _, _, _, extra = HEADER.unpack_from(data)
        waiter = self.waiting.get(extra)
        if kind == PONG and waiter is not None and not waiter.done():
            waiter.set_result(asyncio.get_running_loop().time())

    def error_received(self, exc: Exception) -> None:
        logger.debug("datagram not delivered: %s", exc)


class DatagramServer(asyncio.DatagramProtocol):
    """Answers heartbeats and runs one-way calls from datagrams, within the server's limits."""

    def __init__(self, dispatcher: Dispatcher) -> None:
        self._dispatcher = dispatcher
        self._transport: asyncio.DatagramTransport | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = transport  # type: ignore[assignment]  # always a datagram transport

    def datagram_received(self, data: bytes, addr: Any) -> None:
        try:
            self._take(data, addr)
        except (ProtocolError, RpcError) as error:
            self._dispatcher.refused += 1
            logger.debug("datagram from %s rejected: %s", addr, error)

    def error_received(self, exc: Exception) -> None:
        logger.debug("datagram not delivered: %s", exc)

    def _take(self, data: bytes, addr: Any) -> None:
        if len(data) < HEADER_BYTES:
            raise ProtocolError(
                f"datagram too short: expected at least {HEADER_BYTES} bytes, got {len(data)}"
            )
        length, kind, flags, _, _, extra = HEADER.unpack_from(data)
        if length != len(data) - HEADER_BYTES:
            raise ProtocolError(
                f"invalid datagram length: expected a body of {length} bytes, got {len(data) - HEADER_BYTES}"
            )
        if kind == PING:
            assert self._transport is not None
            self._transport.sendto(frame(PONG, 0, 0, 0, extra), addr)
            return
        if kind != REQUEST or not flags & ONEWAY or not flags & METADATA:
            raise ProtocolError(
                "a datagram must contain either a PING or a one-way request with a method name"
            )
        self._request(extra, data[HEADER_BYTES:], addr)

    def _request(self, extra: int, body: bytes, addr: Any) -> None:
        metadata, rest = split_metadata(body, self._dispatcher.settings.max_metadata_bytes)
        entries = unpack_metadata(metadata)
        path = str(entries.get(METHOD_NAME, ""))
        if KEY in entries:
            # The dispatcher recognizes metadata with an idempotency key by this type.
            metadata = KeyedMetadata(metadata)

        def read(method: ServedMethod) -> Any:
            if not method.spec.oneway:
                message = f"{method.spec.path} expects a reply, but UDP supports only one-way calls"
                raise RpcError(Code.UNIMPLEMENTED, message)
            # Without a connection, there is no GOAWAY to stop the sender. Only logs and observers see this error.
            if self._dispatcher.draining:
                raise RpcError(Code.RESOURCE_EXHAUSTED, "the server is not accepting new calls")
            plan = method.codec.arguments
            try:
                return plan.decode(rest)
            except Exception as error:
                raise plan.decoding_error(error, rest) from None

        context = _Datagram(addr, request_bytes=len(rest))
        timeout_s = seconds_of(extra) if extra else None
        self._dispatcher.dispatch(
            context, path, read, timeout_s=timeout_s, metadata=metadata, defer_read=True
        )


class Datagrams:
    """Opens and closes the datagram sockets on which a server receives heartbeats and one-way calls.

    Args:
        dispatcher: runs the calls.
    """

    def __init__(self, dispatcher: Dispatcher) -> None:
        self._dispatcher = dispatcher
        self._listening: list[DatagramListener] = []

    @property
    def endpoints(self) -> tuple[Endpoint, ...]:
        """The endpoints that the server listens on, with their actual port numbers."""
        return tuple(listener.endpoint for listener in self._listening)

    async def listen(self, endpoint: Endpoint) -> None:
        """Listen on an endpoint."""
        listener = await DatagramTransport().listen(endpoint, lambda: DatagramServer(self._dispatcher))
        self._listening.append(listener)

    def close(self, *, forget: bool = False) -> None:
        """Stop listening. A server that has failed to start passes `forget`, which also clears `endpoints`."""
        for listener in self._listening:
            listener.close()
        if forget:
            self._listening.clear()


class _Datagram(ServerContext):
    """The server context of a call that arrived in a datagram. No reply is sent."""

    address: Any

    @property
    def peer(self) -> str:
        address = self.address
        return f"{address[0]}:{address[1]}" if isinstance(address, tuple) else str(address)

    def set_reply_metadata(self, metadata: Metadata) -> None:
        raise RpcError(Code.FAILED_PRECONDITION, "cannot set reply metadata on a one-way call")

    async def reply(self, method: ServedMethod, result: Any) -> None:
        pass

    def fail(self, method: ServedMethod | None, error: Exception, *, refused: bool) -> None:
        path = method.spec.path if method is not None else "a call"
        if refused:
            logger.debug("%s in a datagram from %s was rejected: %s", path, self.peer, error)
        # No caller receives the error, so log it if it is a declared error or the handler's own `RpcError`, which has
        # `executed=True`. Skip an `RpcError` without `executed`: `caller_error` creates one for an undeclared
        # exception, which it has already logged.
        elif not isinstance(error, RpcError) or error.executed:
            counting_repeats(logger, path, error).error(
                "%s failed: %s: %s", path, type(error).__name__, error, exc_info=error
            )
