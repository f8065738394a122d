"""Logs in to etcd as a user. The JSON gateway wants the resulting token with each request.

Tokens expire, and become invalid when the user's password or roles change, so a refused token is replaced. Source:
etcd's documentation, "gRPC gateway: set up authentication".
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

import msgspec

from rpcfw.registry.etcd.errors import FAILED_PRECONDITION, EtcdRefusal

PATH = "auth/authenticate"


class AuthenticateResponse(msgspec.Struct, frozen=True):
    """The response to a login."""

    token: str


class EtcdLogin:
    """One user and its current token.

    Args:
        user: the user's name.
        password: the user's password.
    """

    def __init__(self, user: str, password: str) -> None:
        self._body = {"name": user, "password": password}
        self._token: str | None = None
        self._turn = asyncio.Lock()

    async def token(self, ask: Callable[[dict[str, str]], Awaitable[AuthenticateResponse]]) -> str:
        """The token. Without one, `ask` is called to log in. Empty when authentication is off in etcd.

        Concurrent requests share one login, which takes etcd a tenth of a second of processor time.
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
        """A token was refused: log in again at the next request, unless there is a newer token already."""
        if self._token == token:
            self._token = None
