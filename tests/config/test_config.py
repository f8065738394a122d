"""Precedence, validation, secrets and reloads of `Config`."""

import asyncio
import dataclasses
import json
import traceback

import pydantic
import pytest
import sqlalchemy
from pydantic import AliasChoices, BaseModel, Field, SecretStr, field_validator
from pydantic_settings import BaseSettings, SettingsConfigDict
from typer.testing import CliRunner

import rpcfw
from rpcfw._cli.main import app
from rpcfw._client.client import DEFAULT_TIMEOUT_S
from rpcfw.config import Config, ConfigError, Options


class Database(BaseModel):
    host: str = Field("localhost", validation_alias=AliasChoices("host", "server"))
    port: int = 5432
    login: SecretStr = SecretStr("")

    @field_validator("login")
    @classmethod
    def check(cls, value):
        if "!" in value.get_secret_value():
            raise ValueError(f"{value.get_secret_value()} is invalid")
        return value


class Shop(BaseSettings):
    model_config = SettingsConfigDict(env_prefix="SHOP_", env_nested_delimiter="__")
    page_size: int = 0
    copy_of_size: int = 0
    hosts: list[str] = []
    labels: dict[str, str] = {}
    region: str = Field("", alias="CLOUD_REGION")
    db: Database | None = None


class Store:
    name = "store"

    def __init__(self, **document):
        self.document, self.events = document, asyncio.Queue()

    async def read(self):
        return self.document

    async def changes(self):
        while True:
            await self.events.get()
            yield
            self.events.task_done()

    async def publish(self, **document):
        self.document = document
        self.events.put_nowait(None)
        await self.events.join()


@pytest.fixture
def write(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)

    def write(name, text):
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text(text)
        return name

    return write


async def test_precedence_is_by_kind_and_then_by_order(write, monkeypatch):
    first = write("a.toml", 'page_size = 1\ncopy_of_size = 1\nhosts = ["a"]\n[db]\nserver = "a"\nport = 1\n')
    second = write("b.yaml", "page_size: 2\nhosts: [b]\nrpcfw: {log: {}}\n")
    monkeypatch.setenv("SHOP_DB__HOST", "env")
    monkeypatch.setenv("SHOP_COPY_OF_SIZE", "4")
    config = Config(Shop, Store(page_size=3, db={"host": "s"}), first, second, overrides={"copy_of_size": 5})
    await config.reload()
    assert config.explain() == [
        ("page_size", 3, "store"),
        ("copy_of_size", 5, "command line"),
        ("hosts", ["b"], "b.yaml"),
        ("labels", {}, "default"),
        ("CLOUD_REGION", "", "default"),
        ("db.host", "env", "environment"),
        ("db.port", 1, "a.toml"),
        ("db.login", "***", "default"),
    ]


def test_the_variable_of_debug_mode_is_not_a_setting(write, monkeypatch):
    monkeypatch.setenv("RPCFW_DEBUG", "1")
    write(".env", "RPCFW_DEBUG=1\n")
    options = Config(Options, ".env", section="rpcfw").current
    assert options == Options()
    assert options.client.timeout_s is DEFAULT_TIMEOUT_S  # so that debug mode recognizes the default


def test_dotenv_and_secret_files_follow_the_names_of_variables(write):
    write(
        ".env", 'SHOP_HOSTS=["a"]\nexport shop_db__port=1\nCLOUD_REGION=eu\nPAGE_SIZE=9\nRPCFW_CORE=plain\n'
    )
    write("secrets/db.login", "hunter2\n")
    write("secrets/copy-of-size", "7")
    shop = Config(Shop, ".env", "secrets").current
    assert (shop.hosts, shop.db.port, shop.region, shop.page_size, shop.copy_of_size) == (
        ["a"],
        1,
        "eu",
        0,
        7,
    )
    assert shop.db.login.get_secret_value() == "hunter2"


def test_field_names_ignore_letter_case_but_dictionary_keys_do_not(write):
    shop = Config(Shop, write("APP.TOML", 'Page-Size = 2\n[LABELS]\nTeam = "a"\n')).current
    assert (shop.page_size, shop.labels) == (2, {"Team": "a"})


def test_a_yaml_table_may_be_empty(write):
    assert Config(Shop, write("app.yaml", "labels:\n  # team: a\n")).current.labels == {}


def test_a_variable_overrides_a_nested_field_that_a_file_sets_by_name(write, monkeypatch):
    @pydantic.dataclasses.dataclass
    class Api:
        url: str = Field(validation_alias="address")
        port: int = 0

    class App(BaseSettings, env_nested_delimiter="__"):
        api: Api

    monkeypatch.setenv("API__ADDRESS", "env")
    api = Config(App, write("a.toml", 'api.url = "file"'), write(".env", "API__PORT=1")).current.api
    assert (api.url, api.port) == ("env", 1)


