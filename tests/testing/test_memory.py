"""A server and a client in memory."""

from __future__ import annotations

import pytest

import rpcfw
from rpcfw.testing.memory import in_memory


@rpcfw.service
class Greeter:
    async def hello(self) -> str:
        return "Hello!"


class Sides(rpcfw.Observer):
    def __init__(self) -> None:
        self.seen: set[rpcfw.Side] = set()

    def begin(self, seen: rpcfw.ObservedCall) -> None:
        self.seen.add(seen.side)


async def test_an_observer_sees_the_calls_of_server_and_client():
    sides = Sides()
    async with in_memory(Greeter(), observers=[sides]) as client:
        await client.stub(Greeter).hello()
    assert sides.seen == {rpcfw.Side.CLIENT, rpcfw.Side.ATTEMPT, rpcfw.Side.SERVER}


async def test_the_client_makes_the_configured_number_of_attempts():
    sides = []

    class Attempts(rpcfw.Observer):
        def begin(self, seen: rpcfw.ObservedCall) -> None:
            sides.append(seen.side)

    @rpcfw.service
    class Busy:
        async def hello(self) -> str:
            raise rpcfw.Redirect(retry_after_s=0.0)

    async with in_memory(Busy(), observers=[Attempts()], retry=None) as client:
        with pytest.raises(rpcfw.RpcError):
            await client.stub(Busy).hello()
    assert sides.count(rpcfw.Side.ATTEMPT) == 1


def test_an_observer_whose_attach_returns_nothing_is_named():
    class Forgetful(rpcfw.Observer):
        def attach(self, owner):
            self.owner = owner

    with pytest.raises(TypeError, match=r"Forgetful.attach\(\) must return an Observer .*, got None"):
        rpcfw.serve(Greeter(), observers=[Forgetful()])
