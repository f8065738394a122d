"""Reads multipart and URL-encoded forms as they arrive. One file can be passed on as the method's stream."""

# pyright: reportGeneralTypeIssues=false
# Pyright puts the base's keyword-only fields before those of FormCall, but msgspec puts them last.

import asyncio
import logging
from collections.abc import Awaitable
from typing import Any, Final

import msgspec

from rpcfw._core.budget import LARGE_BYTES
from rpcfw._protocols.dispatcher import ServedMethod
from rpcfw._protocols.http.calls import HttpCall, body_too_large
from rpcfw._protocols.http.codec import OperationCodec
from rpcfw._protocols.http.context import File
from rpcfw._protocols.http.encodings import MULTIPART, URLENCODED
from rpcfw._protocols.http.errors import HttpError, InvalidRequest, fail_request
from rpcfw._protocols.http.exchange import header_text
from rpcfw._protocols.http.parts.form import MAX_FORM_TEXT_BYTES, FormParts, form_text_too_large
from rpcfw._protocols.http.urlencoded import parse_pairs
from rpcfw.errors import Code, InterfaceError, RpcError

_MAX_PARTS: Final = 1000
_MAX_FRAMING_BYTES: Final = 256 * 1024
"""The limit for the boundaries and headers of all parts, some of which are parsed byte by byte."""
_TRUNCATED: Final = "it ends before its closing boundary"
_MISSING: Final = {"type": "missing", "msg": "Field required", "input": None}
_SILENT_LOGGER: Final = logging.Logger("multipart", logging.CRITICAL)  # noqa: LOG001  # must not inherit any handlers


def multipart_module(where: str = "") -> Any:
    """Import python-multipart. Raises InterfaceError if it is not installed."""
    try:
        from python_multipart import multipart
    except ImportError:
        raise InterfaceError(
            f"{where}: forms require python-multipart; run: pip install 'rpcfw[http]'"
        ) from None
    return multipart


class MultipartReader:
    """Parses a multipart body. python-multipart calls the methods whose names start with ``on_``.

    Attributes:
        parts: The complete parts, up to the streamed file.
        size: The number of bytes that have been kept in memory.
        file: The name and type of the streamed file, once it has begun.
        is_complete: Whether the closing boundary has arrived.
    """

    def __init__(self, content_type: str, codec: OperationCodec) -> None:
        self.parts: FormParts = {}
        self.file: File | None = None
        self.size = 0
        self._part_count = 0
        self._framing_bytes = 0
        self.is_complete = self._is_streaming = False
        self._codec = codec
        self._module = multipart_module()
        self._headers: dict[bytes, bytes] = {}
        self._header_name = self._header_value = b""
        self._name = self._filename = self._content_type = ""  # of the part that is being read
        self._data = bytearray()
        self._streamed: list[bytes] = []
        if not (boundary := self._module.parse_options_header(content_type)[1].get(b"boundary")):
            raise ValueError("the Content-Type header has no boundary; let your HTTP client set that header")
        callbacks = {name: getattr(self, name) for name in vars(MultipartReader) if name.startswith("on_")}
        self._parser: Any = self._module.MultipartParser(boundary, callbacks)
        self._parser.logger = _SILENT_LOGGER  # it would log a warning for each invalid request

    def feed(self, data: bytes) -> bytes:
        """Parse more of the body, and return its data for the streamed file. Raises ValueError or HttpError."""
        for start in range(0, len(data), LARGE_BYTES):
            piece = data[start : start + LARGE_BYTES]
            self._framing_bytes += len(piece)  # `on_part_data` subtracts the bytes that turn out to be values
            self._parser.write(piece)
            if self._framing_bytes > _MAX_FRAMING_BYTES:
                raise HttpError(
                    413, f"the form has more than {_MAX_FRAMING_BYTES:,} bytes outside of its values"
                )
        streamed, self._streamed = self._streamed, []
        return b"".join(streamed)

    def close(self) -> None:
        """Release the data, and the parser, which refers to this object."""
        self._parser, self.parts, self._data, self._streamed = None, {}, bytearray(), []

    def on_header_field(self, data: bytes, start: int, end: int) -> None:
        self._header_name += data[start:end]

    def on_header_value(self, data: bytes, start: int, end: int) -> None:
        self._header_value += data[start:end]

    def on_header_end(self) -> None:
        self._headers[self._header_name.lower()] = self._header_value.strip()
        self._header_name = self._header_value = b""

    def on_headers_finished(self) -> None:
        headers, self._headers = self._headers, {}
        self._part_count += 1
        if self._part_count > _MAX_PARTS:
            raise _too_many_fields()
        options = self._module.parse_options_header(headers.get(b"content-disposition"))[1]
        if b"name" not in options:
            raise ValueError("a part has no Content-Disposition header with a name")
        if headers.get(b"content-transfer-encoding", b"").lower() not in (b"", b"binary", b"8bit", b"7bit"):
            raise ValueError("Content-Transfer-Encoding is not supported; send the raw bytes")
        name = header_text(options[b"name"])
        filename = header_text(options.get(b"filename", b""))
        self._content_type = headers.get(b"content-type", b"").decode()
        self._name = name
        self._filename = filename
        if self.file is None:
            self.size += len(name) + len(filename) + len(self._content_type)
        elif self._codec.reads_field(name):
            raise _field_error(
                name, "this field follows the streamed file; send one file, after the other fields"
            )
        stream = self._codec.stream
        # A part without a filename is text, or a file input that the user has left empty.
        self._is_streaming = bool(stream and name == stream.name and filename)
        if self._is_streaming:
            self.file = File(self._filename, self._content_type, b"")

    def on_part_data(self, data: bytes, start: int, end: int) -> None:
        self._framing_bytes -= end - start
        if self._is_streaming:
            self._streamed.append(data[start:end])
        elif self.file is None:
            self._data += data[start:end]
            self.size += end - start

    def on_part_end(self) -> None:
        if self.file is None:
            self.parts.setdefault(self._name, []).append(
                File(self._filename, self._content_type, bytes(self._data))
            )
            self._data.clear()

    def on_end(self) -> None:
        self.is_complete = True


