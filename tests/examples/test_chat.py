"""The chat example, with each member in its own process. tests/docs runs the demo in its README."""

import asyncio
import contextlib
import signal
import sys
from asyncio.subprocess import PIPE

import pytest

import rpcfw
from examples.chat.server import Chat
from tests.docs.pages import ROOT


@contextlib.asynccontextmanager
async def member(server, name):
    command = (sys.executable, "-m", "examples.chat", str(server.endpoint), name)
    process = await asyncio.create_subprocess_exec(*command, stdin=PIPE, stdout=PIPE, cwd=ROOT)
    try:
        assert await next_line(process) == f"{name}: (joined)"
        yield process
    finally:
        if process.returncode is None:
            process.kill()
        await process.communicate()


async def next_line(process):
    return (await asyncio.wait_for(process.stdout.readline(), 60)).decode().strip()


@pytest.mark.slow
async def test_the_room_survives_a_killed_member():
    async with (
        rpcfw.serve(Chat()) as server,
        member(server, "Ada") as ada,
        member(server, "Bob") as bob,
        member(server, "Eve") as eve,
    ):
        assert [await next_line(each) for each in (ada, ada, bob)] == [
            "Bob: (joined)",
            "Eve: (joined)",
            "Eve: (joined)",
        ]
        assert server.references == 6  # a room and a member for each process

        bob.send_signal(signal.SIGKILL)
        assert await bob.wait() == -signal.SIGKILL
        assert [await next_line(each) for each in (ada, eve)] == ["Bob: (left)"] * 2
        assert server.references == 4

        ada.stdin.write(b"Hello!\n")
        assert [await next_line(each) for each in (ada, eve)] == ["Ada: Hello!"] * 2

        ada.stdin.close()
        assert await next_line(eve) == "Ada: (left)"
        assert await ada.wait() == 0


def test_the_example_has_fewer_than_120_lines_and_no_ignores():
    source = "".join(path.read_text() for path in (ROOT / "examples/chat").glob("*.py"))
    assert 0 < len(source.splitlines()) < 120
    assert "ignore" not in source
