"""`ResumableCall`, an event stream that a plain EventSource resumes.

An EventSource reconnects after every response with status 200, and sends the last ID that it has received. It gives up
after any other status. So the ID holds all of a subscription's state. It is a cursor as JSON, `null` if the stream has
begun without a cursor, or `end` if the subscription is over. As JSON, any string is one line of ASCII that differs from
those two.
"""

import json
import math
from json.encoder import encode_basestring_ascii
from typing import Any, Final

import msgspec

from rpcfw._core.codec import MessageError
from rpcfw._core.interface.resumable import NO_CURSOR
from rpcfw._core.runtime.rng import new_rng
from rpcfw._protocols.dispatcher import ServedMethod
from rpcfw._protocols.http.calls import HttpCall
from rpcfw._protocols.http.errors import HttpError
from rpcfw.errors import Code, RpcError

_RECONNECT_MS: Final = (500, 2000)
"""The range of an EventSource's delay before it resumes. Browsers add no jitter of their own."""


class ResumableCall(HttpCall, eq=False):
    """A call of a `resumable` method that responds with server-sent events.

    Attributes:
        first_id: The ID that precedes the first event. It is empty until the arguments have been read.
        has_items: Whether an item has been encoded, whose ID replaces `first_id`.
    """

    first_id: bytes = b""
    has_items: bool = False

    @property
    def _last_id(self) -> str:
        return self.exchange.headers.get("last-event-id", "")

    def begin(self) -> None:
        """Start the call, unless the client has already received the end of the subscription."""
        if self._last_id == "end":
            # This status stops an EventSource without an error in the browser's console.
            self.exchange.respond(204, (("cache-control", "no-store"),), b"")
        else:
            super().begin()

    def _read(self, method: ServedMethod) -> tuple[Any, ...]:
        arguments = [*super()._read(method)]
        index = self.codec.cursor_index
        if self._last_id == "null":
            raise RpcError(Code.FAILED_PRECONDITION, f"{method.path}: {NO_CURSOR}")
        if self._last_id:  # it is newer than the cursor in the URL, which an EventSource never changes
            try:
                arguments[index] = self.codec.decode_cursor(self._last_id.encode())
            except MessageError as error:
                message = f"{method.path}: Last-Event-ID must be the unchanged ID of an event; {error}"
                raise RpcError(Code.INVALID_ARGUMENT, message, {"field": "Last-Event-ID"}) from None
        self.first_id = json.dumps(arguments[index]).encode()
        return tuple(arguments)

    def announce_cursor(self, cursor: bytes) -> None:
        """Set the ID of a stream that has no cursor yet."""
        if self.first_id == b"null" and not self.has_items:
            self.first_id = cursor
            if self.exchange.started:
                self.exchange.write(_cursor_event(cursor))
        self._start_stream()

    def _frame(self, item: Any) -> bytes:
        codec = self.codec
        event = codec.encode_event(item)
        self.has_items = True
        # For speed, an attribute of the declared type needs no further call.
        cursor: Any = getattr(item, codec.cursor_field, None)
        if type(cursor) is not codec.cursor_type:
            cursor = self._cursor_of(item)
        if codec.cursor_type is int:
            return b"id: %d\n%b" % (cursor, event)
        return b"id: %b\n%b" % (encode_basestring_ascii(cursor).encode(), event)

    def _cursor_of(self, item: Any) -> object:
        """Return an item's cursor as its declared type. A database may supply a UUID or a Decimal instead."""
        cursor = self.codec.cursor_of(item)
        if isinstance(cursor, self.codec.cursor_type):
            return cursor
        plain = msgspec.to_builtins(cursor, builtin_types=[bytes])  # base64 would be another cursor
        return msgspec.convert(plain, self.codec.cursor_type, strict=False)

    def _start_stream(self) -> None:
        if not self.exchange.started:
            super()._start_stream()
            # By the HTML standard, a client forgets its last ID unless the new response repeats it.
            first_id = self.first_id or self._last_id.encode()
            event = _cursor_event(first_id) if first_id else b""
            self.exchange.write(event + _retry_field(0))

    def _end_stream(self, last: bytes) -> None:
        super()._end_stream(b"id: end\n" + last)

    def _send_error(self, method: ServedMethod | None, error: Exception) -> None:
        """Make the client resume after a temporary error, and send a final one as the event `failure`."""
        status, _, body = response = self._error_response(method, error)
        if isinstance(error, RpcError) and _is_temporary(error):
            self._interrupt(error.details.get("retry_after_s"))
        elif self.exchange.started or not (status in (401, 403) or self._is_rejection(error)):
            self._end_stream(b"event: failure\ndata: %b\n\n" % body)
        else:
            self._respond_with_error(*response)

    def _is_rejection(self, error: Exception) -> bool:
        """Return whether an error rejects the request itself. A page cannot read the body of such a response."""
        if not isinstance(error, RpcError) or error.executed is not False:
            return False
        return not (self._last_id == "null" and error.code is Code.FAILED_PRECONDITION)

    def _interrupt(self, wait_s: object) -> None:
        """Send status 200 and an incomplete body. Clients other than EventSource take a complete body for the end."""
        if self.first_id == b"null":
            # If the stream has not opened yet, the client can begin again and miss nothing.
            self.first_id = b""
        self._start_stream()
        if isinstance(wait_s, int | float) and 0 < wait_s < math.inf:
            self.exchange.write(_retry_field(wait_s))
        self.exchange.interrupt()


def _is_temporary(error: RpcError) -> bool:
    # An HttpError with RESOURCE_EXHAUSTED means that the request is too large, which a retry does not change.
    is_overload = error.code is Code.RESOURCE_EXHAUSTED and not isinstance(error, HttpError)
    return error.code is Code.UNAVAILABLE or (is_overload and error.executed is False)


def _cursor_event(cursor: bytes) -> bytes:
    # Firefox and Safari ignore an ID without data. This field has no colon, so Hey API does not yield it as an item.
    return b"id: %b\nevent: rpcfw-cursor\ndata\n\n" % cursor


def _retry_field(wait_s: float) -> bytes:
    return b"retry: %d\n\n" % (1000 * wait_s + new_rng().randint(*_RECONNECT_MS))
