"""Connects the client of one version of a service to servers of other versions, in each way that checks versions."""

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterator, Iterator
from typing import Any
from unittest import mock

import pytest

import rpcfw
from rpcfw._protocols.grpc.client.session import ClientSession
from rpcfw.auth import Login, Principal, StaticTokens, public
from rpcfw.balancer import RoundRobin
from rpcfw.grpc import Grpc
from tests.support.harness import QUIET

NATIVE = ["native", "anonymous", "no reflection"]
GRPC = ["grpc", "grpc proxy"]
EVERY_WAY = pytest.mark.parametrize("way", NATIVE + GRPC)


def login(*open_to_all: type) -> Login:
    return Login(StaticTokens({"token": Principal("staff")}), rules=dict.fromkeys(open_to_all, public))


@contextlib.asynccontextmanager
async def connected(way: str, *services: object, **options: Any) -> AsyncIterator[rpcfw.Client]:
    """Serve each object on its own port, and yield a client of all."""
    async with contextlib.AsyncExitStack() as stack:
        if way == "grpc proxy":
            stack.enter_context(mock.patch.object(ClientSession, "on_settings", _on_settings_of_proxy))
        urls = []
        for service in services:
            middleware = [login(type(service))] if way == "anonymous" else []
            protocols = [Grpc(reflection=way != "no reflection")]
            server = rpcfw.serve(service, middleware=middleware, protocols=protocols, limits=QUIET)
            await stack.enter_async_context(server)
            urls.append(f"{'grpc' if way in GRPC else 'tcp'}://127.0.0.1:{server.endpoint.port}")
        if len(urls) > 1:
            options["balancer"] = RoundRobin()
        client = await stack.enter_async_context(rpcfw.connect(*urls, **options))
        if len(urls) > 1:
            await client.ready(type(services[0]), nodes=len(urls), timeout_s=30)
        yield client


_on_settings = ClientSession.on_settings


def _on_settings_of_proxy(session: ClientSession, max_streams: int, max_header_bytes: int) -> None:
    session.allows_pings = False
    session.may_be_proxy = True
    _on_settings(session, max_streams, max_header_bytes)


@contextlib.contextmanager
def refused(text: str) -> Iterator[None]:
    """Expect a call to fail with FAILED_PRECONDITION before it runs."""
    with pytest.raises(rpcfw.RpcError, match=text) as caught:
        yield
    assert (caught.value.code, caught.value.executed) == (rpcfw.Code.FAILED_PRECONDITION, False)
