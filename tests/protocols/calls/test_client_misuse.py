"""Errors for incorrect uses of a client."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

import rpcfw
from rpcfw.errors import InterfaceError
from tests.support.contract import Service
from tests.support.harness import Harness


def test_a_list_of_endpoints_and_a_stub_of_an_instance_are_rejected_with_the_fix() -> None:
    with pytest.raises(ValueError, match="pass each URL as a separate argument"):
        rpcfw.connect(["tcp://127.0.0.1:1", "tcp://127.0.0.1:2"])  # type: ignore[arg-type]  # on purpose
    client = rpcfw.connect("tcp://127.0.0.1:1")
    with pytest.raises(InterfaceError, match=r"use stub\(Service\) instead of stub\(Service\(\)\)"):
        client.stub(Service())  # type: ignore[arg-type]  # on purpose


@rpcfw.service("tests.Users")
class Users:
    async def get(self, user_id: int) -> int:
        return user_id


async def test_a_forgotten_await_is_reported_with_the_name_of_the_method() -> None:
    harness = Harness("mem")
    client = harness.connect(await harness.serve(Users()))
    users = client.stub(Users)
    for _ in range(3):  # before there is a connection, and on it
        with pytest.warns(RuntimeWarning, match=r"coroutine 'tests\.Users\.get' was never awaited"):
            users.get(1)  # type: ignore[unused-coroutine]  # on purpose
        assert await users.get(2) == 2
    await harness.close()


async def test_in_debug_mode_every_call_has_the_name_of_its_method() -> None:
    harness = Harness("mem")
    users = harness.connect(await harness.serve(Users())).stub(Users)
    loop = asyncio.get_running_loop()
    was = loop.get_debug()
    loop.set_debug(True)
    try:
        for number in range(200):
            call: Any = users.get(number)
            assert call.__qualname__ == "tests.Users.get"
            assert await call == number
    finally:
        loop.set_debug(was)
    await harness.close()
