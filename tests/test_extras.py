"""A feature whose library is missing or too old says what to install."""

import runpy
import sys
import tomllib

import pytest
import typer
from typer.testing import CliRunner

from rpcfw._cli import main
from rpcfw.transactions import sqlalchemy as store
from tests.test_layout import ROOT

PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))["project"]


def test_no_version_of_typer_or_rich_prevents_installation():
    assert {"typer", "rich"} <= set(PROJECT["dependencies"])


@pytest.mark.parametrize("version", ["0.9.4", "0.19.2"])
def test_the_command_asks_for_the_typer_of_its_extra(monkeypatch, version):
    monkeypatch.setattr(typer, "__version__", version)
    monkeypatch.setattr(sys, "argv", ["rpcfw", "--version"])
    with pytest.raises(SystemExit, match=rf"{version} is installed.*rpcfw\[cli\]") as caught:
        main.main()
    assert any(f"requires {each}," in str(caught.value) for each in PROJECT["optional-dependencies"]["cli"])


@pytest.mark.parametrize("library", ["sqlalchemy", "sqlalchemy.ext.asyncio"])
def test_the_sqlalchemy_store_names_its_extra(monkeypatch, library):
    monkeypatch.setitem(sys.modules, library, None)
    with pytest.raises(ModuleNotFoundError, match=r"rpcfw\[transactions\]"):
        runpy.run_path(store.__file__)


@pytest.mark.parametrize(
    ("scheme", "driver"), [("sqlite", "aiosqlite"), ("postgres", "psycopg"), ("mysql+asyncmy", "asyncmy")]
)
def test_a_missing_database_driver_names_its_extra(monkeypatch, scheme, driver):
    monkeypatch.setitem(sys.modules, driver, None)
    with pytest.raises(ModuleNotFoundError, match=rf"{driver}.*rpcfw\[transactions\]"):
        store.SqlAlchemyStore(f"{scheme}:///shop")


def test_a_driver_that_no_extra_installs_names_none(monkeypatch):
    monkeypatch.setitem(sys.modules, "asyncpg", None)
    with pytest.raises(ModuleNotFoundError, match="asyncpg") as caught:
        store.SqlAlchemyStore("postgresql+asyncpg:///shop")
    assert "rpcfw[" not in str(caught.value)


@pytest.mark.parametrize("library", ["grpc_tools", "google.api"])
def test_reading_proto_files_names_its_extra(monkeypatch, tmp_path, library):
    monkeypatch.setitem(sys.modules, library, None)
    monkeypatch.chdir(tmp_path)
    (tmp_path / "shop.proto").write_text('syntax = "proto3";')
    result = CliRunner().invoke(main.app, ["gen", "--from-proto", "shop.proto", "-o", "out"])
    assert "rpcfw[proto]" in result.output
