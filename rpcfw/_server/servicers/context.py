"""`ServicerContext`, the `context` argument of a grpcio servicer's methods.

Existing servicers and interceptors must run unchanged, so the public methods imitate grpcio, including the differences
between its sync and async servers. `calls.py` uses the private ones to run the call.
"""

import asyncio
import contextvars
import ipaddress
import itertools
import math
import threading
import types
from collections.abc import Awaitable, Callable, Iterator, Mapping
from typing import Any, Final, NamedTuple, NoReturn, Self

from google.rpc import status_pb2

from rpcfw._core.call import current_call, hooks_of, serving
from rpcfw._core.items import aclosing
from rpcfw._core.metadata import grouped, parts_of
from rpcfw._core.response_changes import Part, record_change
from rpcfw._core.results import context_of
from rpcfw._core.text.logs import get_logger
from rpcfw._core.uploads import LoopBridge
from rpcfw._protocols.grpc.server.calls import GrpcCall
from rpcfw._protocols.grpc.server.metadata import _pairs
from rpcfw._protocols.grpc.status import error_with_details
from rpcfw._protocols.http.errors import EXECUTED
from rpcfw._protocols.http.headers import RESERVED_METADATA
from rpcfw._server.servicers.reads import RequestReads
from rpcfw.errors import Code, RpcError

logger = get_logger("rpcfw")

_DETAILS_TRAILER: Final = "grpc-status-details-bin"
_HEADERS: Final = {key: header for header, key in RESERVED_METADATA.items()}
"""The header names of the metadata that rpcfw keeps under reserved keys."""
_UNWIND_S: Final = 1.0
"""The time for a handler to end by itself after its call has failed in another task or thread."""
_NAME_KINDS: Final = {"DNS": "peer_dns", "IP Address": "peer_ip", "URI": "peer_uri", "email": "peer_email"}
_IDENTITY_KEYS: Final = ("x509_subject_alternative_name", "x509_common_name")
"""The entries of `auth_context` that can identify a peer, in order of preference."""


class Metadatum(NamedTuple):
    """One header of a request."""

    key: str
    value: str | bytes


class CallDetails(NamedTuple):
    """The description of a call that an interceptor receives."""

    method: str
    invocation_metadata: tuple[Metadatum, ...]


class AsyncRequests:
    """The request stream of an async method. Unlike a generator, it can still be read after a read was cancelled."""

    def __init__(self, context: ServicerContext) -> None:
        self._context = context

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Any:
        request = await self._context._next_request(None)
        if request is None:
            raise StopAsyncIteration
        return request

    async def aclose(self) -> None:
        # Leaving the block closes the stream.
        async with aclosing(self._context._reads.requests):
            pass


class BlockingRequests(itertools.chain[Any]):
    """The request stream of a sync method. grpcio's also has the method `next`."""

    def next(self) -> Any:
        return next(self)


def _normalized(metadata: Any) -> list[Any]:
    """Return the pairs that grpcio sends. It accepts bytes for every key and for text values."""

    def text(part: Any) -> Any:
        return part.decode(errors="replace") if isinstance(part, bytes) else part

    pairs = [(text(key), value) for key, value in _pairs(metadata or ())]
    return [
        (key, value if key.endswith("-bin") else text(value))
        for key, value in pairs
        if key != "grpc-internal-encoding-request"  # an option of grpcio, not a header
    ]


def _certificate_properties(certificate: Mapping[str, Any]) -> dict[str, list[str]]:
    """Return the names in a certificate from `ssl.SSLSocket.getpeercert`, under grpcio's keys."""
    subject = [pair for part in certificate.get("subject", ()) for pair in part]
    names = [
        # `ssl` writes IPv6 addresses in full. Shorten them, such as 0:0:0:0:0:0:0:1 to ::1.
        (kind, str(ipaddress.ip_address(name.strip())) if kind == "IP Address" else name)
        for kind, name in certificate.get("subjectAltName", ())
        if kind in _NAME_KINDS
    ]
    by_kind = {key: [name for kind, name in names if kind == wanted] for wanted, key in _NAME_KINDS.items()}
    uris = by_kind["peer_uri"]
    return {
        "peer_spiffe_id": uris if len(uris) == 1 and uris[0].startswith("spiffe://") else [],
        **by_kind,
        "x509_subject_alternative_name": [name for _, name in names],
        "x509_common_name": [name for key, name in subject if key == "commonName"],
    }


