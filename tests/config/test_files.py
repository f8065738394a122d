"""Following and updating files and mounted folders."""

import asyncio
import os
import shutil

import pytest
from pydantic import BaseModel

from rpcfw.config import Config, ConfigError, files, open_source


class App(BaseModel):
    port: int = 0
    password: str = ""


@pytest.fixture(autouse=True)
def _quick_polls(monkeypatch):
    monkeypatch.setattr(files, "POLL_S", 0.005)
    monkeypatch.setattr(files, "SUSPECT_S", 0.05)


@pytest.fixture
def path(tmp_path):
    (tmp_path / "app.toml").write_text('port = 8080\npassword = "a"\n')
    return tmp_path / "app.toml"


async def until(condition):
    async with asyncio.timeout(20):
        while not condition():
            await asyncio.sleep(0.005)


def mount(folder, version, contents):
    """Update a folder in the way that the kubelet does."""
    (folder / f"..{version}").mkdir()
    for name, text in contents.items():
        (folder / f"..{version}" / name).write_text(text)
        if not (folder / name).is_symlink():
            (folder / name).symlink_to(f"..data/{name}")
    (folder / "..data_tmp").symlink_to(f"..{version}")
    (folder / "..data_tmp").replace(folder / "..data")
    shutil.rmtree(folder / f"..{version - 1}", ignore_errors=True)


@pytest.mark.parametrize("name", ["", "app.yaml"])
async def test_a_configmap_is_followed_through_several_swaps(tmp_path, name):
    mount(tmp_path, 1, {"app.yaml": "port: 1\n"})
    async with Config(App, tmp_path / name) as config:
        for version in (2, 3):
            mount(tmp_path, version, {"app.yaml": f"port: {version}\n"})
            await until(lambda version=version: config.current.port == version)
        assert config.current == App(port=3)


async def test_a_swap_during_a_read_does_not_mix_versions(tmp_path, monkeypatch):
    mount(tmp_path, 1, {"password": "1\n", "port": "1"})
    read = files._read

    def read_then_swap(path):
        monkeypatch.setattr(files, "_read", read)
        content = read(path)
        mount(tmp_path, 2, {"password": "2\n", "port": "2"})
        return content

    monkeypatch.setattr(files, "_read", read_then_swap)
    assert Config(App, tmp_path).current == App(port=2, password="2")


async def test_a_folder_ignores_editor_files_and_notices_deletions(path):
    for name in (".app.toml.swp", "app.toml~", "#app.toml#"):
        path.with_name(name).write_bytes(b"\xff")
    async with Config(App, path.parent) as config:
        assert config.current.port == 8080
        path.unlink()
        await until(lambda: config.current == App())


async def test_a_file_that_is_renamed_away_and_recreated_is_followed(path, caplog):
    async with Config(App, path) as config:
        path.rename(path.with_name("app.toml~"))
        await until(lambda: "no such file" in caplog.text)
        assert config.current.port == 8080
        path.write_text("port = 1\n")
        await until(lambda: config.current == App(port=1))
        path.write_text("port = 2\n")
        await until(lambda: config.current == App(port=2))


@pytest.mark.parametrize(
    ("text", "reason"), [("", "empty"), ("port = 80", "truncated"), ("port = 9", "truncated")]
)
async def test_a_truncated_file_changes_nothing(path, caplog, text, reason):
    async with Config(App, path) as config:
        path.write_text(text)
        await until(lambda: reason in caplog.text)
        assert config.current.port == 8080


async def test_a_writer_that_pauses_after_a_line_is_awaited(path, monkeypatch):
    monkeypatch.setattr(files, "SUSPECT_S", 60)
    seen = []
    async with Config(App, path) as config:
        config.subscribe(seen.append)
        with path.open("w") as file:
            print("port = 1", file=file, flush=True)
            await asyncio.sleep(20 * files.POLL_S)
            print('password = "b"', file=file)
        await until(lambda: seen)
    assert seen == [App(port=1, password="b")]


async def test_concurrent_updates_keep_each_other_and_the_mode_and_link(path):
    path.chmod(0o600)
    link = path.with_name("link.toml")
    link.symlink_to(path)
    await asyncio.gather(*(open_source(link).update(lambda d: d | {"port": d["port"] + 1}) for _ in range(8)))
    assert Config(App, path).current.port == 8088
    assert path.stat().st_mode & 0o777 == 0o600
    assert sorted(os.listdir(path.parent)) == ["app.toml", "link.toml"]


async def test_an_update_starts_again_if_an_editor_saves_meanwhile(path):
    def change(document):
        if document["port"] == 8080:
            path.write_text("port = 1  # edited\n")
        return document | {"password": "b"}

    await open_source(path).update(change)
    assert path.read_text() == 'port = 1  # edited\npassword = "b"\n'


def test_unusable_paths_are_reported(tmp_path):
    os.mkfifo(tmp_path / "pipe.toml")
    (tmp_path / "app.ini").touch()
    for name, reason in [("pipe.toml", "regular file"), ("app.ini", "unknown format"), ("x.toml", "no such")]:
        with pytest.raises(ConfigError, match=reason):
            Config(App, tmp_path / name).explain()


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("name", "text"),
    [
        *(("app.yaml", text) for text in ("", "port: [\n", "port: ten\n", "prot: 2\n")),
        *(("port", text) for text in ("", "\n", "ten", "\x01")),
        ("ca.crt", "foreign"),
        ("new.json", "{"),
        pytest.param("large", "x" * (files.MAX_DOCUMENT_BYTES + 1), id="large"),
    ],
)
async def test_a_bad_file_keeps_its_values_and_does_not_block_the_others(tmp_path, caplog, name, text):
    good = {"password": "old"} | ({"port": "1"} if name == "port" else {"app.yaml": "port: 1\n"})
    mount(tmp_path, 1, good)
    async with Config(App, tmp_path) as config:
        mount(tmp_path, 2, good | {name: text})
        await until(lambda: f"{tmp_path / name}:" in caplog.text)
        with pytest.raises(ConfigError):
            await config.reload()
        mount(tmp_path, 3, good | {name: text, "password": "new"})
        await until(lambda: config.current.password == "new")
        assert config.current.port == 1
        mount(tmp_path, 4, {"port": "2"})
        await until(lambda: config.current == App(port=2))
        assert "password was deleted" in caplog.text
