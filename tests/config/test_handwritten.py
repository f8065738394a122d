"""Each way of writing a setting, in each format, gives the intended value or is reported."""

import asyncio
import dataclasses
import json
from decimal import Decimal
from pathlib import Path
from typing import Any, Literal, NewType

import pytest
import tomlkit
import yaml
from pydantic import BaseModel, Field, RootModel, SecretBytes, create_model, model_validator
from pydantic_settings import BaseSettings
from typing_extensions import TypeAliasType

from rpcfw.config import Config, ConfigError, Options, keys, open_source

DIGITS = "0.12345678901234567890"
DUMP = {"toml": tomlkit.dumps, "yaml": yaml.safe_dump, "json": json.dumps}
FORMATS = [*DUMP, "env", "folder"]


class Database(BaseModel):
    host: str = "localhost"
    pool_size: int = 1


class Disk(BaseModel):
    path: str


@dataclasses.dataclass
class Cache:
    max_items: int = 1


class Mail(BaseSettings, env_prefix="SHOPMAIL_"):
    host: str = ""


class Shop(BaseSettings, env_prefix="SHOP_", env_nested_delimiter="__", extra="ignore"):
    database: Database = Database(host="db")
    replica: Database | None = None
    storage: Disk | Database | None = None
    cache: Cache = Cache()
    mail: Mail = Field(default_factory=Mail)
    labels: dict[str, str] = {}
    allowed_hosts: list[str] = []
    price: Decimal = Decimal(0)
    password: str = ""
    signing_key: SecretBytes | None = None


