"""A bad file in a folder neither removes settings nor blocks the other files."""

import asyncio

import pytest
from pydantic import BaseModel

from rpcfw.auth.followed_file import FollowedText
from rpcfw.config import Config


class Settings(BaseModel):
    size: int
    password: str


@pytest.mark.parametrize(("name", "text"), [("b.json", "{"), ("b.json", '{"szie": 2}'), ("a.json", "{}")])
async def test_a_secret_rotates_while_the_replacement_of_another_file_is_invalid(tmp_path, name, text):
    (tmp_path / "a.json").write_text('{"size": 1}')
    (tmp_path / "password").write_text("old")
    async with Config(Settings, tmp_path) as config:
        config.subscribe((changes := asyncio.Queue()).put_nowait)
        (tmp_path / "a.json").unlink()
        (tmp_path / name).write_text(text)
        (tmp_path / "password").write_text("newer")
        assert await asyncio.wait_for(changes.get(), 30) == Settings(size=1, password="newer")


def test_only_the_replacement_of_a_crashed_worker_starts_with_the_previous_token(tmp_path, monkeypatch):
    monkeypatch.setenv("RPCFW_WORKER_COPIES", str(tmp_path))
    (path := tmp_path / "token").write_text("good")
    FollowedText(path, bytes.decode)
    path.write_bytes(b"\xff")
    with pytest.raises(ValueError, match="failed to load"):
        FollowedText(path, bytes.decode)
    monkeypatch.setenv("RPCFW_WORKER_CRASHED", "1")
    assert FollowedText(path, bytes.decode)() == "good"