class FormCall(HttpCall, eq=False):
    """A call whose request is a form. The handler starts at the end of the form, or where its streamed file begins.

    Attributes:
        parses_after_login: Whether a multipart body is kept whole, to be parsed once `Login` has accepted the caller.
    """

    reader: MultipartReader | None = None
    # The name and type of the streamed file, once it has begun. `current_request` passes them to the handler.
    file: File | None = None
    parses_after_login: bool = False
    # Set when a form with a streamed file has arrived completely. See `_until_received`.
    received: asyncio.Event = msgspec.field(default_factory=asyncio.Event)

    def begin(self) -> None:
        """Start receiving the form."""
        self.exchange.listener = self
        self.parses_after_login = self.codec.stream is None and self.awaits_login()
        self.exchange.resume_body()

    def on_body(self, data: bytes) -> None:
        """Parse the next part of the form."""
        try:
            if self.content_type[0] == MULTIPART and self.parses_after_login:
                self._append(data)
            elif self.content_type[0] == MULTIPART:
                self._feed(data)
            elif self.content_type[0] != URLENCODED:
                raise HttpError(415, f"this route reads a form; send it as {MULTIPART}")
            elif len(self.body) + len(data) > MAX_FORM_TEXT_BYTES:
                raise form_text_too_large()
            else:
                self._append(data)
        except RpcError as error:
            # Drop the traceback, whose frames refer to the form's data.
            self._stop(error.with_traceback(None))
        except ValueError as error:
            self._stop(_invalid_multipart(error))

    def _feed(self, data: bytes) -> None:
        if self.reader is None:
            self.reader = MultipartReader(self.exchange.headers["content-type"], self.codec)
        reader = self.reader
        streamed = reader.feed(data)
        limit = self.dispatcher.settings.max_message_bytes
        if self.file is None:
            if reader.size > limit:
                raise body_too_large(limit)
            self._hold(reader.size)
            self.file, self.request_bytes = reader.file, reader.size
            if self.file is not None:
                HttpCall.begin(self)  # the streamed file has begun, so start the handler
        if streamed and self.upload is not None:
            self.upload.feed(streamed)

    def on_body_end(self) -> None:
        """Start the handler, or end its stream."""
        if self.reader is not None and not self.reader.is_complete:
            self._stop(_invalid_multipart(_TRUNCATED))
        elif self.upload is not None:
            self.received.set()
            self.upload.feed_end()
        elif self.codec.stream is not None:
            self._stop(_field_error(self.codec.stream.name, "the form has no file with this name", _MISSING))
        else:
            self.request_bytes += len(self.body)
            self._dispatch()

    def _stop(self, error: Any) -> None:
        """Stop reading an invalid form, and fail the call."""
        is_dispatched = self.file is not None  # `_feed` dispatches the call when the streamed file begins
        handler_has_started = self.task is not False
        if not is_dispatched:
            self.reject(self.codec.method, error)
        elif handler_has_started:
            fail_request(self.exchange, error)
        else:  # the dispatcher is already rejecting the call
            self.exchange.listener = None

    def _take_multipart(self) -> FormParts:
        """Return the parts of a multipart body, after parsing it if it was buffered. Raises RpcError."""
        body, self.body = bytes(self.body), b""
        if body:
            try:
                self._feed(body)
            except ValueError as error:
                raise _invalid_multipart(error) from None
        if self.reader is None:
            return {}
        if body and not self.reader.is_complete:
            raise _invalid_multipart(_TRUNCATED)
        parts, self.reader.parts = self.reader.parts, {}
        return parts

    def _take_urlencoded(self) -> FormParts:
        """Return the fields of a URL-encoded body. Raises RpcError."""
        body, self.body = bytes(self.body), b""
        if body.count(b"&") >= _MAX_PARTS:
            raise _too_many_fields()
        parts: FormParts = {}
        for name, value in parse_pairs(body):
            part = File("", self.exchange.headers["content-type"], value)
            parts.setdefault(header_text(name), []).append(part)
        return parts

    def _read(self, method: ServedMethod) -> tuple[Any, ...]:
        parts = self._take_multipart() if self.content_type[0] == MULTIPART else self._take_urlencoded()
        try:
            values = self.codec.arguments(
                self.path_values, self.exchange.query, b"", self.content_type, parts
            )
        except RpcError as error:
            if self.file is not None and "missing required" in error.message:
                error.message += "; form fields must come before the file"
            raise
        return values if self.upload is None else method.codec.with_stream(values, self.upload)

    async def _until_received(self) -> None:
        """Wait until it is certain that no field follows the streamed file."""
        # `HttpCall` awaits this method before it completes a response, because such a field makes the call fail.
        if self.upload is not None and self.exchange.listener is self and not self.received.is_set():
            if self.cancelled:  # the handler has suppressed its cancellation
                raise asyncio.CancelledError
            # Discard the part of the file that the handler has not read, so that the end of the form can arrive.
            await self.upload.aclose()
            await self.received.wait()

    def _rest_of_request(self) -> Awaitable[None]:
        return self._until_received()

    def _describe_body(self) -> tuple[str, int | None, str]:
        if self.file is None:
            return HttpCall._describe_body(self)
        return self.file.content_type, None, self.file.filename

    def finish(self) -> None:
        """Release the form."""
        HttpCall.finish(self)
        if self.reader is not None:
            self.reader.close()


def _invalid_multipart(problem: Exception | str) -> HttpError:
    return HttpError(400, f"invalid multipart body: {problem}")


def _too_many_fields() -> HttpError:
    return HttpError(413, f"the form has more than {_MAX_PARTS:,} fields")


def _field_error(name: str, problem: str, entry: dict[str, Any] | None = None) -> HttpError:
    error = RpcError(Code.INVALID_ARGUMENT, f"{name:.100}: {problem}", {"field": name})
    field = {"type": "value_error", "loc": ["body", name], "msg": problem, **(entry or {})}
    return InvalidRequest(error, lambda: [field])
