"""Rules applied to an interface with `rules=` or `only_for` also apply to a service that extends it."""

from typing import Protocol

import pytest

import rpcfw
from rpcfw.auth import Login, Principal, public, requires
from rpcfw.middleware import only_for


@rpcfw.service("bank.Reading")
class Reading(Protocol):
    async def balance(self) -> int: ...


@rpcfw.service("bank.Writing")
class Writing(Reading, Protocol):
    async def pay(self) -> int: ...


@rpcfw.service("bank.Bank")
class Bank(Writing):
    async def balance(self) -> int:
        return 1

    async def pay(self) -> int:
        return 2

    async def hours(self) -> int:
        return 3


def eve(call):
    return Principal("eve")


def nobody(call):
    return None


@pytest.mark.parametrize(
    ("middleware", "refused"),
    [
        (Login(eve, rules={Reading: requires("admin")}), {"balance"}),
        (Login(eve, rules={Writing: requires("admin")}), {"balance", "pay"}),
        (Login(nobody, rules={Reading: public}), {"pay", "hours"}),
        (Login(eve, rules={Reading: public, Writing: requires("admin")}), {"balance", "pay"}),
        (Login(eve, rules={Reading: requires("admin"), Writing: public}), set()),
        (Login(eve, rules={Reading: requires("admin"), Bank: requires()}), set()),
        (only_for(Writing, Login(nobody)), {"balance", "pay"}),
        (only_for(Writing, Login(nobody), methods=["pay"]), {"pay"}),
    ],
)
async def test_inherited_methods_are_guarded_as_in_their_interface(rpcfw_memory, middleware, refused):
    found = set()
    async with rpcfw_memory(Bank(), middleware=[middleware]) as client:
        for name in ("balance", "pay", "hours"):
            try:
                await getattr(client.stub(Bank), name)()
            except rpcfw.RpcError as error:
                assert error.code in (rpcfw.Code.UNAUTHENTICATED, rpcfw.Code.PERMISSION_DENIED)  # noqa: PT017
                found.add(name)
    assert found == refused
