"""Creates both services. Serve them with `rpcfw run examples.documents.server:create`."""

import asyncio
import contextlib
import os
from collections.abc import AsyncIterator
from pathlib import Path

from sqlalchemy.ext.asyncio import create_async_engine

from examples.documents.embeddings import ModelServer
from examples.documents.model import Model
from examples.documents.store import Base, Store


@contextlib.asynccontextmanager
async def create(folder: str = "build/documents", url: str | None = None) -> AsyncIterator[list[object]]:
    """Open the database at `url` or `$DOCUMENTS_DATABASE`, or else a SQLite file in `folder`."""
    files = Path(folder, "files")
    await asyncio.to_thread(files.mkdir, parents=True, exist_ok=True)
    url = url or os.environ.get("DOCUMENTS_DATABASE") or f"sqlite+aiosqlite:///{folder}/documents.db"
    engine = create_async_engine(url)
    try:
        async with engine.begin() as connection:
            await connection.run_sync(Base.metadata.create_all)
        embeddings = ModelServer(Model())
        yield [Store(engine, files, embeddings), embeddings]
    finally:
        await engine.dispose()