class ServicerContext:
    """The methods of both `grpc.ServicerContext` and `grpc.aio.ServicerContext`, for a call over any protocol."""

    def __init__(self, grpc: Any, reads: RequestReads, send: Callable[[Any], Awaitable[None]]) -> None:
        self._grpc, self._reads, self._send = grpc, reads, send
        self._call = current_call()
        self._loop = asyncio.get_running_loop()
        self._loop_thread_id = threading.get_ident()
        self._code: Any = None
        self._details = ""
        self._trailers: Any = ()
        self._first_abort: tuple[Any, str, Any] | None = None  # its code, details and trailers
        self._read_error: RpcError | None = None
        self._callbacks: list[Callable[[], object]] = []
        self._bridge = LoopBridge(grpc.RpcError)
        self._is_done = self._is_cancelled = False
        # Whether the handler is sync, and so expects the behavior of grpcio's sync server.
        self._is_blocking = False
        # If `calls.py` sets `_tracks_entry`, `_has_entered` records whether the interceptors let the method start.
        self._tracks_entry = self._has_entered = False
        # Keep this call's context variables, because a servicer may use this object while it handles another call.
        self._variables = contextvars.copy_context()
        self._task: asyncio.Task[Any] | None = None
        # Cancelling this future ends the call, even if its handler has not returned.
        self._interrupted: asyncio.Future[None] = self._loop.create_future()

    @property
    def _dispatcher(self) -> Any:
        server_context: Any = self._call.server_context
        _, dispatcher = server_context.locate()
        return dispatcher

    # The request

    def invocation_metadata(self) -> tuple[Metadatum, ...]:
        request = hooks_of(self._call.server_context)._http_request()
        raw = () if request is None else request.raw_headers
        sent = grouped((key.decode(errors="replace"), value.decode(errors="replace")) for key, value in raw)
        found: list[Metadatum] = []
        for key, value in self._call.metadata.items():
            # Omit `host`, which is a pseudo-header in gRPC, and the reserved keys (":...") that have no header name.
            if key not in _HEADERS and (key == "host" or key[0] == ":"):
                continue
            # grpcio lists a repeated header once per value, whereas rpcfw joins the values. Use the original ones,
            # unless a middleware has replaced the header.
            is_unchanged = key in sent and ", ".join(sent[key]) == value
            parts = sent[key] if is_unchanged else parts_of(value)
            for part in parts:
                # An idempotency key can be bytes, but grpcio only has bytes in headers that end in "-bin".
                shown = part.hex() if key in _HEADERS and isinstance(part, bytes) else part
                found.append(Metadatum(_HEADERS.get(key, key), shown))
        return tuple(found)

    def peer(self) -> str:
        # The address may be followed by a space and the subject of the client's certificate.
        host, _, port = self._call.peer.partition(" ")[0].rpartition(":")
        if not port.isdigit():
            return "unix:"
        # grpcio percent-encodes the brackets around an IPv6 address.
        return f"ipv6:%5B{host}%5D:{port}" if ":" in host else f"ipv4:{host}:{port}"

    def auth_context(self) -> dict[str, list[bytes]]:
        context = self._call.server_context
        certificate = {} if context is None else context.certificate
        is_secure = hooks_of(context)._uses_tls() or bool(certificate)
        found = {
            "transport_security_type": ["ssl" if is_secure else "insecure"],
            "security_level": ["TSI_PRIVACY_AND_INTEGRITY" if is_secure else "TSI_SECURITY_NONE"],
            **_certificate_properties(certificate),
        }
        return {key: [value.encode() for value in values] for key, values in found.items() if values}

    def peer_identity_key(self) -> str | None:
        return next((key for key in _IDENTITY_KEYS if key in self.auth_context()), None)

    def peer_identities(self) -> list[bytes] | None:
        return self.auth_context().get(self.peer_identity_key() or "")

    def time_remaining(self) -> float | None:
        if self._call.deadline == math.inf:  # grpcio's blocking server returns a large number
            return 2.0**63 if self._is_blocking else None
        return max(self._call.remaining_s(self._loop), 0.0)

    async def read(self) -> Any:
        return await self._next_request(self._grpc.aio.EOF)

    async def _next_request(self, default: object) -> Any:
        """Return the next request, or `default` after the last one."""
        try:
            return await self._reads.next(default)
        except RpcError as error:
            # Servicers often catch this error and assume that the caller has left. The call must still fail.
            if self.is_active():
                self._read_error = error
                self._interrupt_later()
            raise

    def _request_stream(self) -> BlockingRequests | AsyncRequests:
        return BlockingRequests(self._blocking_requests()) if self._is_blocking else AsyncRequests(self)

    def _blocking_requests(self) -> Iterator[Any]:
        try:
            while (request := self._bridge.wait(self._next_request(None))) is not None:
                yield request
        except RpcError as error:
            raise self._grpc.RpcError(error.message) from error

    # The response

    async def write(self, message: Any) -> None:
        if not self.is_active():
            raise self._grpc.aio.UsageError("the call has ended")
        await self._send(message)

    def send_initial_metadata(self, initial_metadata: Any) -> Awaitable[None] | None:
        async def send() -> None:
            self._variables.run(self._add_metadata, "headers", _normalized(initial_metadata))

        if threading.get_ident() == self._loop_thread_id:
            # An async method awaits the result. A sync method is in another thread, and blocks below.
            return send()
        self._bridge.wait(send())
        return None

    def _add_metadata(self, part: Part, pairs: list[Any]) -> None:
        # `context_of` removes a middleware's wrapper. If it finds no `ServerContext`, use the call's context as it is.
        record_change(context_of(self._call) or self._call.server_context, (part, pairs))

    def set_trailing_metadata(self, trailing_metadata: Any) -> None:
        self._trailers = tuple(_pairs(trailing_metadata or ()))

    def trailing_metadata(self) -> Any:
        return self._trailers

    def set_code(self, code: Any) -> None:
        self._code = code

    def code(self) -> Any:
        return self._code

    def set_details(self, details: str | bytes) -> None:
        self._details = details.decode(errors="replace") if isinstance(details, bytes) else details

    def details(self) -> str | bytes | None:
        return (self._details.encode() or None) if self._is_blocking else self._details

    @property
    def _state(self) -> Any:
        """The private state of grpcio's blocking context, which py-grpc-prometheus reads."""
        return types.SimpleNamespace(
            client="cancelled" if self._is_cancelled else "open", code=self._code, details=self.details()
        )

    def abort(self, code: Any, details: str = "", trailing_metadata: Any = ()) -> NoReturn:
        """Raise at once, so that the call fails with or without `await`, even if the servicer catches the error."""
        self._code = code
        self.set_trailing_metadata(trailing_metadata or self._trailers)
        self.set_details(details or self._details)
        self._first_abort = self._first_abort or (code, self._details, self._trailers)
        if not self._is_in_handler():  # the exception below will not end the handler
            self._loop.call_soon_threadsafe(self._interrupt_later)
        if self._is_blocking:
            raise Exception  # as in grpcio, because interceptors recognize an abort by this exact class
        raise self._grpc.aio.AbortError("the servicer aborted the call")

    def _is_in_handler(self) -> bool:
        if threading.get_ident() == self._loop_thread_id:
            return asyncio.current_task() is self._task
        # The handler's thread has a current call, unlike a thread that the servicer has started itself.
        return serving() is not None

    def abort_with_status(self, status: Any) -> NoReturn:
        self.abort(status.code, status.details, status.trailing_metadata)

    def set_compression(self, compression: Any) -> None:
        call = self._call.server_context
        # Compression is announced in the headers, so it cannot be turned on after they have been sent.
        if isinstance(call, GrpcCall) and not (compression and call.has_headers):
            accepted = call.exchange.headers.get("grpc-accept-encoding", "")
            call.use_gzip = bool(compression) and "gzip" in accepted

    def disable_next_message_compression(self) -> None:
        # Unlike in grpcio, compression also stays off for the later messages of the call.
        self.set_compression(None)

    # The end of the call

    def cancel(self) -> None:
        if self._first_abort is None:
            self._first_abort = (Code.CANCELLED, "CANCELLED", ())  # the same text as in grpcio
        self._loop.call_soon_threadsafe(self._interrupted.cancel)

    def is_active(self) -> bool:
        return not (self._is_done or self._first_abort or self._read_error)

    def done(self) -> bool:
        return not self.is_active()

    def cancelled(self) -> bool:
        return self._is_cancelled

    def add_callback(self, callback: Callable[[], object]) -> bool:
        self._callbacks.append(callback)
        return not self._is_done

    def add_done_callback(self, callback: Callable[[Any], object]) -> None:
        self.add_callback(lambda: callback(self))

    def _interrupt_later(self) -> None:
        self._loop.call_later(_UNWIND_S, self._interrupted.cancel)

    def _end(self, *, is_cancelled: bool) -> None:
        """Wake the threads that wait for the event loop, and run the callbacks."""
        self._is_done = True
        self._is_cancelled = is_cancelled
        self._bridge.close()
        if is_cancelled:
            self._reads.stop_at(self._loop.time() + _UNWIND_S)
        # Use the loop's default executor, because all threads of the server's pool may be waiting for a callback.
        if self._callbacks and self._is_blocking:
            self._loop.run_in_executor(None, self._variables.copy().run, self._run_callbacks)
        else:
            self._run_callbacks()

    def _run_callbacks(self) -> None:
        for callback in self._callbacks:
            try:
                callback()
            except Exception:
                logger.exception("%s: a callback of the servicer's context failed", self._call.method.path)

    def _conclude(self, failure: BaseException | None) -> RpcError | None:
        """Add the trailers to the response, and return the error for the status that the servicer has set.

        Args:
            failure: The exception that the servicer has raised.
        """
        if self._read_error is not None:
            return self._read_error
        servicer_code, message, trailers = self._code, self._details, self._trailers
        # grpcio's sync server lets a servicer change the status after an abort. In its async server, an abort is final.
        uses_latest_status = self._is_blocking and servicer_code
        if self._first_abort and not uses_latest_status:
            servicer_code, message, trailers = self._first_abort
        pairs: list[Any] = _normalized(trailers)
        # rpcfw writes these two trailers itself. A servicer may have copied them from the error of another call.
        if custom := [pair for pair in pairs if pair[0] not in (_DETAILS_TRAILER, EXECUTED)]:
            self._add_metadata("trailers", custom)
        # The value of a `StatusCode` is a pair, such as (5, "not found"). OK has the number 0.
        number = servicer_code.value[0] if isinstance(servicer_code, self._grpc.StatusCode) else servicer_code
        # Without a status code, the servicer's details still become the message for an exception other than RpcError.
        explains_failure = message and failure is not None and not isinstance(failure, RpcError)
        if not (number or self._first_abort or explains_failure):
            return None
        if isinstance(call := self._call.server_context, GrpcCall):
            call.has_servicer_status = True
        details = status_pb2.Status.FromString(dict(pairs).get(_DETAILS_TRAILER, b"")).details
        code = Code(number or Code.UNKNOWN)
        if _DETAILS_TRAILER in dict(pairs):
            return error_with_details(code, message, *details)
        return RpcError(code, message)
