"""File transfers, `FileStorage`, and a lifespan that opens the storage."""

import asyncio
import contextlib
from collections.abc import AsyncIterator
from pathlib import Path

import rpcfw
from rpcfw.files import read_file, write_file
from rpcfw.storage import FileStorage, Storage


@rpcfw.service("shop.Shelf")
class Shelf:
    storage: Storage

    async def upload(self, content: AsyncIterator[bytes]) -> int:
        await self.storage.append("uploads", b"x", sync=True)
        return await write_file("uploaded", content, max_bytes=1_000_000)

    async def download(self, offset: int) -> AsyncIterator[bytes]:
        async for piece in read_file("uploaded", offset=offset):
            yield piece


async def main() -> None:
    shelf, events, content = Shelf(), [], bytes(range(256)) * 1200
    Path("original").write_bytes(content)

    @contextlib.asynccontextmanager
    async def lifespan() -> AsyncIterator[None]:
        async with FileStorage("data") as shelf.storage:
            events.append("opened")
            yield
        events.append("closed")

    async with rpcfw.serve(shelf, lifespan=lifespan) as server, rpcfw.connect(server.endpoint) as client:
        assert events == ["opened"]
        assert await client.stub(Shelf).upload(read_file("original")) == len(content)
        assert await write_file("copy", client.stub(Shelf).download(7)) == len(content) - 7
    assert events == ["opened", "closed"]
    assert Path("copy").read_bytes() == content[7:]

    storage = FileStorage("data")
    async with rpcfw.serve(shelf, lifespan=storage):
        await storage.append("uploads", b"y")
        await storage.sync("uploads")
        assert await storage.read("uploads") == b"xy"
        await storage.replace("vote", b"1")
        await storage.remove("uploads")
        assert await storage.list_files() == ["vote"]


if __name__ == "__main__":
    asyncio.run(main())
