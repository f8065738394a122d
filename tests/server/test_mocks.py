"""Serving mocks in place of real services."""

from collections.abc import AsyncIterator
from typing import Protocol
from unittest import mock

import pytest

import rpcfw
from rpcfw.auth import Login, Principal, requires
from rpcfw.testing.memory import in_memory


class Unknown(rpcfw.ServiceError):
    sku: str


@rpcfw.service
class Prices(Protocol):
    @rpcfw.method(raises=[Unknown])
    async def price(self, sku: str, *, amount: int = 1) -> int: ...

    def watch(self) -> AsyncIterator[int]: ...


class Restricted(Prices):
    @requires("admin")
    async def price(self, sku: str, *, amount: int = 1) -> int:
        return 1


@rpcfw.service
class Accounts:
    async def name(self, user: str = rpcfw.Depends(lambda: "ada")) -> str:
        return user

    @rpcfw.in_thread
    def total(self) -> int:
        return 1


async def test_a_mock_of_an_interface_returns_results_errors_and_streams():
    fake = mock.create_autospec(Prices, instance=True)
    fake.price.side_effect = [7, Unknown("gold")]
    fake.watch.return_value.__aiter__.return_value = [1, 2]
    async with in_memory(fake) as client:
        prices = client.stub(Prices)
        assert await prices.price("tea", amount=2) == 7
        fake.price.assert_awaited_once_with("tea", amount=2)
        with pytest.raises(Unknown):
            await prices.price("gold")
        assert [item async for item in prices.watch()] == [1, 2]


async def test_a_mock_of_a_class_with_dependencies_and_threads():
    fake = mock.create_autospec(Accounts, instance=True)
    fake.name.return_value, fake.total.return_value = "bob", 3
    async with in_memory(fake) as client:
        assert (await client.stub(Accounts).name(), await client.stub(Accounts).total()) == ("bob", 3)


async def test_a_mock_keeps_the_access_rules_of_its_class():
    fake = mock.create_autospec(Restricted, instance=True)
    async with in_memory(fake, middleware=[Login(lambda call: Principal("ada"))]) as client:
        with pytest.raises(rpcfw.RpcError) as caught:
            await client.stub(Prices).price("tea")
    assert caught.value.code is rpcfw.Code.PERMISSION_DENIED


async def test_a_mock_of_an_interface_class_can_be_served():
    fake = mock.create_autospec(Prices)
    fake.price.return_value = 7
    async with in_memory(fake) as client:
        assert await client.stub(Prices).price("tea") == 7


class OnlyPrice(Prices):
    async def price(self, sku: str, *, amount: int = 1) -> int:
        return 5


async def test_the_missing_methods_of_a_fake_answer_unimplemented():
    async with in_memory(OnlyPrice()) as client:
        assert await client.stub(Prices).price("tea") == 5
        with pytest.raises(rpcfw.RpcError, match="OnlyPrice does not implement the method 'watch'") as caught:
            await anext(client.stub(Prices).watch())
        assert caught.value.code is rpcfw.Code.UNIMPLEMENTED
        with pytest.raises(rpcfw.InterfaceError, match="does not implement"):
            rpcfw.serve(OnlyPrice())


async def test_a_fake_with_a_wrong_signature_is_rejected():
    class Wrong(Prices):
        async def price(self) -> int:
            return 5

    with pytest.raises(rpcfw.InterfaceError, match="incompatible"):
        async with in_memory(Wrong()):
            pass
