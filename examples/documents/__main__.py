"""Start both services in a temporary folder, and call each of their methods."""

import argparse
import asyncio
import contextlib
import tempfile
from collections.abc import AsyncIterator

import rpcfw
from examples.documents.contract import Change, Documents, Embeddings
from examples.documents.server import create


async def chunks(text: str) -> AsyncIterator[bytes]:
    yield text.encode()


async def demo(documents: Documents, embeddings: Embeddings) -> None:
    async with contextlib.AsyncExitStack() as cleanup:
        for title, text in [("Trains", "Trains leave every hour"), ("Tea", "Brew green tea in soft water")]:
            document = await documents.upload(title, chunks(text))
            cleanup.push_async_callback(documents.delete, document.id)
            print(f"Uploaded {document.title}: {document.size} bytes")
        document = await documents.update(document.id, Change(author="Ada"))
        print(f"Updated only the author: {document.title} by {document.author}")
        try:
            await documents.update(document.id, Change(title="Trains", author="Bob"))
        except rpcfw.RpcError as error:
            print("The commit failed:", error.message)
        (best,) = await documents.search("how to brew tea", limit=1)
        print(f"Best match: {best.title} by {best.author}")
        print("Downloaded:", b"".join([piece async for piece in documents.download(best.id)]).decode())
    vectors = await asyncio.gather(*(embeddings.embed(f"page {number}") for number in range(64)))
    print(f"Embedded {len(vectors)} texts concurrently: {vectors[0].dtype} {vectors[0].shape}")
    print("Generated: green", end="")
    async for token in embeddings.generate("green"):
        print("", token, end="", flush=True)
    print()


async def main(folder: str, url: str | None) -> None:
    async with (
        create(folder, url) as services,
        rpcfw.serve(*services) as server,
        rpcfw.connect(server.endpoint) as client,
    ):
        await demo(client.stub(Documents), client.stub(Embeddings))


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--database", metavar="URL", help="a SQLAlchemy URL; the default is a SQLite file")
    with tempfile.TemporaryDirectory() as temporary:
        asyncio.run(main(temporary, parser.parse_args().database))
