"""The authenticated principal, as handlers see it."""

import math
from typing import Any

import pytest

import rpcfw


@rpcfw.service
class Names:
    async def on_the_loop(self) -> str:
        return rpcfw.current_call().principal.name

    def in_a_thread(self) -> str:
        return rpcfw.current_call().principal.name


def as_ada(handler: rpcfw.Handler) -> rpcfw.Handler:
    async def handle(call: rpcfw.Call) -> Any:
        assert call.server_context is not None
        call.server_context.principal = rpcfw.Principal("ada")
        return await handler(call)

    return handle


async def test_a_handler_sees_the_principal_set_by_middleware():
    async with rpcfw.serve(Names(), middleware=[as_ada]) as server, rpcfw.connect(server.endpoint) as client:
        names: Any = client.stub(Names)
        assert [await names.on_the_loop(), await names.in_a_thread()] == ["ada", "ada"]


async def test_there_is_no_principal_without_authentication():
    async with rpcfw.serve(Names()) as server, rpcfw.connect(server.endpoint) as client:
        assert await client.stub(Names).on_the_loop() == ""


def test_a_principal_without_a_name_counts_as_none():
    assert not rpcfw.Principal("")
    assert rpcfw.Principal("ada", {"admin"}).roles == {"admin"}
    assert rpcfw.Principal("ada").expires_at == math.inf


def test_a_single_string_is_rejected_as_a_collection_of_roles():
    with pytest.raises(TypeError, match=r"use roles=\{'admin'\}"):
        rpcfw.Principal("ada", "admin")
