"""A minimal HTTP/1.1 client, because a full one is too slow to keep a fast server busy."""

import asyncio
from typing import Any

import httptools


class Connection(asyncio.Protocol):
    """A keep-alive connection that sends a prepared request and returns the body of the response."""

    def __init__(self) -> None:
        self._parser = httptools.HttpResponseParser(self)
        self._body = b""
        self._response: asyncio.Future[bytes] = asyncio.Future()

    def send(self, request: bytes) -> asyncio.Future[bytes]:
        self._body, self._response = b"", asyncio.Future()
        self.transport.write(request)
        return self._response

    def connection_made(self, transport: Any) -> None:
        self.transport = transport

    def connection_lost(self, exc: Exception | None) -> None:
        if not self._response.done():
            self._response.set_exception(ConnectionError("the server closed the connection"))

    def data_received(self, data: bytes) -> None:
        self._parser.feed_data(data)

    def on_body(self, data: bytes) -> None:
        self._body += data

    def on_message_complete(self) -> None:
        if (status := self._parser.get_status_code()) == 200:
            self._response.set_result(self._body)
        else:
            self._response.set_exception(RuntimeError(f"the server responded with {status}: {self._body!r}"))