def test_an_override_wins_over_a_variable_with_another_alias(monkeypatch):
    class App(BaseSettings):
        size: int = Field(validation_alias=AliasChoices("shop_a", "shop_b"))

    monkeypatch.setenv("SHOP_A", "1")
    assert Config(App, overrides={"shop_b": 2}).current.size == 2


def test_a_section_ignores_the_rest_of_the_document(write):
    name = write("app.toml", "other = 1\n[rpcfw.db]\nport = 2\n")
    assert Config(Database, name, section="rpcfw.db").current.port == 2


@pytest.mark.parametrize(
    ("name", "text", "message"),
    [
        ("a.toml", "[db]\nprot = 1", "a.toml: db.prot: unknown key; did you mean port?"),
        ("a.yaml", "hosts: [1.10]", "hosts.0: Input should be a valid string; put the value in quotes"),
        ("a.toml", r'region = "C:\Users"', "backslashes in single quotes"),
        ("a.toml", "[rpcwf]", "a.toml: rpcwf: unknown key"),
        ("a.toml", "page_size = 1\nPAGE_SIZE = 2", "page_size is set twice"),
        ("a.toml", '_env_file = "x"', "unknown key"),
        ("a.toml", 'page_size = "ten"', "a.toml: page_size: Input should be a valid integer"),
        ("a.toml", 'db.login = "hunter2!"', "a.toml: db.login: *** is invalid"),
        ("a.toml", 'db.login = ["hunter2"]', "a.toml: db.login: Input should be"),
        ("a.toml", 'db = "postgres://me:hunter2@db"', "a.toml: db: Input should be"),
        (".env", "SHOP_PAGESIZE=hunter2", ".env: pagesize: unknown key; did you mean page_size?"),
        (".env", "SHOP_DB__PROT=1", ".env: db.prot: unknown key; did you mean port?"),
        (".env", "SHOP_HOSTS=hunter2", ".env: hosts: expected JSON"),
        ("s/page_size", "hunter2", "s/page_size: page_size: Input should be"),
    ],
)
def test_errors_name_the_source_key_and_reason_but_no_secret(write, name, text, message):
    with pytest.raises(ConfigError) as caught:
        Config(Shop, write(name, text).partition("/")[0]).explain()
    assert message in str(caught.value)
    assert "hunter2" not in "".join(traceback.format_exception(caught.value))


@pytest.mark.parametrize(
    "value",
    [
        "postgresql://me:a#hunter2@db/shop",
        "postgresql://me:a hunter2@db/shop",
        "https://hunter2@db/shop",
        "mssql:///?odbc_connect=DATABASE%3Dshop%3BPWD%3Dhunter2",
        "password='a hunter2' dbname=shop",
        "AccountName=shop;AccountKey=hunter2",
        sqlalchemy.make_url("postgresql://me:hunter2@db/shop"),
    ],
)
def test_passwords_in_connection_strings_are_masked(value):
    shown = str(Config(pydantic.create_model("App", db=object), overrides={"db": value}).explain())
    assert "shop" in shown
    assert "hunter2" not in shown


async def test_a_server_that_does_not_follow_the_sources_of_rpcfw_run_warns_once(write, monkeypatch, caplog):
    monkeypatch.setenv("RPCFW_CONFIG", write("app.toml", "page_size = 1\n"))
    config = Config(Shop)

    @rpcfw.service
    class Reader:
        async def read(self) -> int:
            return config.current.page_size

    for lifespan, warnings in ((config, 0), (None, 1), (None, 1)):
        async with (
            rpcfw.serve(Reader(), lifespan=lifespan) as server,
            rpcfw.connect(server.endpoint) as client,
        ):
            assert await client.stub(Reader).read() == 1
        assert caplog.text.count("Shop is not reloaded") == warnings


@pytest.mark.parametrize("character", "/?#")
def test_a_store_password_that_is_not_encoded_stays_out_of_the_error(character):
    with pytest.raises(ConfigError, match="in the password, write") as caught:
        Config(Shop, f"redis://:hunter{character}2@127.0.0.1:1/app.json")
    assert "hunter" not in str(caught.value)


async def test_a_reload_is_only_logged_if_the_settings_changed(caplog):
    caplog.set_level("INFO", "rpcfw.config")
    store = Store()
    async with Config(Shop, store):
        await store.publish(page_size=1)
        await store.publish(page_size=1, rpcfw={"log": {}})
    assert caplog.messages == ["loaded Shop from store"]


