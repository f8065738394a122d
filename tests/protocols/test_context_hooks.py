"""rpcfw only uses the declared members of a `ServerContext`, whether it is custom or wrapped by a middleware."""

import asyncio
import dataclasses
from collections.abc import AsyncIterator
from typing import Annotated, Any
from unittest import mock

import msgspec
import pytest

import rpcfw
from rpcfw.http import current_request
from tests.protocols.test_dispatcher import Context


async def session() -> AsyncIterator[str]:
    yield "session"


@rpcfw.service("Orders")
class Orders:
    async def tenants(self, database: Annotated[str, rpcfw.Depends(session)]) -> list[Any]:
        assert current_request() is None
        return rpcfw.metadata_values("tenant")


@pytest.mark.parametrize("name", ["exchange", "connection", "before_commit", "check_provider_query"])
async def test_a_custom_context_can_have_fields_of_any_name(name):
    context = msgspec.defstruct("Delivery", [(name, str, "orders")], bases=(Context,))()
    async with rpcfw.serve(Orders()) as server:
        await server._dispatcher.dispatch(context, "Orders/tenants", lambda _: (), metadata={"tenant": "a"})
    assert context.outcome == ["a"]


@dataclasses.dataclass(frozen=True)
class Forwarded:
    inner: object

    def __getattr__(self, name):
        return getattr(self.inner, name)


def forward(handler):
    return lambda call: handler(msgspec.structs.replace(call, server_context=Forwarded(call.server_context)))


async def test_exit_code_is_not_cancelled_behind_a_wrapper():
    committing, may_commit, commits = asyncio.Event(), asyncio.Event(), []

    async def transaction() -> AsyncIterator[None]:
        yield
        committing.set()
        await may_commit.wait()
        commits.append("committed")

    @rpcfw.service("Bank")
    class Bank:
        async def pay(self, database: Annotated[None, rpcfw.Depends(transaction)]) -> None:
            pass

    async with rpcfw.serve(Bank(), middleware=[forward]) as server:
        task = server._dispatcher.dispatch(context := Context(), "Bank/pay", lambda _: ())
        async with asyncio.timeout(5):
            await committing.wait()
        server._dispatcher.cancel(context)
        may_commit.set()
        await task
    assert commits == ["committed"]


async def test_a_call_behind_a_wrapper_is_known_to_have_reached_its_handler():
    async with rpcfw.serve(Orders(), middleware=[forward]) as server:
        await server._dispatcher.dispatch(context := Context(), "Orders/tenants", lambda _: ())
    assert (context.begun, context.outcome) == (True, [])


@pytest.mark.parametrize(("context", "waited_s"), [(None, 0), (object(), 0), (mock.Mock(waited_s=5), 5)])
def test_a_fake_context_can_say_how_long_its_call_has_waited(context, waited_s):
    method = rpcfw.spec_of(Orders).methods["tenants"]
    assert rpcfw.Call(method, (), server_context=context).waited_s == waited_s
