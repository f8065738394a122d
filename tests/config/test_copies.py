"""The configuration of a worker that replaces a crashed one."""

import pydantic
import pytest

from rpcfw.config import Config


class Shop(pydantic.BaseModel):
    size: int = 0
    api_key: str = ""


@pytest.mark.parametrize(
    ("name", "text"), [("a.json", ""), ("a.json", "{"), ("a.json", '{"size": "x"}'), ("api_key", "")]
)
async def test_a_replacement_starts_with_the_last_good_files(tmp_path, monkeypatch, name, text):
    monkeypatch.setenv("RPCFW_WORKER_COPIES", str(tmp_path / "copies"))
    (folder := tmp_path / "volume").mkdir()
    (folder / "a.json").write_text('{"size": 1}')
    (folder / "api_key").write_text("secret")
    good = Config(Shop, folder).latest
    (folder / name).write_text(text)
    monkeypatch.setenv("RPCFW_WORKER_CRASHED", "1")
    config = Config(Shop, folder)
    assert config.latest == good
    async with config, Config(Shop, folder) as other:
        assert config.latest == other.latest == good
