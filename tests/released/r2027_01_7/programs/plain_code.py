"""The client for code without asyncio."""

import asyncio
import threading
from collections.abc import AsyncIterator, Iterator

import rpcfw
import rpcfw.blocking


@rpcfw.service("hall.Words")
class Words:
    async def upper(self, word: str) -> str:
        rpcfw.set_reply_metadata({"node": "a"})
        return word.upper()

    async def count(self, words: AsyncIterator[str]) -> int:
        return sum([1 async for _ in words])

    async def letters(self, word: str) -> AsyncIterator[str]:
        for letter in word:
            yield letter


class WordsStub(rpcfw.BlockingStub):
    """As `rpcfw gen` writes it."""

    service = rpcfw.spec_of(Words)

    def upper(self, word: str) -> str:
        return self._call(self.service.methods["upper"], (word,))

    def letters(self, word: str) -> Iterator[str]:
        return self._stream(self.service.methods["letters"], (word,))


def use(address: str) -> None:
    client = rpcfw.blocking.connect(
        address,
        timeout_s=5.0,
        balancer=None,
        middleware=None,
        options=None,
        transports=None,
        cluster=None,
    )
    with client:
        words = client.stub(Words)
        assert words.upper("tea") == words.upper(word="tea") == "TEA"
        assert words.count(["one", "two"]) == 2
        assert list(words.letters("tea")) == ["t", "e", "a"]
        typed, replied = WordsStub(client), {}
        options = typed.with_options(timeout_s=1.0, metadata={"a": "b"}, reply_metadata=replied, route=None)
        assert options.upper("milk") == "MILK"
        assert replied == {"node": "a"}
        assert next(typed.letters("milk")) == "m"
        assert isinstance(client.client, rpcfw.Client)
        assert client.run(lambda: asyncio.sleep(0, "slept")) == "slept"
        assert client.result(client.start(lambda: asyncio.sleep(0, "again"))) == "again"
        assert client.loop().is_running()
    client.close()
    with rpcfw.BlockingClient(rpcfw.connect(address)) as client:
        assert client.stub(Words).upper("tea") == "TEA"


def main() -> None:
    """Serve in a thread, as a script that calls has its server elsewhere."""
    ready, address, done = threading.Event(), [], []

    async def serve() -> None:
        end = asyncio.Event()
        done.extend([asyncio.get_running_loop(), end])
        async with rpcfw.serve(Words()) as server:
            address.append(str(server.endpoint))
            ready.set()
            await end.wait()

    serving = threading.Thread(target=lambda: asyncio.run(serve()))
    serving.start()
    ready.wait()
    try:
        use(address[0])
    finally:
        loop, end = done
        loop.call_soon_threadsafe(end.set)
        serving.join()


if __name__ == "__main__":
    main()
