"""Adapts an ASGI request to an `Exchange`.

rpcfw can be mounted inside a *parent* application, such as FastAPI or Litestar. ASGI passes a decoded path, in which
``%2F`` is indistinguishable from a slash, and each framework reports the mount point differently. So the path for
routing is rebuilt from the decoded path and the raw one.
"""

import asyncio
import re
import signal
from collections import deque
from collections.abc import Awaitable, Callable, MutableMapping
from typing import Any, Final
from urllib.parse import quote, unquote

from rpcfw._core.failures.public import with_advice
from rpcfw._core.runtime.notifier import Notifier
from rpcfw._protocols.dispatcher.host import TimeLimits
from rpcfw._protocols.http.calls import HttpCall
from rpcfw._protocols.http.connection import MIN_BODY_RATE
from rpcfw._protocols.http.errors import HttpError, fail_request
from rpcfw._protocols.http.exchange import Application, Exchange, HeaderDecoder, Headers

Message = MutableMapping[str, Any]
Receive = Callable[[], Awaitable[Message]]
Send = Callable[[Message], Awaitable[None]]

_SLASH: Final = re.compile("/|%2[Ff]")
_ENCODED_SEGMENTS: Final = re.compile("/[^/]*%2F(.*%2F)?[^/]*", re.IGNORECASE)
"""Matches the segments of a path from the first to the last one that has an encoded slash."""
_UPGRADE_ADVICE: Final = (
    "uvicorn drops the body of a request with an Upgrade header, "
    "so use HTTP/1.1 in the client or start the server with `uvicorn --http h11`"
)


class IncompleteResponse(Exception):
    """Raised to make the ASGI server close the connection after a download has failed."""


def running_uvicorn() -> Any:
    """Return the owner of the SIGTERM handler, which is uvicorn's server if one is running."""
    return getattr(signal.getsignal(signal.SIGTERM), "__self__", None)


def _route_path(scope: Message, sent: str, root: str) -> str:
    """Return the part of the scope's `path` below the mount point. The raw path `sent` only supplies its encoding."""
    decoded = scope["path"]
    original = unquote(sent)
    if "route_handler" in scope:  # Litestar removes the mount point, and ignores the outer slashes
        decoded = f"/{decoded.strip('/')}".rstrip("/")
        if sent.endswith("/"):
            decoded += "/"
        root = ""
    # With FastAPI(root_path=...), the path contains the mount point but not the proxy's prefix.
    for prefix in (root, root.removeprefix(scope.get("app_root_path", "").rstrip("/"))):
        # Remove the prefix only once. If the client sent /api/api/x to the mount point /api, and `decoded` is /api/x,
        # the parent has already removed the prefix.
        if prefix and f"{decoded}/".startswith(f"{prefix}/") and not original.endswith(prefix + decoded):
            decoded = decoded[len(prefix) :]
            break
    if "%" not in sent and "%" not in decoded:
        return decoded or "/"
    if decoded[:1] == "/" and original.endswith(decoded):
        # `decoded` is a suffix of the client's path, so take that suffix from `sent`, with its encoding. If `sent` is
        # /api/a%2Fb and `decoded` is /a/b, skip two slashes and return /a%2Fb.
        skipped_slashes = original.count("/") - decoded[1:].count("/")
        return "/" + _SLASH.split(sent, skipped_slashes)[-1]
    # The parent has rewritten the path. Encode it again, and restore the segments that had encoded slashes.
    found = _ENCODED_SEGMENTS.search(sent)
    path = quote(decoded or "/")
    return path.replace(quote(unquote(found[0])), found[0], 1) if found else path


