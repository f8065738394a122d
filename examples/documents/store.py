"""The document service. It stores files in a folder, and their titles and embeddings in a database."""

import errno
import uuid
from collections.abc import AsyncIterator
from pathlib import Path

import numpy as np
from sqlalchemy import select
from sqlalchemy.exc import IntegrityError
from sqlalchemy.ext.asyncio import AsyncEngine, AsyncSession, async_sessionmaker
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column

import rpcfw
from examples.documents.contract import Change, Document, Documents, Embeddings, NoSuchDocument
from rpcfw.files import read_file, write_file

MAX_FILE_BYTES = 100_000_000
EMBEDDED_BYTES = 4096


class Base(DeclarativeBase):
    """The base class of the tables."""


class Row(Base):
    """The database row of a document."""

    __tablename__ = "documents"

    id: Mapped[int] = mapped_column(primary_key=True)
    title: Mapped[str] = mapped_column(unique=True)
    author: Mapped[str] = mapped_column(default="")
    size: Mapped[int]
    file: Mapped[str]
    embedding: Mapped[bytes]


class Store(Documents):
    """Runs each call in its own transaction. `embeddings` can be a local service or a stub."""

    def __init__(self, engine: AsyncEngine, folder: Path, embeddings: Embeddings) -> None:
        self._sessions = async_sessionmaker(engine, expire_on_commit=False)
        self._folder, self._embeddings = folder, embeddings

    async def _session(self) -> AsyncIterator[AsyncSession]:
        """Provide a session, which commits before the reply is sent. Its first query checks out a connection."""
        try:
            async with self._sessions.begin() as session:
                yield session
        except IntegrityError as error:
            raise rpcfw.RpcError(rpcfw.Code.ALREADY_EXISTS, "another document has that title") from error

    async def _new_file(self) -> AsyncIterator[Path]:
        """Provide an unused path, and remove its file if the call fails."""
        path = self._folder / uuid.uuid4().hex
        try:
            yield path
        except BaseException:
            path.unlink(missing_ok=True)
            raise

    async def upload(
        self,
        title: str,
        content: AsyncIterator[bytes],
        path: Path = rpcfw.Depends(_new_file),  # first, so that it also sees a failed commit
        session: AsyncSession = rpcfw.Depends(_session),
    ) -> Document:
        try:
            size = await write_file(path, content, max_bytes=MAX_FILE_BYTES)
        except OSError as error:
            if error.errno != errno.EFBIG:
                raise
            raise rpcfw.RpcError(rpcfw.Code.INVALID_ARGUMENT, str(error.strerror)) from error
        async with rpcfw.aclosing(read_file(path, piece_bytes=EMBEDDED_BYTES)) as pieces:
            start = await anext(pieces, b"")
        vector = await self._embeddings.embed(start.decode(errors="replace"))
        row = Row(title=title, size=size, file=path.name, embedding=vector.tobytes())
        session.add(row)
        await session.flush()  # assigns the ID
        return Document.model_validate(row)

    async def download(self, document_id: int) -> AsyncIterator[bytes]:
        async with self._sessions() as session:  # a dependency would hold its connection for the whole stream
            row = await _find(session, document_id)
        async for piece in read_file(self._folder / row.file):
            yield piece

    async def update(
        self, document_id: int, change: Change, session: AsyncSession = rpcfw.Depends(_session)
    ) -> Document:
        row = await _find(session, document_id)
        for name, value in change.model_dump(exclude_none=True).items():
            setattr(row, name, value)
        return Document.model_validate(row)

    async def delete(self, document_id: int) -> None:
        async with self._sessions.begin() as session:  # commits before the file is removed
            row = await _find(session, document_id)
            await session.delete(row)
        (self._folder / row.file).unlink(missing_ok=True)

    async def search(
        self, query: str, limit: int = 10, session: AsyncSession = rpcfw.Depends(_session)
    ) -> list[Document]:
        vector = await self._embeddings.embed(query)
        rows = list(await session.scalars(select(Row).order_by(Row.id)))
        rows.sort(key=lambda row: -float(np.frombuffer(row.embedding, np.float32) @ vector))
        return [Document.model_validate(row) for row in rows[:limit]]


async def _find(session: AsyncSession, document_id: int) -> Row:
    if (row := await session.get(Row, document_id)) is None:
        raise NoSuchDocument(document_id)
    return row
