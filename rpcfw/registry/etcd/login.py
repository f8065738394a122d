"""Authentication for etcd. The JSON gateway requires a token with each request.

Tokens expire, and they become invalid when the user's password or roles change, so a rejected token is replaced. See
"gRPC gateway: set up authentication" in the etcd documentation.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

import msgspec

from rpcfw.registry.etcd.errors import FAILED_PRECONDITION, EtcdRefusal

PATH = "auth/authenticate"


class AuthenticateResponse(msgspec.Struct, frozen=True):
    """The response to an authentication request."""

    token: str


class EtcdLogin:
    """The username and password of an etcd user, and the cached authentication token."""

    def __init__(self, user: str, password: str) -> None:
        self._body = {"name": user, "password": password}
        self._token: str | None = None
        self._turn = asyncio.Lock()

    async def token(self, ask: Callable[[dict[str, str]], Awaitable[AuthenticateResponse]]) -> str:
        """Return the etcd authentication token, or an empty string if authentication is disabled.

        If no token is cached, the `ask` callback is used to send an authentication request. Concurrent callers share
        one request, because each request uses about 0.1 seconds of CPU time on the etcd server.
        """
        async with self._turn:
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
