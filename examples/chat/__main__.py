"""Run the demo, or join a running server with `python -m examples.chat ENDPOINT NAME`."""

import asyncio
import sys
from asyncio.subprocess import DEVNULL, PIPE

import rpcfw
from examples.chat.server import Chat


class Screen:
    """A listener that prints each message."""

    def __init__(self) -> None:
        self._changed = asyncio.Event()
        self._last = ""

    async def receive(self, line: str) -> None:
        print(line, flush=True)
        self._last = line
        self._changed.set()
        self._changed.clear()

    async def until(self, line: str) -> None:
        while self._last != line:
            await self._changed.wait()


async def join(endpoint: str, name: str) -> None:
    async with rpcfw.connect(endpoint) as client:
        room = await client.stub(Chat).room("lobby")
        async with await room.join(name, Screen()) as member:
            await member.say("(joined)")
            while line := await asyncio.to_thread(sys.stdin.readline):
                await member.say(line.strip())


async def demo() -> None:
    async with asyncio.timeout(60), rpcfw.serve(Chat()) as server, rpcfw.connect(server.endpoint) as client:
        room, screen = await client.stub(Chat).room("lobby"), Screen()
        async with await room.join("Ada", screen) as ada:
            command = (sys.executable, "-m", "examples.chat", str(server.endpoint), "Bob")
            bob = await asyncio.create_subprocess_exec(*command, stdin=PIPE, stdout=DEVNULL)
            await screen.until("Bob: (joined)")
            await ada.say("Hello, Bob!")
            await screen.until("Ada: Hello, Bob!")
            print("Killing Bob's process with SIGKILL")
            bob.kill()
            await screen.until("Bob: (left)")
            await ada.say("The room still works.")
            await screen.until("Ada: The room still works.")
            await bob.communicate()


if __name__ == "__main__":
    if len(sys.argv) not in (1, 3):
        sys.exit(__doc__)
    asyncio.run(join(*sys.argv[1:]) if sys.argv[1:] else demo())
