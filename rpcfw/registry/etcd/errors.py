"""Translates etcd errors and connection errors into actionable messages."""

from __future__ import annotations

import contextlib
import errno
from collections.abc import AsyncIterator

import aiohttp
import msgspec

from rpcfw.registry.remote import StoreUnavailable
from rpcfw.registry.store_connection import connection_problem, system_error

INVALID_ARGUMENT, NOT_FOUND, PERMISSION_DENIED, FAILED_PRECONDITION, UNAUTHENTICATED = 3, 5, 7, 9, 16
"""gRPC status codes that etcd uses."""
_TRIED_ELSEWHERE = frozenset({1, 4, 8, 13, 14})
"""gRPC codes after which another member is tried: cancelled, deadline, exhausted, internal, unavailable."""
_NO_USER, _OLD_TOKEN = "user name is empty", "revision of auth store is old"
_FIXES = {
    _NO_USER: "; add the user and password to the URL: etcd://USER:PASSWORD@HOST",
    "authentication failed": "; check the user and password in the URL or in ETCDCTL_USER",
    "permission denied": (
        "; grant access to one of the user's roles: etcdctl role grant-permission ROLE readwrite --prefix PREFIX/"
    ),
}
_HINT = (
    "check that it is etcd 3.4 or later, and check the TLS (ca=) and client certificate (cert=, key=) options"
)
_GATEWAY_OFF = (
    "has no JSON gateway at /v3: set enable-grpc-gateway: true in its configuration file, where etcd 3.4 leaves it "
    "off, and use etcd 3.4 or later"
)


class EtcdRefusal(StoreUnavailable):
    """Raised when etcd rejects a request that any other member would also reject. `code` is the gRPC status code."""

    def __init__(self, message: str, code: int, *, of_token: bool = False) -> None:
        super().__init__(message)
        self.code = code
        self.of_token = of_token
        """Whether the request may succeed with a new token, by the rules of etcd's own client."""


class ErrorBody(msgspec.Struct, frozen=True):
    """The body of an error response. The gRPC status code may be in either of two fields."""

    message: str = ""
    code: int = 0
    grpc_code: int = 0


def refusal(url: str, status: int, body: bytes) -> StoreUnavailable:
    """Convert an HTTP error response from etcd to an exception."""
    try:
        error = msgspec.json.decode(body, type=ErrorBody, strict=False)
    except msgspec.MsgspecError:
        if status == 404:
            return StoreUnavailable(f"etcd at {url} {_GATEWAY_OFF}")
        error = ErrorBody(message=body[:200].decode(errors="replace").strip())
    text = f"etcd at {url} answers {status}: {error.message or 'without a reason'}{fix(error.message)}"
    code = error.code or error.grpc_code
    if code in _TRIED_ELSEWHERE or (not code and status >= 500):
        return StoreUnavailable(text)
    of_token = code == UNAUTHENTICATED or _NO_USER in error.message or _OLD_TOKEN in error.message
    return EtcdRefusal(text, code, of_token=of_token)


def fix(reason: str) -> str:
    """Return a suggested fix for an etcd error message, or an empty string if there is no suggestion."""
    return next((what for said, what in _FIXES.items() if said in reason), "")


@contextlib.asynccontextmanager
async def translated(url: str) -> AsyncIterator[None]:
    """Convert aiohttp, operating system and decoding errors to `StoreUnavailable`."""
    try:
        yield
    except TimeoutError:
        raise StoreUnavailable(f"etcd at {url} did not respond in time") from None
    except (aiohttp.ClientError, OSError, EOFError) as error:
        raise StoreUnavailable(f"etcd at {url} cannot be reached: {_describe(error)}") from error
    except (msgspec.MsgspecError, UnicodeDecodeError) as error:
        raise StoreUnavailable(
            f"etcd at {url} sent an invalid response: {error}; is it etcd 3.4 or later?"
        ) from error


def _describe(error: Exception) -> str:
    """Describe a connection error and how to fix it. aiohttp's own message is not used, as it repeats the address."""
    cause = system_error(error)
    lost = cause is not None and cause.errno in (errno.ECONNRESET, errno.EPIPE)
    if isinstance(error, aiohttp.ClientConnectorError) and (lost or cause is None):
        # Depending on timing, a server that ends a handshake closes the connection normally or resets it.
        return f"it closed the connection during the TLS handshake; {_HINT}"
    if cause is not None:
        return connection_problem(
            cause, _HINT if lost else "check that etcd is running and listening on that address"
        )
    said = (getattr(error, "message", "") or str(error) or type(error).__name__).splitlines()[0].rstrip(":")
    return f"{said}; {_HINT}"
