"""Files that behave differently on Windows: line endings, locks, open files and drive letters."""

import asyncio

import pytest
from pydantic import BaseModel

from rpcfw.config import Config
from rpcfw.config.files import DiskSource
from rpcfw.registry import FileRegistry
from rpcfw.storage import FileStorage

BYTES = b"one\ntwo\r\n\x1a"


async def test_a_storage_keeps_its_bytes_and_is_locked_until_it_is_closed(tmp_path):
    async with FileStorage(tmp_path / "data") as storage:
        await storage.append("journal", BYTES, sync=False)
        await storage.replace("journal", BYTES * 2)
        await storage.append("journal", BYTES, sync=True)
        await storage.sync("journal")
        with pytest.raises(BlockingIOError, match="locked by another storage"):
            FileStorage(tmp_path / "data")
    async with FileStorage(tmp_path / "data") as storage:
        assert await storage.read("journal") == BYTES * 3


async def test_concurrent_edits_of_a_configuration_file_are_all_kept(tmp_path):
    path = tmp_path / "app.toml"
    path.write_text("# Größe\ncount = 0\n", "utf-8")
    sources = [DiskSource(path) for _ in range(5)]
    await asyncio.gather(*(source.update(lambda old: {"count": old["count"] + 1}) for source in sources))
    assert path.read_text("utf-8") == "# Größe\ncount = 5\n"


async def test_an_edit_succeeds_while_a_reader_briefly_has_the_file_open(tmp_path):
    class Settings(BaseModel):
        count: int

    path = tmp_path / "app.toml"
    path.write_text("count = 0\n")
    with path.open() as reader:

        def change(_):
            asyncio.get_running_loop().call_later(0.3, reader.close)
            return {"count": 1}

        await DiskSource(path).update(change)
    async with Config(Settings, str(path)) as config:
        assert config.current.count == 1


def test_a_file_url_names_its_file(tmp_path):
    path = tmp_path / "all services.toml"
    path.write_text("")
    assert path.samefile(FileRegistry.from_url(path.as_uri())._path)