@pytest.fixture(autouse=True)
def _surroundings(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("POD_IP", "127.0.0.1")
    keys.warn_once.cache_clear()


def save(name, text):
    Path(name).parent.mkdir(exist_ok=True)
    Path(name).write_bytes(text if isinstance(text, bytes) else text.encode())
    return name.partition("/")[0]


def write(format, key, value):
    """Write one setting. A slash in the key starts a nested table, and a dot stays in the key."""
    flat, text = key.replace("/", "."), value if isinstance(value, str) else json.dumps(value)
    if format == "folder":
        return save(f"secrets/{flat}", f"{text}\n")
    if format == "env":
        prefix = "" if key.startswith("rpcfw") else "SHOP_"
        return save(".env", f"{prefix}{flat.replace('.', '__').upper()}='{text}'\n")
    for part in reversed(key.split("/")):
        value = {part: value}
    text = DUMP[format](value).replace(f'"{DIGITS}"', DIGITS).replace(f"'{DIGITS}'", DIGITS)
    return save(f"shop.{format}", text)


@pytest.mark.slow_cases
@pytest.mark.parametrize("format", FORMATS)
@pytest.mark.parametrize(
    ("key", "value", "field"),
    [
        ("database.host", "a", "database.host"),
        ("replica.pool-size", 2, "replica.pool_size"),
        ("storage/pool-size", 2, "storage.pool_size"),
        ("cache/max-items", 2, "cache.max_items"),
        ("labels.cost-centre", "a", "labels.cost-centre"),
        ("allowed-hosts", ["a"], "allowed_hosts"),
        ("price", DIGITS, "price"),
        ("password", "k9${Qx7}z", "password"),
        ("password", "a${ #$b", "password"),
    ],
)
def test_a_value_arrives_unchanged(format, key, value, field, caplog):
    found = Config(Shop, write(format, key, value)).current.model_dump(mode="json")
    assert dict(keys.leaves(found))[tuple(field.split("."))] == value
    assert not caplog.text


@pytest.mark.slow_cases
@pytest.mark.parametrize("format", FORMATS)
@pytest.mark.parametrize("table", ["rpcfw/server/", "rpcfw.server/", "rpcfw/server.", "rpcfw.server."])
def test_addresses_expand_variables_outside_their_password(format, table):
    def load(key, value):
        return Config(Options, write(format, table + key, value), section="rpcfw").current.server

    assert load("advertise", "tcp://${POD_IP}:${NO_PORT:-1}").advertise == ["tcp://127.0.0.1:1"]
    assert load("registries", "redis://:a${B}@${POD_IP}").registries == ["redis://:a${B}@127.0.0.1"]
    with pytest.raises(ConfigError, match="NO_IP is not set"):
        load("advertise", "tcp://${NO_IP}:1")


@pytest.mark.parametrize("format", DUMP)
@pytest.mark.parametrize(
    ("section", "key", "value", "warning"),
    [
        ("", "databse/host", "a", "did you mean database?"),
        ("shop", "shops/price", 1, "did you mean shop?"),
        ("", "database/host", "${POD_IP}", "not expanded"),
        ("", "password", "${DB_PASSWORD}", "not expanded"),
    ],
)
def test_a_probable_error_is_logged_once(format, section, key, value, warning, caplog):
    for _ in range(2):
        Config(Shop, write(format, key, value), section=section).explain()
    assert caplog.text.count(warning) == 1


@pytest.mark.parametrize("format", DUMP)
@pytest.mark.parametrize(
    ("section", "document", "reason"),
    [
        ("shop", {"shpo": {"price": 1}}, "did you mean shop"),
        ("rpcfw", {"RPCWF.log.level": "info"}, "did you mean rpcfw"),
        ("rpcfw", {"rpcfw.rules.services.a.B.retries": 1}, "nested tables"),
        ("", {"database.host": "a", "database": {"host": "b"}}, "set twice"),
    ],
)
def test_a_certain_error_is_rejected(format, section, document, reason):
    with pytest.raises(ConfigError, match=reason):
        Config(Shop, save(f"a.{format}", DUMP[format](document)), section=section).explain()


@pytest.mark.slow_cases
@pytest.mark.parametrize("sources", [["d"], ["d/a.toml", "d/{}"]])
@pytest.mark.parametrize("table", ["database", "replica", "labels"])
@pytest.mark.parametrize(
    ("name", "text"),
    [("b.toml", "[%s]\n# host = 1"), ("b.yaml", "%s:\n  # host: b"), ("b.yaml", "%s: # c\r\n\r\n#  host: b")],
)
def test_a_commented_out_table_changes_nothing(sources, table, name, text):
    before = Config(Shop, save("d/a.toml", 'replica.host = "a"\nlabels.a = "a"')).current
    save(f"d/{name}", text % table)
    assert Config(Shop, *(source.format(name) for source in sources)).current == before


def test_null_removes_an_optional_table():
    later = save("b.yaml", "replica: null\n  # host: b")
    assert Config(Shop, write("toml", "replica/host", "a"), later).current.replica is None


@pytest.mark.parametrize("format", FORMATS)
def test_the_variables_of_a_nested_class_rank_between_files_and_overrides(format, monkeypatch):
    monkeypatch.setenv("SHOPMAIL_HOST", "env")
    source = write(format, "mail/host", "file")
    assert ("mail.host", "env", "environment") in Config(Shop, source).explain()
    assert Config(Shop, source, overrides={"mail": {"host": "flag"}}).current.mail.host == "flag"


@pytest.mark.parametrize("default", [None, Mail(host="prod"), Field(default_factory=Mail)])
def test_a_dotenv_line_without_the_outer_prefix_is_ignored(default):
    class Search(BaseSettings):
        hosts: list[str] = []

    model = create_model("App", __base__=Shop, mail=(Mail | None, default), search=(Search | None, None))
    assert Config(model, save(".env", "SHOPMAIL_HOST=a\nHOSTS=a,b")).current == model()


@pytest.mark.parametrize("prefix", ["", "REDIS_"])
def test_shared_prefixes_aliases_and_service_links_do_not_override_files(prefix, monkeypatch):
    class Redis(BaseSettings, env_prefix=prefix):
        name: str = Field(alias="user")
        port: int

    class App(Shop):
        bulk: Mail
        redis: Redis

    for name, value in {"SHOPMAIL_HOST": "env", "USER": "root", "REDIS_PORT": "tcp://127.0.0.1:1"}.items():
        monkeypatch.setenv(name, value)
    app = Config(App, save("a.yaml", "bulk: {host: b}\nredis: {user: shop, port: 2}")).current
    assert (app.mail.host, app.bulk.host, app.redis.name, app.redis.port) == ("env", "b", "shop", 2)


@pytest.mark.parametrize("text", ["a:\n# host: x", "a: {cache: {}}", "a:\n  cache:\n    # max_items: 5"])
def test_a_table_without_values_keeps_the_default(text):
    inner = create_model("Inner", __base__=Database, cache=(Cache, Cache()))
    model = create_model("App", a=(inner, inner(host="prod")))
    assert Config(model, save("a.yaml", text)).current.a.host == "prod"


@pytest.mark.parametrize(
    ("hint", "text", "expected"),
    [
        (NewType("Money", Decimal), DIGITS, DIGITS),
        (TypeAliasType("Amount", Decimal), DIGITS, DIGITS),
        (Decimal | Literal["unlimited"], DIGITS, DIGITS),
        (list[tuple[int, Decimal]], f"[[1, {DIGITS}]]", DIGITS),
        (RootModel[dict[str, Decimal]], f"{{x = {DIGITS}}}", DIGITS),
        (Decimal | float, "1.50", "a=1.5)"),
        (int | Decimal, "1e3", "a=1000)"),
    ],
)
def test_a_decimal_keeps_its_digits_inside_other_types(hint, text, expected):
    assert expected in repr(Config(create_model("App", a=(hint, ...)), save("a.toml", f"a = {text}")).current)


def test_dotted_keys_work_with_validators_and_dictionaries():
    class App(Shop):
        shards: dict[str, Database] = {}
        engine: dict[str, Any] = {}

        @model_validator(mode="before")
        @classmethod
        def rename(cls, values):
            return values | {"password": values.get("database.pwd", "")}

    text = "database.host: a\ndatabase.pwd: b\nshards.eu.host: c\nengine: {x.y: 1}"
    app = Config(App, save("a.yaml", text)).current
    assert (app.database.host, app.password, app.shards["eu"].host, app.engine) == ("a", "b", "c", {"x.y": 1})
    assert Config(Shop, save("a.yaml", "labels.a.b: c")).current.labels == {"a.b": "c"}
    with pytest.raises(ConfigError, match="nested tables"):
        Config(App, save("a.yaml", "engine.pool.size: 5")).explain()


def test_hyphenated_files_set_existing_keys_and_extra_fields():
    class App(BaseModel, extra="allow"):
        labels: dict[str, str]

    save("d/api-key", "k")
    app = Config(App, write("toml", "labels/acme_eu", "old"), save("d/labels.acme-eu", "new")).current
    assert app.model_dump() == {"labels": {"acme_eu": "new"}, "api_key": "k"}


def test_an_unset_variable_is_accepted_outside_an_effective_password(monkeypatch):
    monkeypatch.setenv("SHOP_PASSWORD", "real")
    shop = Config(Shop, save(".env", "SHOP_PASSWORD=a${NO_IP}\nSHOP_LABELS__CACHE_KEY=b${NO_IP}")).current
    assert (shop.password, shop.labels) == ("real", {"cache_key": "b"})


def test_an_anagram_is_accepted_if_the_section_is_in_another_file():
    sources = write("toml", "posh/days", 3), write("yaml", "shpo/days", 3), write("json", "shop/price", 1)
    assert Config(Shop, *sources, section="shop").current.price == 1


def test_a_public_key_does_not_replace_its_private_key():
    save("d/signing_key.pub", "public")
    assert Config(Shop, save("d/signing_key", "k")).current.signing_key.get_secret_value() == b"k"


def test_the_login_name_does_not_replace_a_nested_user(monkeypatch, caplog):
    class Account(BaseSettings):
        user: str

    class App(BaseSettings):
        account: Account

    monkeypatch.setenv("USER", "root")
    assert Config(App, write("toml", "account/user", "shop")).current.account.user == "shop"
    assert "env_prefix" in caplog.text


def test_ambiguous_dotenv_values_are_reported(caplog):
    source = save(".env", "SHOP_LABELS__A='${POD_IP}'\nSHOP_LABELS__B=b${NO_IP}\nOTHER_PASSWORD=a${NO_IP}")
    assert Config(Shop, source).current.labels == {"a": "127.0.0.1", "b": "b"}
    assert len(caplog.messages) == 2
    with pytest.raises(ConfigError, match="single quotes") as caught:
        Config(Shop, save(".env", "SHOP_PASSWORD=k9${Qx7}z")).explain()
    assert "Qx7" not in str(caught.value)


@pytest.mark.parametrize("format", DUMP)
async def test_an_update_keeps_the_digits_of_a_decimal(format):
    await open_source(source := write(format, "price", DIGITS)).update(lambda old: old | {"password": "a"})
    assert str(Config(Shop, source).current.price) == DIGITS


@pytest.mark.parametrize("data", [b"\xfe\xed\xfe\xed\n", b" \x01\x02\r\n", b"\0a\x9f\x33"])
def test_a_binary_file_is_ignored_or_read_exactly_or_rejected(data):
    save("d/keystore.jks", data)
    assert Config(Shop, save("d/signing-key", data)).current.signing_key.get_secret_value() == data
    with pytest.raises(ConfigError, match=r"d/password.*bytes"):
        Config(Shop, save("d/password", data)).explain()


def test_an_empty_secret_is_reported_at_startup(caplog):
    Config(Shop, write("toml", "password", "a"), save("d/password", "")).explain()
    assert "d/password: the file is empty" in caplog.text


class Keys(BaseSettings, env_prefix="SHOPKEYS_", env_nested_delimiter="__"):
    keys: dict[str, str] = {"free": "1"}
    prices: dict[str, Decimal] = {}


@pytest.mark.parametrize("place", ["keys.EU", "keys__eu", "SHOPKEYS_KEYS__EU", ".env", "environment"])
def test_a_variable_overrides_a_dictionary_key_in_upper_case(place, tmp_path, monkeypatch):
    (tmp_path / "a.toml").write_text('keys = { EU = "test" }\n')
    if place == "environment":
        monkeypatch.setenv("SHOPKEYS_KEYS__EU", "live")
    else:
        (tmp_path / place).write_text("SHOPKEYS_KEYS__EU=live\n" if place == ".env" else "live")
    assert Config(Keys, tmp_path).current.keys == {"EU": "live"} | (
        {"eu": "live"} if place == "environment" else {}
    )


@pytest.mark.parametrize("place", ["prices", ".env", "environment"])
def test_a_decimal_in_the_json_of_a_variable_keeps_its_digits(place, tmp_path, monkeypatch):
    text = f'{{"tea": {DIGITS}}}'
    if place == "environment":
        monkeypatch.setenv("SHOPKEYS_PRICES", text)
    else:
        (tmp_path / place).write_text(f"SHOPKEYS_PRICES={text}\n" if place == ".env" else text)
    assert str(Config(Keys, tmp_path).current.prices["tea"]) == DIGITS


@pytest.mark.parametrize(("text", "size"), [("\n#  free: 2", 1), ("null", 1), ("{}", 0)])
def test_only_an_explicit_empty_table_clears_a_default_dictionary(text, size, tmp_path):
    (tmp_path / "a.yaml").write_text(f"keys: {text}\n")
    assert len(Config(Keys, tmp_path).current.keys) == size


async def test_an_emptied_file_of_the_class_keeps_its_values_also_in_a_new_worker(
    tmp_path, monkeypatch, caplog
):
    class Own(BaseSettings, env_prefix="SHOPOWN_", env_file=tmp_path / ".env", secrets_dir=tmp_path):
        password: str
        host: str = "localhost"

    monkeypatch.setenv("RPCFW_WORKER_COPIES", str(tmp_path / "copies"))
    config = Config(Own)
    for password, line in ("old", "SHOPOWN_HOST=a"), ("new", "SHOPOWN_HOST=b"), ("", ""):
        (tmp_path / "shopown_password").write_text(password)
        (tmp_path / ".env").write_text(line)
        await config.reload()
    for each in (config, Config(Own)):
        assert each.current.model_dump() == {"password": "new", "host": "b"}
    assert caplog.text.count("its previous values are kept") == 2


@pytest.mark.parametrize("good", ["SHOPOWN_SIZE=5", "# nothing"])
@pytest.mark.parametrize("bad", [b"SHOPOWN_SIZE=five", b"# caf\xe9"])
async def test_an_invalid_env_file_blocks_neither_other_sources_nor_a_new_worker(
    tmp_path, monkeypatch, good, bad
):
    class Own(BaseSettings, env_prefix="SHOPOWN_", env_file=tmp_path / ".env"):
        size: int = 5
        host: str

    monkeypatch.setenv("RPCFW_WORKER_COPIES", str(tmp_path / "copies"))
    (tmp_path / ".env").write_text(good)
    (path := tmp_path / "a.json").write_text('{"host": "a"}')
    async with Config(Own, path) as config, asyncio.timeout(60):
        config.subscribe((changes := asyncio.Queue()).put_nowait)
        (tmp_path / ".env").write_bytes(bad)
        path.write_text('{"host": "b"}')
        assert (await changes.get()).model_dump() == {"size": 5, "host": "b"}
    with pytest.raises(ConfigError, match=r"valid integer|encoding"):
        Config(Own, path).explain()
    monkeypatch.setenv("RPCFW_WORKER_CRASHED", "1")
    assert Config(Own, path).current.size == 5


@pytest.mark.slow_cases
@pytest.mark.parametrize("is_nested", [False, True])
@pytest.mark.parametrize(
    ("file", "text", "changes"),
    [
        (".env.prod", "", {}),
        (".env.prod", "SHOPOWN_SIZE=50", {}),
        (".env.prod", "SHOPOWN_SIZE=50\n", {"size": 50}),
        (".env", "SHOPOWN_SIZE=1\n", {"host": "default"}),
        ("shopown_keys", "", {}),
        ("shopown_token", "", {}),
        ("shopown_keys", "[2]", {"keys": [2]}),
    ],
)
async def test_each_file_of_a_class_is_checked_on_its_own(tmp_path, is_nested, file, text, changes):
    files = {".env": "SHOPOWN_SIZE=1\nSHOPOWN_HOST=a\n", ".env.prod": "SHOPOWN_SIZE=5000\n", ".env.local": ""}

    class Own(
        BaseSettings,
        env_prefix="SHOPOWN_",
        env_file=[tmp_path / each for each in files],
        secrets_dir=tmp_path,
    ):
        size: int
        keys: list[int]
        token: str
        host: str = "default"

    class Outer(BaseSettings):
        own: Own = Field(default_factory=Own)

    for name, content in (files | {"shopown_keys": "[1]", "shopown_token": "t"}).items():
        (tmp_path / name).write_text(content)
    await (config := Config(Outer if is_nested else Own)).reload()
    assert is_nested or ("keys", "***", "secrets_dir") in config.explain()
    (tmp_path / file).write_text(text)
    if is_nested and (file, text) == ("shopown_keys", ""):  # the nested class parses its own file
        with pytest.raises(ConfigError, match="expected JSON"):
            await config.reload()
    else:
        await config.reload()
    found = config.latest
    assert (
        getattr(found, "own", found).model_dump()
        == {"size": 5000, "keys": [1], "token": "t", "host": "a"} | changes
    )


@pytest.mark.parametrize(
    ("options", "field", "document"),
    [
        ({}, {"redis_port": (int, 1)}, "redis_port: 6380"),
        ({}, {"redis_port": (str, "1")}, "Redis-Port: '6380'"),
        ({}, {"cache": (int, Field(1, alias="REDIS_PORT"))}, "REDIS_PORT: 6380"),
        ({"env_prefix": "REDIS_"}, {"port": (int, 1)}, "port: 6380"),
        (
            {"env_nested_delimiter": "_"},
            {"redis": (create_model("Redis", port=(int, 1)), None)},
            "redis: {port: 6380}",
        ),
    ],
)
@pytest.mark.parametrize("link", ["tcp://10.96.0.7:6379", "udp://[fd00::7]:6379"])
def test_a_service_link_does_not_override_a_port_number(options, field, document, link, monkeypatch):
    model = create_model("App", __base__=BaseSettings, __cls_kwargs__=options, **field)
    monkeypatch.setenv("REDIS_PORT", link)
    (setting,) = Config(model, save("a.yaml", document)).explain()
    assert str(setting.value) == "6380"
    assert setting.source.endswith("a.yaml")


@pytest.mark.parametrize(
    ("name", "in_file", "url"),
    [
        ("serial_port", "/dev/ttyS0", "tcp://10.0.0.7:4001"),
        ("events_port", "tcp://127.0.0.1:5555", "tcp://10.0.0.7:5555"),
        ("events_port", "5555", "tcp://broker:5555"),
        ("events_port", "5555", "tcp://0.0.0.0:5556"),
        ("events_port", "5555", "tcp://127.0.0.1:5556"),
        ("events_port", "5555", "tcp://[::]:5556"),
        ("events_port", None, "tcp://10.0.0.7:5555"),
        ("export", "5555", "tcp://10.0.0.7:5555"),
    ],
)
def test_a_url_that_is_set_on_purpose_overrides_a_file(name, in_file, url, monkeypatch):
    model = create_model("App", __base__=BaseSettings, **{name: (str, "1")})
    monkeypatch.setenv(name.upper(), url)
    document = f"{name}: '{in_file}'" if in_file else "{}"
    assert getattr(Config(model, save("a.yaml", document)).current, name) == url


def test_a_setting_at_the_top_level_may_belong_to_another_class(caplog):
    overlay = save("overlay.toml", "price = 1")
    assert Config(Shop, overlay, section="shop").current.price == 0
    assert Config(Shop, write("json", "shop/price", 2), overlay, section="shop").current.price == 2
    assert not caplog.records