def test_a_store_must_be_loaded_first():
    with pytest.raises(ConfigError, match="async with config"):
        Config(Shop, Store()).explain()


async def test_an_invalid_update_is_reported_and_does_not_block_other_sources(caplog):
    first, second = Store(page_size=1), Store(labels={"a": "1", "b": "2"})
    async with Config(Shop, first, second) as config:
        await first.publish(page_size="ten")
        assert "store: page_size: Input should be a valid integer" in caplog.text
        await second.publish(labels={"a": "1"})
        assert (config.current.page_size, config.current.labels) == (1, {"a": "1"})


async def test_failing_and_hanging_subscribers_do_not_affect_others(caplog):
    store, seen, awaited = Store(), [], asyncio.Queue()

    async def hang(shop):
        await asyncio.Event().wait()

    async with Config(Shop, store) as config:
        for callback in (lambda shop: 1 / 0, hang, awaited.put):
            config.subscribe(callback)
        unsubscribe = config.subscribe(lambda shop: seen.append(shop.page_size))
        for size in (1, 1, 2):
            await store.publish(page_size=size)
        unsubscribe()
        await store.publish(page_size=3)
        assert [(await awaited.get()).page_size for _ in range(3)] == [1, 2, 3]
    assert seen == [1, 2]
    assert "ZeroDivisionError" in caplog.text


@pytest.mark.slow
async def test_no_call_fails_or_sees_two_versions_during_1000_reloads(write, tmp_path):
    config = Config(Shop, write("app.toml", "page_size = 0\ncopy_of_size = 0\n"))

    @rpcfw.service
    class Reader:
        async def read(self) -> list[int]:
            first = await asyncio.to_thread(lambda: config.current.page_size)
            await asyncio.sleep(0)
            return [first, config.current.copy_of_size, config.latest.page_size]

        async def injected(self, shop: Shop = rpcfw.Depends(config.get)) -> list[int]:
            await asyncio.sleep(0)
            return [shop.page_size, config.current.copy_of_size, config.latest.page_size]

        async def at_once(self) -> list[int]:
            return [config.current.page_size, config.current.copy_of_size, config.latest.page_size]

    replies = []

    async def load(method):
        while not replies or replies[-1][0] < 1000:
            replies.append(await method())

    async with (
        rpcfw.serve(Reader(), lifespan=config) as server,
        rpcfw.connect(server.endpoint) as client,
        asyncio.TaskGroup() as group,
    ):
        stub = client.stub(Reader)
        for method in [stub.read, stub.injected, stub.at_once] * 4:
            group.create_task(load(method))
        for version in range(1, 1001):
            write("new", f"page_size = {version}\ncopy_of_size = {version}\n")
            (tmp_path / "app.toml").rename(tmp_path / "old")  # keeps the inode from being reused
            (tmp_path / "new").rename(tmp_path / "app.toml")
            assert (await config.reload()).page_size == version
            await asyncio.sleep(0)
        assert len(config._pinned) < 100
    assert [reply for reply in replies if reply[0] != reply[1]] == []
    assert sum(first != latest for first, _, latest in replies) > 100  # calls did overlap reloads


def test_config_show_prints_sources_and_masks_secrets(write, monkeypatch):
    write(
        "app.toml", '[db]\nlogin = "hunter2"\nhost = "pg://me:hunter2@db"\n[labels]\napi_token = "hunter2"\n'
    )
    monkeypatch.setattr("rpcfw._cli.serve.app_loader.load", lambda target: Shop)
    command = ["config", "show", "app.toml", "--settings", "shop:Shop"]
    table, data = (CliRunner().invoke(app, command + extra).output for extra in ([], ["--json"]))
    assert {"key": "db.host", "value": "pg://me:***@db", "source": "app.toml"} in json.loads(data)
    assert "labels.api_token" in table
    assert "hunter2" not in table + data


def test_config_show_checks_the_options_of_rpcfw_by_default(write):
    result = CliRunner().invoke(app, ["config", "show", write("app.toml", "mine = 1\n[rpcfw.sever]\n")])
    assert result.exit_code == 2
    assert "app.toml: rpcfw.sever: unknown key; did you mean server?" in result.output


def test_an_unsupported_settings_class_is_named():
    @dataclasses.dataclass
    class Options:
        page_size: int = 20

    with pytest.raises(TypeError, match=r"a pydantic model or a pydantic-settings class .*Options>"):
        Config(Options)
    with pytest.raises(TypeError, match=r"got an instance of str$"):  # a URL may contain a password
        Config("redis://:secret@localhost/shop")
