"""Adapts an ASGI request to an `Exchange`."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, MutableMapping
from typing import Any
from urllib.parse import quote

from rpcfw._core.runtime.notifier import Notifier
from rpcfw._protocols.dispatcher.host import TimeLimits
from rpcfw._protocols.http.errors import HttpError, fail_request
from rpcfw._protocols.http.exchange import Application, Exchange, Headers, add_header

Message = MutableMapping[str, Any]
Receive = Callable[[], Awaitable[Message]]
Send = Callable[[Message], Awaitable[None]]


class IncompleteResponse(Exception):
    """Raised to make the ASGI server close the connection after a download has failed."""


class AsgiExchange(Exchange):
    """A request from an ASGI server, and its response."""

    __slots__ = ("_changed", "_failure", "_finished", "_messages", "_paused", "_scope", "root_path")

    def __init__(self, scope: Message) -> None:
        headers: dict[str, str] = {}
        for name, value in scope["headers"]:
            add_header(headers, name, value)
        self.root_path = scope.get("root_path", "").rstrip("/")
        raw_path = scope.get("raw_path")
        path = raw_path.partition(b"?")[0].decode(errors="replace") if raw_path else quote(scope["path"])
        if self.root_path and f"{scope['path']}/".startswith(f"{self.root_path}/"):
            path = "/" + "/".join(path.split("/")[self.root_path.count("/") + 1 :])
        super().__init__(
            scope["method"], path, scope.get("query_string", b"").decode(errors="replace"), headers
        )
        self._scope = scope
        self._messages: deque[Message] = deque()
        self._changed = Notifier()
        self._finished = self._paused = False
        self._failure: BaseException | None = None

    async def run(self, application: Application, receive: Receive, send: Send, limits: TimeLimits) -> None:
        """Pass the request to an application, and send its response."""
        application(self)
        reading = asyncio.create_task(self._read(receive, limits.stall_s))
        try:
            while self._messages or not self._finished:
                if self._messages:
                    await send(self._messages[0])
                    self._messages.popleft()
                    self._changed.notify()
                else:
                    await self._changed.next_change()
        except OSError:  # since ASGI 2.4, `send` raises this if the client has disconnected
            return
        finally:
            reading.cancel()
            self._messages.clear()
            self._disconnect()
        if self._failure is not None:
            raise self._failure

    async def _read(self, receive: Receive, timeout_s: float | None) -> None:
        try:
            while not self._finished:
                while self._paused:
                    await self._changed.next_change()
                async with asyncio.timeout(timeout_s):
                    message = await receive()
                if message["type"] != "http.request":
                    break
                if message.get("body") and self.listener is not None:
                    self.listener.on_body(message["body"])
                if not message.get("more_body") and timeout_s is not None:
                    timeout_s = None  # the next message is the disconnect
                    if self.listener is not None:
                        self.listener.on_body_end()
        except TimeoutError:
            fail_request(self, HttpError(408, "timed out while waiting for the request body"))
        except Exception as error:
            self._failure = error
        self._disconnect()

    def _disconnect(self) -> None:
        listener, self.listener, self._finished = self.listener, None, True
        self._changed.notify()
        if listener is not None:
            listener.on_disconnect()

    @property
    def peer(self) -> str:
        client = self._scope.get("client")
        return f"{client[0]}:{client[1]}" if client else "a local peer"

    def respond(self, status: int, headers: Headers, body: bytes) -> None:
        self.start(status, headers if status == 204 else [*headers, ("content-length", str(len(body)))])
        self._send(
            {"type": "http.response.body", "body": b"" if self.method == "HEAD" or status == 204 else body}
        )
        self._finish()

    def start(self, status: int, headers: Headers) -> None:
        self.started = True
        every = (*headers, *self.extra_headers, ("x-content-type-options", "nosniff"))
        encoded = [(name.encode(), value.encode()) for name, value in every]
        self._send({"type": "http.response.start", "status": status, "headers": encoded})

    def write(self, data: bytes) -> None:
        if data and self.method != "HEAD":
            self._send({"type": "http.response.body", "body": data, "more_body": True})

    def end(self, trailers: Headers = ()) -> None:
        self._send({"type": "http.response.body", "body": b""})
        self._finish()

    def abort(self) -> None:
        if not self._finished:
            self._failure = IncompleteResponse(f"the response to {self.path!r} failed after it had started")
            self._finish()

    async def drain(self) -> None:
        while self._messages:
            await self._changed.next_change()

    def pause_body(self) -> None:
        self._paused = True

    def resume_body(self) -> None:
        self._paused = False
        self._changed.notify()

    def _send(self, message: Message) -> None:
        if not self._finished:
            self._messages.append(message)
            self._changed.notify()

    def _finish(self) -> None:
        self.listener = None
        self._disconnect()
