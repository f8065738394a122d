"""Declarations that differ without harm are accepted, and the harmful ones that resemble them are rejected."""

import contextlib
import dataclasses
import functools
from collections.abc import Mapping, Sequence
from typing import Protocol
from unittest import mock

import httpx
import pytest

import rpcfw
from rpcfw.http import Http
from rpcfw.testing.memory import in_memory


@dataclasses.dataclass
class Settings:
    name: str = "shop"
    debug: bool = False


@pytest.mark.parametrize("provider", [Settings, functools.partial(Settings, debug=True)])
async def test_a_class_as_a_provider_keeps_a_default_that_is_named_like_an_argument(provider):
    @rpcfw.service
    class Users:
        @rpcfw.http.get("/users")
        async def find(self, name: str, settings: Settings = rpcfw.Depends(provider)) -> str:
            return f"{name}@{settings.name}"

    http = Http()
    async with rpcfw.serve(Users(), protocols=[http]), httpx.AsyncClient(trust_env=False) as web:
        assert (await web.get(f"{http.endpoints[0]}/users?name=ada")).json() == "ada@shop"


def test_a_guard_does_not_check_the_default_of_a_class_instead_of_the_argument():
    def is_shop(settings: Settings = rpcfw.Depends(Settings)) -> bool:
        return settings.name == "shop"

    @rpcfw.service
    class Users:
        @rpcfw.guard(is_shop)
        async def erase(self, name: str) -> None: ...

    with pytest.raises(rpcfw.InterfaceError, match="own default for 'name'"):
        rpcfw.serve(Users())


def search(hint, declared, own):
    @rpcfw.service
    class Search(Protocol):
        async def find(self, tags: hint = declared) -> int: ...

    class Index(Search):
        async def find(self, tags=own) -> int:
            return len(tags)

    return Search, Index()


@pytest.mark.parametrize(
    ("hint", "declared", "own"),
    [(list[str], [], None), (Sequence[str], (), []), (Mapping[str, int], {}, None), (set[str], set(), None)],
)
async def test_an_implementation_may_write_an_empty_default_differently(hint, declared, own):
    interface, index = search(hint, declared, own)
    async with in_memory(index) as client:
        assert await client.stub(interface).find() == 0


@pytest.mark.parametrize(
    ("hint", "declared", "own"),
    [(list[str], ["new"], None), (list[str], [], ["new"]), (list[str] | None, None, []), (int, 0, None)],
)
def test_an_implementation_may_not_expect_another_default(hint, declared, own):
    with pytest.raises(rpcfw.InterfaceError, match="callers would get the interface's default"):
        rpcfw.serve(search(hint, declared, own)[1])


async def get_session():
    raise ConnectionError("there is no database")
    yield


def get_sync_session():
    raise ConnectionError("there is no database")
    yield


async def get_user() -> str:
    raise rpcfw.RpcError(rpcfw.Code.UNAUTHENTICATED, "who are you?")


def stock_and_fake(dependency):
    @rpcfw.service
    class Stock:
        async def left(self, sku: str, needed: object = dependency) -> int:
            return 0

    class Fake(Stock):
        async def left(self, sku: str) -> int:
            return 7

    return Stock, Fake


@pytest.mark.parametrize(
    "session",
    [
        rpcfw.Depends(get_session),
        rpcfw.Depends(get_sync_session),
        rpcfw.Depends(contextlib.asynccontextmanager(get_session)),
        rpcfw.Depends(httpx.AsyncClient, enter=True),
    ],
)
async def test_a_fake_may_omit_a_session_only_in_memory(session):
    stock, fake = stock_and_fake(session)
    async with in_memory(fake()) as client:
        assert await client.stub(stock).left("tea") == 7
    with pytest.raises(rpcfw.InterfaceError, match="repeat the parameter 'needed'"):
        rpcfw.serve(fake())


async def test_a_patched_method_may_omit_a_session():
    stock, fake = stock_and_fake(rpcfw.Depends(get_session))
    patched = stock()
    with mock.patch.object(patched, "left", fake().left):
        async with in_memory(patched) as client:
            assert await client.stub(stock).left("tea") == 7


async def test_a_fake_may_not_omit_a_dependency_that_can_be_a_check():
    _, without_user = stock_and_fake(rpcfw.Depends(get_user))

    @rpcfw.service
    class Files:
        async def delete(self, _: None = rpcfw.Depends(get_session)) -> None: ...

    class WithoutCheck(Files):
        async def delete(self) -> None: ...

    for fake in without_user, WithoutCheck:
        with pytest.raises(rpcfw.InterfaceError, match="would not run"):
            async with in_memory(fake()):
                pass


async def test_a_service_of_its_own_is_not_a_fake():
    stock, _ = stock_and_fake(rpcfw.Depends(get_session))

    @rpcfw.service
    class Warehouse(stock):
        async def left(self, sku: str) -> int:
            return 7

    with pytest.raises(rpcfw.InterfaceError, match="would not run"):
        async with in_memory(Warehouse()):
            pass


async def test_a_fake_without_the_session_keeps_the_guards():
    @rpcfw.service
    class Files:
        @rpcfw.guard(get_user)
        async def delete(self, session: object = rpcfw.Depends(get_session)) -> None: ...

    class Fake(Files):
        async def delete(self) -> None: ...

    async with in_memory(Fake()) as client:
        with pytest.raises(rpcfw.RpcError, match="who are you"):
            await client.stub(Files).delete()
