"""Commands at a server with rpcfw's own login: with a token each works as without a login, without one none does."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Iterator

import pytest

import rpcfw as package
from rpcfw.auth import Login, StaticTokens, public, requires
from tests.cli.conftest import Rpcfw

TOKEN = "token-of-ada-4711"
COMMANDS = {
    "call shop.Users.get": "ada7",
    "list": "shop.Users",
    "describe shop.Users": "[access(roles=['admin'])]",
    "bench shop.Users.get --calls 2 --in-flight 1": "2",
    "call rpcfw.Health.check": "SERVING",
}


@package.service("shop.Users")
class Users:
    @requires("admin")
    async def get(self, user_id: int = 7) -> str:
        return package.current_call().principal.name + str(user_id)

    @public
    async def greeting(self) -> str:
        return "welcome"


@pytest.fixture(scope="module")
def guarded() -> Iterator[str]:
    """The endpoint of a server that runs in a thread: commands have loops of their own."""
    login = Login(StaticTokens({TOKEN: package.Principal("ada", {"admin"})}))
    serving, loop, enough = threading.Event(), asyncio.new_event_loop(), asyncio.Event()
    server = package.serve(Users(), middleware=[login])

    async def serve() -> None:
        async with server:
            serving.set()
            await enough.wait()

    thread = threading.Thread(target=loop.run_until_complete, args=(serve(),))
    thread.start()
    serving.wait()
    yield server.endpoint.address
    loop.call_soon_threadsafe(enough.set)
    thread.join()
    loop.close()


@pytest.mark.parametrize("command", COMMANDS)
def test_a_command_succeeds_with_a_token_and_reports_a_missing_one(
    rpcfw: Rpcfw, guarded: str, command: str
) -> None:
    arguments = [*command.split(), "-e", guarded]
    refused = rpcfw(*arguments)
    assert (refused.code, refused.out) == (4, "")
    assert "authentication required" in refused.err
    assert "--token-file" in refused.err
    done = rpcfw(*arguments, RPCFW_TOKEN=TOKEN)
    assert (done.code, COMMANDS[command] in done.out) == (0, True), done.err


def test_a_command_reports_the_reason_a_public_method_needs_a_token(rpcfw: Rpcfw, guarded: str) -> None:
    refused = rpcfw("call", "shop.Users.greeting", "-e", guarded)
    assert refused.code == 4
    assert "credentials are needed even for public methods" in refused.err


def test_heartbeats_report_health_without_a_token(rpcfw: Rpcfw, guarded: str) -> None:
    done = rpcfw("services", "shop.Users", "--registry", f"static://{guarded.removeprefix('tcp://')}")
    assert "SERVING" in done.out, done.err
