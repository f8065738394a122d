"""Files as streams: read in pieces, whole or not there at all when written."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from rpcfw.files import read_file, write_file


async def test_a_file_is_read_in_pieces_from_an_offset(tmp_path: Path) -> None:
    path = tmp_path / "letters"
    path.write_bytes(b"abcdefg")
    assert [piece async for piece in read_file(path, offset=2, piece_bytes=2)] == [b"cd", b"ef", b"g"]


async def test_a_written_file_replaces_the_old_one_when_it_is_whole(tmp_path: Path) -> None:
    path = tmp_path / "letters"
    path.write_bytes(b"old")
    seen = []

    async def pieces() -> AsyncIterator[bytes]:
        for piece in (b"ne", b"w"):
            yield piece
            seen.append(path.read_bytes())

    assert await write_file(path, pieces()) == 3
    assert seen == [b"old", b"old"]
    assert path.read_bytes() == b"new"
    assert list(tmp_path.iterdir()) == [path]


async def test_a_transfer_that_fails_or_is_cancelled_leaves_nothing(tmp_path: Path) -> None:
    begun = asyncio.Event()

    async def breaks(waits: bool) -> AsyncIterator[bytes]:
        yield b"half"
        begun.set()
        if waits:
            await asyncio.Event().wait()
        raise ConnectionError("gone")

    with pytest.raises(ConnectionError, match="gone"):
        await write_file(tmp_path / "letters", breaks(waits=False))
    begun.clear()
    writing = asyncio.create_task(write_file(tmp_path / "letters", breaks(waits=True)))
    await begun.wait()
    writing.cancel()
    with pytest.raises(asyncio.CancelledError):
        await writing
    assert not list(tmp_path.iterdir())


async def test_a_file_that_is_larger_than_allowed_is_rejected_and_leaves_nothing(tmp_path: Path) -> None:
    (tmp_path / "letters").write_bytes(b"abcd")
    assert await write_file(tmp_path / "copy", read_file(tmp_path / "letters"), max_bytes=4) == 4
    with pytest.raises(OSError, match="larger than the limit of 3 bytes"):
        await write_file(tmp_path / "small", read_file(tmp_path / "letters"), max_bytes=3)
    assert not (tmp_path / "small").exists()
    assert len(list(tmp_path.iterdir())) == 2
