"""A client for etcd's JSON gateway, with failover between members.

Response sizes are limited, and every failure raises `StoreUnavailable` with a message that names the etcd member and
the cause (see `errors`). The `lease` and `watch` modules interpret the responses. Requires aiohttp. The gateway encodes
numbers as strings and keys as base64; see "gRPC gateway" in the etcd 3.4 documentation.
"""

import asyncio
import base64
import contextlib
import json
import ssl
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from typing import Any

import aiohttp
import msgspec
import orjson

from rpcfw._core.runtime.untraced import untraced
from rpcfw._core.text.pem_files import client_context
from rpcfw.registry.etcd.errors import FAILED_PRECONDITION, ErrorBody, EtcdRefusal, refusal, translated
from rpcfw.registry.remote import StoreUnavailable

MAX_ANSWER_BYTES = 16 * 1024 * 1024
"""Maximum size of a response or a watch message."""


class ResponseHeader(msgspec.Struct, frozen=True):
    """The header that etcd includes in each response. etcd omits fields whose value is zero."""

    cluster_id: str = ""
    revision: int = 0
    raft_term: int = 0


class KeyValue(msgspec.Struct, frozen=True):
    """An etcd key-value pair. The key and value are decoded from base64."""

    key: bytes = b""
    value: bytes = b""
    mod_revision: int = 0
    lease: int = 0


class WatchEvent(msgspec.Struct, frozen=True):
    """A change to a key, of type `PUT` or `DELETE`. etcd omits the type for `PUT`, because it is the default."""

    kv: KeyValue
    type: str = "PUT"


class LeaseGrantResponse(msgspec.Struct, frozen=True):
    """The ID of a lease and its time to live in seconds. The time to live is 0 if the lease does not exist."""

    ID: int = 0
    TTL: int = 0


class KeepAliveResponse(msgspec.Struct, frozen=True):
    """The response to a keepalive request. etcd sends it as a stream that contains a single message."""

    result: LeaseGrantResponse


class RangeResponse(msgspec.Struct, frozen=True):
    """etcd's response to a request for all keys in a range."""

    header: ResponseHeader = ResponseHeader()
    kvs: list[KeyValue] = []


class _RangeInTxn(msgspec.Struct, frozen=True):
    response_range: RangeResponse = RangeResponse()


class TxnResponse(msgspec.Struct, frozen=True):
    """etcd's response to a transaction.

    This class is also used to decode other responses if only their header is needed.
    """

    header: ResponseHeader = ResponseHeader()
    responses: list[_RangeInTxn] = []
    succeeded: bool = False


class WatchResponse(msgspec.Struct, frozen=True):
    """A message that etcd sends to a client that is watching keys for changes."""

    header: ResponseHeader = ResponseHeader()
    created: bool = False
    canceled: bool = False
    compact_revision: int = 0
    cancel_reason: str = ""
    events: list[WatchEvent] = []


class _StreamMessage(msgspec.Struct, frozen=True):
    result: WatchResponse | None = None
    error: ErrorBody | None = None


class AuthenticateResponse(msgspec.Struct, frozen=True):
    """The response to an authentication request."""

    token: str


class EtcdLogin:
    """The username and password of an etcd user, and the cached authentication token.

    The gateway requires a token with each request. Tokens expire, and they become invalid when the user's password or
    roles change, so a rejected token is replaced. See "gRPC gateway: set up authentication" in the etcd documentation.
    """

    def __init__(self, user: str, password: str) -> None:
        self._body = {"name": user, "password": password}
        self._token: str | None = None
        self._lock = asyncio.Lock()

    async def token(self, ask: Callable[[dict[str, str]], Awaitable[AuthenticateResponse]]) -> str:
        """Return the etcd authentication token, or an empty string if authentication is disabled.

        If no token is cached, the `ask` callback is used to send an authentication request. Concurrent callers share
        one request, because each request uses about 0.1 seconds of CPU time on the etcd server.
        """
        async with self._lock:
            if self._token is None:
                try:
                    self._token = (await ask(self._body)).token
                except EtcdRefusal as refused:
                    if refused.code != FAILED_PRECONDITION:
                        raise
                    self._token = ""  # authentication is not enabled
            return self._token

    def forget(self, token: str) -> None:
        """Discard a rejected token so that the next request authenticates again.

        Does nothing if the token has already been replaced.
        """
        if self._token == token:
            self._token = None


def base64_of(data: bytes | str) -> str:
    """Encode a key or value as base64 for use in a request."""
    return base64.b64encode(data.encode() if isinstance(data, str) else data).decode()


def _to_json(body: Any) -> str:
    try:
        return orjson.dumps(body).decode()
    except orjson.JSONEncodeError:  # a password from the environment may contain lone surrogates
        return json.dumps(body)


def _headers(token: str) -> dict[str, str]:
    return {"Authorization": token} if token else {}


