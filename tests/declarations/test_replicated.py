"""Declarations on a replicated service take effect or are reported."""

import asyncio
import itertools
import socket
import uuid
from typing import Protocol

import pytest

import rpcfw
import rpcfw.raft
from examples.ports import free_port
from rpcfw._core.idempotency_keys import KEY
from rpcfw.middleware import IdempotencyCache


@rpcfw.service
class Prices(Protocol):
    async def change(self) -> int: ...
    async def quote(self) -> int: ...
    async def peek(self) -> bool: ...


@pytest.fixture
def address():
    return f"tcp://127.0.0.1:{free_port()}"


async def test_a_read_that_only_the_implementation_marks_is_not_a_command(address, tmp_path):
    @rpcfw.raft.replicated
    class Shop(Prices):
        price: int = 10

        async def change(self) -> int: ...
        async def quote(self) -> int: ...

        @rpcfw.raft.reads
        async def peek(self) -> bool:
            return rpcfw.current_call().server_context.peer != ""  # a command has no peer

    async with rpcfw.raft.serve(Shop, address, data=tmp_path), rpcfw.connect(address) as client:
        assert await client.stub(Prices).peek()


async def test_a_read_can_be_idempotent_on_the_interface_and_do_what_a_command_cannot(
    address, tmp_path, caplog
):
    @rpcfw.service
    class Stock(Protocol):
        async def add(self, name: str) -> None: ...

        @rpcfw.idempotent
        async def names(self) -> set[str]: ...

    async def extra() -> str:
        return "milk"

    @rpcfw.raft.replicated
    class Shop(Stock):
        items: list[str]

        async def add(self, name: str) -> None:
            self.items.append(name)

        @rpcfw.raft.reads
        async def names(self, more: str = rpcfw.Depends(extra)) -> set[str]:
            await asyncio.sleep(0)
            return {*self.items, more}

    async with rpcfw.raft.serve(Shop, address, data=tmp_path, secret=False), rpcfw.connect(address) as client:
        await client.stub(Stock).add("tea")
        assert await client.stub(Stock).names() == {"tea", "milk"}
    assert "stubs cannot see" not in caplog.text


def test_a_command_cannot_be_idempotent_on_the_interface():
    @rpcfw.service
    class Stock(Protocol):
        @rpcfw.idempotent
        async def clear(self) -> None: ...

    with pytest.raises(rpcfw.InterfaceError, match="is a replicated command"):

        @rpcfw.raft.replicated
        class Shop(Stock):
            async def clear(self) -> None: ...


async def test_a_provider_cannot_mistake_a_default_for_the_state(address, tmp_path, caplog):
    @rpcfw.raft.replicated
    @rpcfw.service
    class Shop:
        price: int = 10

        async def _price(self) -> int:
            return self.price

        @rpcfw.raft.reads
        async def quote(self, price: int = rpcfw.Depends(_price)) -> int:
            return price

    async with rpcfw.raft.serve(Shop, address, data=tmp_path, secret=False), rpcfw.connect(address) as client:
        with pytest.raises(rpcfw.RpcError, match="AttributeError"):
            await client.stub(Shop).quote()
    assert "read 'price' in the method instead" in caplog.text


async def test_a_cache_does_not_keep_a_failed_attempt_of_a_command(address, tmp_path):
    @rpcfw.raft.replicated
    @rpcfw.service
    class Counter:
        value: int

        async def add(self) -> int:
            self.value += 1
            return self.value

    attempts = itertools.count()

    def lose_leader_once(handler):
        async def handle(call):
            if call.method.name == "add" and not next(attempts):
                raise rpcfw.RpcError(rpcfw.Code.UNAVAILABLE, "forwarding to the leader failed")
            return await handler(call)

        return handle

    middleware = [IdempotencyCache(), lose_leader_once]
    async with (
        rpcfw.raft.serve(Counter, address, data=tmp_path, middleware=middleware),
        rpcfw.connect(address) as client,
    ):
        counter = client.stub(Counter).with_options(metadata={KEY: str(uuid.uuid4())})
        assert [await counter.add(), await counter.add()] == [1, 1]


def test_a_second_interface_is_reported(caplog):
    @rpcfw.service
    class Stock(Protocol):
        async def count(self) -> int: ...

    @rpcfw.raft.replicated
    class Both(Stock, Prices):
        async def count(self) -> int: ...

    assert "Both is replicated, so it serves only Stock; derive that from Prices" in caplog.text


async def test_a_member_that_failed_to_start_says_how_to_retry(tmp_path):
    @rpcfw.raft.replicated
    @rpcfw.service
    class Counter:
        async def add(self) -> None: ...

    with socket.create_server(("127.0.0.1", 0)) as other:
        server = rpcfw.raft.serve(Counter, f"tcp://127.0.0.1:{other.getsockname()[1]}", data=tmp_path)
        with pytest.raises(OSError, match="in use"):
            await server.start()
    with pytest.raises(RuntimeError, match=r"call rpcfw\.raft\.serve\(\) again"):
        await server.start()
