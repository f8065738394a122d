"""A variable in .env files that were joined with `cat` is read or reported."""

import pytest
from pydantic import BaseModel, Field
from pydantic_settings import BaseSettings

from rpcfw.config import Config, ConfigError


class Database(BaseModel):
    host: str = ""


class Shop(BaseSettings, env_prefix="SHOP_", env_nested_delimiter="__", extra="ignore"):
    title: str = ""
    port: int = 0
    database: Database = Database()
    region: str = Field("", alias="CLOUD_REGION")


class Unprefixed(BaseSettings, extra="ignore"):
    title: str = ""
    port: int = 0


@pytest.fixture(params=["source", "folder", "env_file"])
def load(request, tmp_path):
    def load(model, data):
        path = tmp_path / "shop.env"
        path.write_bytes(data)
        if request.param == "env_file":
            return Config(type("Own", (model,), {"__module__": __name__}, env_file=path)).current
        return Config(model, path if request.param == "source" else tmp_path).current

    return load


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_each_file_may_have_a_byte_order_mark(tmp_path, encoding):
    path = tmp_path / "shop.env"
    path.write_bytes("SHOP_TITLE=Tea\r\n".encode(encoding) + "SHOP_PORT=80\r\n".encode(encoding))
    assert Config(Shop, path).current == Shop(title="Tea", port=80)


@pytest.mark.parametrize(
    "last",
    [
        "SHOP_TITLE=hunter2",
        "SHOP_TITLE=",
        "LEVEL=INFO",
        "ZONE=eu-west-1",
        "# the end",
        "# A=true",
        'A="b" # c',
    ],
)
@pytest.mark.parametrize(
    "first", ["SHOP_PORT=80", "export SHOP_PORT=80", "SHOP_DATABASE__HOST=db", "CLOUD_REGION=eu", "\ufeffB=1"]
)
def test_a_missing_line_break_is_reported(load, last, first):
    with pytest.raises(ConfigError, match=r"shop\.env: line 3: .*line") as caught:
        load(Shop, f"A=1\n\n{last}{first}\n".encode())
    assert "hunter2" not in str(caught.value)


@pytest.mark.parametrize(
    "line",
    [
        "SUPPORT=1",
        "# PORT=1",
        "#export DB_PORT=1",
        "# Set S3_PORT=1, SUPPORT=1 or `PORT=1` if needed",
        "ODBC=DRIVER=x;PORT=5432",
        "URL=https://shop.example/?PORT=1&TITLE=a",
        "OPTIONS=--env PORT=1",
        "KEY=c2VjcmV0PORT=",
        'OPTIONS="-DPORT=1"',
        "java.options = '-DPORT=1'",
        'TEXT="a\\"\nbPORT=1"',
    ],
)
def test_other_uses_of_a_name_are_accepted(load, line):
    assert load(Unprefixed, f"{line}\nPORT=80\n".encode()).port == 80


def test_a_legacy_encoding_is_reported_with_the_file(load):
    with pytest.raises(ConfigError, match=r"shop\.env: .*not UTF-8; save it"):
        load(Shop, "SHOP_TITLE=Café\n".encode("cp1252"))


def test_a_mark_inside_the_env_file_of_a_class_is_reported(tmp_path):
    class Own(Shop, env_file=tmp_path / ".env"):
        pass

    (tmp_path / ".env").write_bytes(
        "SHOP_TITLE=Tea\n".encode("utf-8-sig") + "SHOP_PORT=80\n".encode("utf-8-sig")
    )
    with pytest.raises(ConfigError, match="line 2: replace the byte order mark with a line break"):
        Config(Own).explain()
