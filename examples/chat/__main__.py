"""Run the demo, or join a running server with `python -m examples.chat ENDPOINT NAME`."""

import asyncio
import sys
import tempfile
from uuid import uuid4

import rpcfw
from examples.chat.server import Chat, create
from examples.ports import free_url


async def show(chat: Chat) -> None:
    async for message in chat.follow():
        print(message.line, flush=True)


async def join(endpoint: str, name: str) -> None:
    async with rpcfw.connect(endpoint) as client, asyncio.TaskGroup() as tasks:
        chat = client.stub(Chat)
        member = await chat.join(name)
        showing = tasks.create_task(show(chat))
        while line := await asyncio.to_thread(sys.stdin.readline):
            key = uuid4()  # the server stores one message for each key, so a retry is safe
            while True:
                try:
                    await member.say(line.strip(), key)
                    break
                except rpcfw.ReferenceLost:  # unlike a subscription, a reference ends with its server
                    member = await rpcfw.with_options(chat, wait_for_ready=True, timeout_s=60).join(name)
        showing.cancel()


async def demo(endpoint: str) -> None:
    with tempfile.TemporaryDirectory() as folder:
        async with asyncio.timeout(60), rpcfw.connect(endpoint, wait_for_ready=True) as client:
            messages = client.stub(Chat).follow()  # one subscription for both servers
            for name in ("Ada", "Bob"):
                async with create(f"{folder}/chat.db") as chat, rpcfw.serve(chat, listen=endpoint):
                    async with await client.stub(Chat).join(name) as member:
                        await member.say("Hello!", uuid4())
                    for _ in range(3):
                        print((await anext(messages)).line)
                print("The server has stopped")


if __name__ == "__main__":
    if len(sys.argv) not in (1, 3):
        sys.exit(__doc__)
    asyncio.run(join(*sys.argv[1:]) if sys.argv[1:] else demo(free_url()))
