"""A server and a client in memory."""

from __future__ import annotations

from typing import Protocol
from unittest import mock

import pytest

import rpcfw
import rpcfw.raft
from rpcfw import transactions as tx
from rpcfw.auth import Login, requires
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


@rpcfw.service
class Stock(Protocol):
    async def left(self) -> int: ...

    @tx.step()
    async def take(self) -> None: ...

    @tx.reservation()
    async def hold(self) -> None: ...

    @tx.inbox()
    async def restocked(self) -> None: ...


class FakeStock(Stock):
    async def left(self):
        return 3

    async def take(self):
        raise AssertionError("the step has run without a transaction")


@pytest.mark.parametrize("step", ["take", "hold", "restocked"])
async def test_a_fake_needs_no_database_until_a_step_is_called(step):
    async with in_memory(FakeStock(), Greeter()) as client:
        assert await client.stub(Stock).left() == 3
        with pytest.raises(rpcfw.RpcError, match="need a database; pass transactions=") as caught:
            await getattr(client.stub(Stock), step)()
    assert (caught.value.code, caught.value.executed) == (rpcfw.Code.FAILED_PRECONDITION, False)


@rpcfw.raft.replicated
@rpcfw.service
class Counter:
    value: int

    async def add(self, amount: int) -> int:
        rpcfw.raft.now()  # only a command has this clock
        self.value += amount
        return self.value

    @rpcfw.raft.reads
    async def get(self) -> int:
        return self.value


async def test_a_replicated_class_starts_empty_in_each_block():
    for _ in range(2):
        async with in_memory(Counter, retry=None) as client:
            assert await client.stub(Counter).add(2) == 2
            assert await client.stub(Counter).get() == 2


async def test_a_replicated_object_holds_the_state_of_its_member(virtual_clock):
    counter = Counter()
    counter.value = 5
    async with in_memory(counter) as client:
        assert await client.stub(Counter).add(2) == 7
        assert counter.value == 7


async def test_a_replicated_service_keeps_its_access_rules():
    @rpcfw.raft.replicated
    @rpcfw.service
    class Vault:
        opened: int

        @requires("admin")
        async def open(self) -> None:
            self.opened += 1

    async with in_memory(Vault(), middleware=[Login(lambda call: rpcfw.Principal("ada"))]) as client:
        with pytest.raises(rpcfw.RpcError) as caught:
            await client.stub(Vault).open()
    assert caught.value.code is rpcfw.Code.PERMISSION_DENIED


async def test_a_replicated_service_needs_its_own_block():
    with pytest.raises(ValueError, match="Counter is replicated, so it needs its own server"):
        async with in_memory(Greeter(), Counter()):
            pass
    async with in_memory(Greeter()) as first, in_memory(Counter()) as second:
        assert await first.stub(Greeter).hello() == "Hello!"
        assert await second.stub(Counter).add(1) == 1


async def test_a_mock_of_a_replicated_service_can_share_its_server():
    counter = mock.create_autospec(Counter, instance=True)
    counter.add.return_value = 9
    async with in_memory(counter, Greeter()) as client:
        assert await client.stub(Counter).add(2) == 9
    counter.add.assert_awaited_once()


async def test_a_fake_can_subclass_a_replicated_service():
    class Fake(Counter):
        async def add(self, amount: int) -> int:
            self.value = -amount
            return self.value

    async with in_memory(Fake()) as client:
        assert await client.stub(Counter).add(2) == -2
        assert await client.stub(Counter).get() == -2


@pytest.mark.parametrize(("method", "arguments"), [("get", ()), ("add", (2,))])
async def test_a_patched_method_of_a_replicated_object_is_served(method, arguments):
    counter = Counter()
    with mock.patch.object(counter, method, return_value=9):
        async with in_memory(counter) as client:
            assert await getattr(client.stub(Counter), method)(*arguments) == 9