class AsgiExchange(Exchange):
    """A request from an ASGI server, and its response."""

    def __init__(self, scope: Message) -> None:
        # ASGI allows any iterable for the headers and for each pair, so convert them to a list of tuples.
        headers = HeaderDecoder().decode([(name, value) for name, value in scope["headers"]])
        self.root_path = scope.get("root_path", "").rstrip("/")
        sent = (scope.get("raw_path") or b"").partition(b"?")[0].decode(errors="replace")
        path = _route_path(scope, sent, self.root_path)
        if "%2F" in path or "%2f" in path:
            own_root = getattr(getattr(running_uvicorn(), "config", None), "root_path", "").rstrip("/")
            # Frameworks such as Starlette add "app" to the scope. Other parents are detected because they change the
            # path. `own_root` is uvicorn's `--root-path`, so a difference of only that prefix does not count.
            has_parent = "app" in scope or sent not in (path, own_root + path)
            if has_parent:
                # The parent has read %2F as a separator. The gateway compares both readings of the path.
                self.raw_path, path = path, _SLASH.sub("/", path)
        super().__init__(
            scope["method"], path, scope.get("query_string", b"").decode(errors="replace"), headers
        )
        self._scope = scope
        self._messages: deque[Message] = deque()
        self._changed = Notifier()
        # A request is abandoned if the client disconnects before the response has started.
        self._finished = self._paused = self._is_abandoned = False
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
            # Starlette's middleware raises if an application returns without a response, even if the client has
            # disconnected. 499 is nginx's status for that case.
            if self._is_abandoned:
                await send({"type": "http.response.start", "status": 499, "headers": []})
                await send({"type": "http.response.body", "body": b""})
        except OSError:  # since ASGI 2.4, `send` raises this if the client has disconnected
            return
        finally:
            reading.cancel()
            self._messages.clear()
            self._disconnect()
        if self._failure is not None:
            raise self._failure

    async def _read(self, receive: Receive, stall_s: float) -> None:
        loop = asyncio.get_running_loop()
        read_by = loop.time() + stall_s  # the deadline for the next part of the body
        is_body_complete = False
        received = 0
        try:
            while not self._finished:
                while self._paused and not is_body_complete:
                    await self._changed.next_change()
                    read_by = loop.time() + stall_s
                async with asyncio.timeout_at(None if is_body_complete else read_by):
                    message = await receive()
                if message["type"] != "http.request":
                    # Keep waiting for the response, so that ASGI middleware does not release the handler's resources.
                    if self._continue_without_client(is_body_complete):
                        return
                    self._is_abandoned = not self.started
                    break
                if is_body_complete:
                    continue
                body, latest = message.get("body", b""), loop.time() + stall_s
                read_by = latest if self.is_upload else min(latest, read_by + len(body) / MIN_BODY_RATE)
                received += len(body)
                if not message.get("more_body") and self._is_truncated(received):
                    error = HttpError(400, "the request body is incomplete")
                    fail_request(self, with_advice(error, _UPGRADE_ADVICE))
                    break
                if body and self.listener is not None:
                    self.listener.on_body(body)
                if not message.get("more_body"):
                    is_body_complete = True  # keep reading to detect a disconnect
                    if self.listener is not None:
                        self.listener.on_body_end()
        except TimeoutError:
            fail_request(self, HttpError(408, "timed out while waiting for the request body"))
        except Exception as failure:
            self._failure = failure
        self._disconnect()

    def _continue_without_client(self, is_body_complete: bool) -> bool:
        """Return whether the call outlives its client. Start it if it only waits for an empty body."""
        call = self.listener
        if not isinstance(call, HttpCall):
            return False
        # An ASGI server may report the disconnect in place of the empty body.
        if not is_body_complete and self._has_no_body() and not call.codec.operation.cancel_on_disconnect:
            call.on_body_end()
        return call.ignores_disconnect

    def _has_no_body(self) -> bool:
        if "content-length" in self.headers:
            return self.headers["content-length"] == "0"
        # In HTTP/2, a body needs no header.
        return self._scope.get("http_version") in ("1.0", "1.1") and "transfer-encoding" not in self.headers

    def _is_truncated(self, received: int) -> bool:
        """Return whether the ASGI server lost a part of the body, as httptools does after an Upgrade header."""
        headers = self.headers
        if "transfer-encoding" in headers:
            return not received and "upgrade" in headers
        return "content-length" in headers and received < int(headers["content-length"])

    def _disconnect(self) -> None:
        listener, self.listener, self._finished = self.listener, None, True
        self._changed.notify()
        if listener is not None:
            listener.on_disconnect()

    @property
    def scheme(self) -> str:
        return str(self._scope.get("scheme", "http"))

    @property
    def peer(self) -> str:
        client = self._scope.get("client")
        return f"{client[0]}:{client[1]}" if client else "a local peer"

    def parent_allows(self, origin: str, has_credentials: bool) -> bool:
        for each in getattr(self._scope.get("app"), "user_middleware", ()):
            if hasattr(each.cls, "is_allowed_origin"):  # Starlette's CORSMiddleware
                # Create a copy without an application, only to query its settings.
                cors = each.cls(None, *each.args, **each.kwargs)
                # As in CORS itself, the wildcard "*" does not cover requests with credentials.
                return bool(cors.is_allowed_origin(origin)) and not (
                    cors.allow_all_origins and has_credentials
                )
        return False

    def respond(self, status: int, headers: Headers, body: bytes) -> None:
        self.start(
            status, headers if status in (204, 304) else [*headers, ("content-length", str(len(body)))]
        )
        self._send(
            {
                "type": "http.response.body",
                "body": b"" if self.method == "HEAD" or status in (204, 304) else body,
            }
        )
        self._finish()

    def start(self, status: int, headers: Headers) -> None:
        self.started = True
        every = (*self.with_extra(headers), ("x-content-type-options", "nosniff"))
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

    def interrupt(self) -> None:
        # An ASGI server also closes the connection if the application returns early. It then logs no traceback.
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
