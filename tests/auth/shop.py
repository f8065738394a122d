"""A service with rules, tokens for it, and a server and a client that log in."""

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterator
from typing import Any

import rpcfw
from rpcfw.auth import BearerToken, Login, StaticTokens, hash_token, public, requires

ADA, BOB = "token-of-ada-4711", "token-of-bob-4712"


@rpcfw.service("shop.Orders")
class Orders:
    def __init__(self) -> None:
        self.ran: list[str] = []

    async def get(self) -> str:
        return self._run("get")

    @requires("admin", "support")
    async def refund(self) -> str:
        return self._run("refund")

    @public
    async def opening_hours(self) -> str:
        return self._run("opening_hours")

    async def watch(self, count: int) -> AsyncIterator[str]:
        self._run("watch")
        for _ in range(count):
            yield rpcfw.current_call().principal.name

    async def upload(self, lines: AsyncIterator[str]) -> int:
        self._run("upload")
        return len([line async for line in lines])

    @rpcfw.method(oneway=True)
    async def note(self, text: str) -> None:
        self._run(text)

    def _run(self, what: str) -> str:
        self.ran.append(what)
        return rpcfw.current_call().principal.name


def static_login(**options: Any) -> Login:
    tokens = StaticTokens(
        {hash_token(ADA): rpcfw.Principal("ada", {"admin"}), BOB: rpcfw.Principal("bob", {"buyer"})}
    )
    return Login(tokens, **options)


@contextlib.asynccontextmanager
async def served(login: Login, token: Any = None, shop: Any = None) -> AsyncIterator[Any]:
    """Serve a shop with this `Login` and yield a stub that sends the token, if any."""
    middleware = [] if token is None else [BearerToken(token)]
    async with (
        rpcfw.serve(shop or Orders(), middleware=[login]) as server,
        rpcfw.connect(server.endpoint, middleware=middleware) as client,
    ):
        yield client.stub(Orders)