class EtcdGateway:
    """A connection to etcd that opens on first use and fails over between members.

    Args:
        urls: The `http://host:port` URL of each member.
        timeout_s: The timeout for one request to one member.
        tls: The SSL context for `https` URLs.
        login: The credentials, if etcd requires authentication.
    """

    def __init__(
        self,
        urls: Sequence[str],
        *,
        timeout_s: float,
        tls: ssl.SSLContext | None = None,
        login: EtcdLogin | None = None,
    ) -> None:
        self._urls = tuple(urls)
        self._current = 0
        self._timeout_s = timeout_s
        if tls is None and any(url.startswith("https:") for url in urls):
            tls = client_context()
        self._tls = tls
        self._login = login
        self._session: aiohttp.ClientSession | None = None
        self._closed = False

    async def ask[T](self, path: str, body: dict[str, Any], answer: type[T], *, once: bool = False) -> T:
        """Send a request to etcd and return the decoded response. With `once`, only one member is tried.

        Raises `EtcdRefusal` if etcd rejects the request, or `StoreUnavailable` if no cluster member responds.
        """
        problems = []
        for _ in range(1 if once else len(self._urls)):
            url = self._urls[self._current]
            try:
                return await self._ask_as_user(url, path, body, answer)
            except EtcdRefusal:
                raise
            except StoreUnavailable as error:
                problems.append(str(error))
                self.leave(url)
        raise StoreUnavailable("; ".join(problems))

    async def _ask_as_user[T](self, url: str, path: str, body: dict[str, Any], answer: type[T]) -> T:
        """Send an authenticated request, retrying once with a new token if the token is rejected."""
        token = await self._token(url)
        try:
            return await self._ask(url, path, body, answer, token)
        except EtcdRefusal as refused:
            if self._login is None or not refused.needs_new_token:
                raise
            self._login.forget(token)
        return await self._ask(url, path, body, answer, await self._token(url))

    async def _token(self, url: str) -> str:
        if self._login is None:
            return ""
        return await self._login.token(
            lambda body: self._ask(url, "auth/authenticate", body, AuthenticateResponse)
        )

    async def _ask[T](self, url: str, path: str, body: dict[str, Any], answer: type[T], token: str = "") -> T:
        async with (
            translated(url),
            asyncio.timeout(self._timeout_s),
            await self._post(f"{url}/v3/{path}", body, token) as response,
        ):
            data = bytearray()
            async for chunk in response.content.iter_any():
                data += chunk
                if len(data) > MAX_ANSWER_BYTES:
                    raise StoreUnavailable(
                        f"the response to {path} from etcd at {url} exceeds the limit of {MAX_ANSWER_BYTES:,} bytes"
                    )
            if response.status != 200:
                raise refusal(url, response.status, bytes(data))
            return msgspec.json.decode(data, type=answer, strict=False)

    @contextlib.asynccontextmanager
    async def watch(self, create: dict[str, Any]) -> AsyncIterator[WatchStream]:
        """Open a watch on the current etcd member, and fail over to the next member if the block raises an error."""
        url = self._urls[self._current]
        endless = aiohttp.ClientTimeout(total=None, sock_connect=self._timeout_s)
        request = {"create_request": create}
        token = ""
        try:
            token = await self._token(url)
            async with translated(url):
                async with asyncio.timeout(self._timeout_s):
                    response = await self._post(f"{url}/v3/watch", request, token, timeout=endless)
                async with response:
                    if response.status != 200:
                        raise refusal(url, response.status, await response.content.read(4096))
                    yield WatchStream(url, response.content)
        except StoreUnavailable as error:
            if self._login is not None and isinstance(error, EtcdRefusal):
                self._login.forget(token)  # etcd does not say whether the token was the reason
            self.leave(url)
            raise

    def leave(self, url: str = "") -> None:
        """Switch to the next server in the etcd cluster.

        If `url` is given, this method does nothing unless `url` is the current server.
        """
        if not url or self._urls[self._current] == url:
            self._current = (self._current + 1) % len(self._urls)

    async def close(self) -> None:
        """Close all connections. Safe to call more than once."""
        self._closed = True
        session, self._session = self._session, None
        if session is not None:
            await session.close()

    async def _post(
        self, url: str, body: dict[str, Any], token: str, **options: Any
    ) -> aiohttp.ClientResponse:
        with untraced():
            # `ssl=True` is aiohttp's default verification. It does not enable TLS for an `http` URL.
            return await self._opened().post(
                url, json=body, ssl=self._tls or True, headers=_headers(token), **options
            )

    def _opened(self) -> aiohttp.ClientSession:
        if self._closed:
            raise StoreUnavailable("the registry is closed")
        if self._session is None:
            # No limit: each watch needs its own connection, and there are as many as watched services.
            self._session = aiohttp.ClientSession(
                connector=aiohttp.TCPConnector(limit=0), json_serialize=_to_json
            )
        return self._session


class WatchStream:
    """The stream of messages that etcd sends for one watch."""

    def __init__(self, url: str, content: aiohttp.StreamReader) -> None:
        self._url = url
        self._content = content
        self._decoder = msgspec.json.Decoder(_StreamMessage, strict=False)
        self._buffer = bytearray()
        self._searched = 0

    async def next(self) -> WatchResponse:
        """Return the next message from etcd, or raise `StoreUnavailable` if the stream is closed.

        This method can be cancelled without losing messages.
        """
        while True:
            end = self._buffer.find(b"\n", self._searched)
            if end >= 0:
                line = bytes(self._buffer[:end])
                del self._buffer[: end + 1]
                self._searched = 0
                message = self._decoder.decode(line)
                if message.error is not None:
                    raise StoreUnavailable(
                        f"etcd at {self._url} closed the watch stream: {message.error.message}"
                    )
                if message.result is not None:
                    return message.result
                continue
            self._searched = len(self._buffer)
            if self._searched > MAX_ANSWER_BYTES:
                raise StoreUnavailable(
                    f"etcd at {self._url} sent a message that exceeds the limit of {MAX_ANSWER_BYTES:,} bytes"
                )
            chunk = await self._content.readany()
            if not chunk:
                raise StoreUnavailable(f"etcd at {self._url} closed the watch stream")
            self._buffer += chunk
