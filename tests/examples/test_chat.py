"""The chat example, with the server and each member in its own process. tests/docs runs the demo in its README."""

import asyncio
import contextlib
import os
import signal
import sqlite3
import sys
from asyncio.subprocess import PIPE, STDOUT
from uuid import uuid4

import pytest

import rpcfw
from examples.chat.server import Chat, Message
from examples.ports import free_url
from tests.docs.pages import ROOT


@contextlib.asynccontextmanager
async def python(*arguments, cwd=ROOT):
    environ = {**os.environ, "PYTHONPATH": str(ROOT)}
    process = await asyncio.create_subprocess_exec(
        sys.executable, *arguments, stdin=PIPE, stdout=PIPE, stderr=STDOUT, cwd=cwd, env=environ
    )
    try:
        yield process
    finally:
        if process.returncode is None:
            process.kill()
        await process.communicate()


@contextlib.asynccontextmanager
async def server_process(endpoint, folder):
    target = "examples.chat.server:create"
    async with python(
        "-m", "rpcfw", "run", target, "--listen", endpoint, "--grace", "600", cwd=folder
    ) as process:
        assert "serving" in await next_line(process)
        yield process


@contextlib.asynccontextmanager
async def member(endpoint, name):
    async with python("-m", "examples.chat", str(endpoint), name) as process:
        while await next_line(process) != f"{name}: (joined)":
            pass  # the earlier messages
        yield process


async def next_line(process):
    line = await asyncio.wait_for(process.stdout.readline(), 60)
    assert line, "the process has exited"
    return line.decode().strip()


async def messages_until(last, process):
    """Return the messages that a member prints, up to `last`. Notices, such as "(left)", are left out."""
    lines = []
    while last not in lines:
        line = await next_line(process)
        if line.startswith(("Ada: ", "Bob: ")) and not line.endswith(")"):
            lines.append(line)
    return lines


@pytest.fixture
def chat():
    with contextlib.closing(sqlite3.connect(":memory:", autocommit=True)) as database:
        yield Chat(database)


@pytest.mark.slow
@pytest.mark.parametrize(("number", "status"), [(signal.SIGTERM, 0), (signal.SIGKILL, -signal.SIGKILL)])
async def test_members_receive_every_message_once_across_a_restart(tmp_path, number, status):
    endpoint = free_url()
    expected = [f"Ada: {count}" for count in range(60)]
    async with (
        server_process(endpoint, tmp_path) as first,
        member(endpoint, "Bob") as bob,
        member(endpoint, "Ada") as ada,
    ):
        ada.stdin.write(b"".join(b"%d\n" % count for count in range(50)))
        before = await messages_until("Ada: 5", bob)
        first.send_signal(number)  # Ada is still sending
        assert await asyncio.wait_for(first.wait(), 60) == status  # subscribers do not hold the grace period

        ada.stdin.write(b"".join(b"%d\n" % count for count in range(50, 60)))
        bob.send_signal(signal.SIGSTOP)  # Bob only resumes after these messages have been sent
        async with server_process(endpoint, tmp_path):
            assert await messages_until(expected[-1], ada) == expected
            bob.send_signal(signal.SIGCONT)
            assert before + await messages_until(expected[-1], bob) == expected


async def test_a_message_that_is_sent_again_is_stored_once(chat):
    async with rpcfw.serve(chat) as server, rpcfw.connect(server.endpoint) as client:
        stub, key = client.stub(Chat), uuid4()
        async with await stub.join("Ada") as ada:
            await ada.say("Hello!", key)
            await ada.say("Hello!", key)
            await ada.say("Bye!", uuid4())
        async with rpcfw.aclosing(stub.follow(after=1)) as messages:
            assert await anext(messages) == Message(2, "Ada: Hello!")
            assert await anext(messages) == Message(3, "Ada: Bye!")


@pytest.mark.slow
async def test_the_room_survives_a_killed_member(chat):
    async with (
        rpcfw.serve(chat) as server,
        member(server.endpoint, "Ada") as ada,
        member(server.endpoint, "Bob") as bob,
        member(server.endpoint, "Eve") as eve,
    ):
        assert [await next_line(each) for each in (ada, ada, bob)] == [
            "Bob: (joined)",
            "Eve: (joined)",
            "Eve: (joined)",
        ]
        assert server.references == 3

        bob.send_signal(signal.SIGKILL)
        assert await bob.wait() == -signal.SIGKILL
        assert [await next_line(each) for each in (ada, eve)] == ["Bob: (left)"] * 2
        assert server.references == 2

        ada.stdin.write(b"Hello!\n")
        assert [await next_line(each) for each in (ada, eve)] == ["Ada: Hello!"] * 2

        ada.stdin.close()
        assert await next_line(eve) == "Ada: (left)"
        assert await ada.wait() == 0


def test_the_example_has_fewer_than_120_lines_and_no_ignores():
    source = "".join(path.read_text() for path in (ROOT / "examples/chat").glob("*.py"))
    assert 0 < len(source.splitlines()) < 120
    assert "ignore" not in source
