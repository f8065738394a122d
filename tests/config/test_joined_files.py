"""A variable in .env files that were joined with `cat` is read or reported."""

import pytest
from pydantic_settings import BaseSettings

from rpcfw.config import Config, ConfigError


class Shop(BaseSettings, env_prefix="SHOP_", extra="ignore"):
    title: str = ""
    port: int = 0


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


@pytest.mark.parametrize("ending", ["\r\n", "", "\n# the end"])
@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_each_file_may_have_a_byte_order_mark(tmp_path, encoding, ending):
    path = tmp_path / "shop.env"
    path.write_bytes(f"SHOP_TITLE=Tea{ending}".encode(encoding) + "SHOP_PORT=80\r\n".encode(encoding))
    assert Config(Shop, path).current == Shop(title="Tea", port=80)


@pytest.mark.parametrize("line", ["# Run the tests with E2E_PORT=9000", "# 当PORT=1时", "OPTIONS=-DPORT=1"])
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


def test_a_mark_inside_a_quoted_value_is_reported(tmp_path):
    path = tmp_path / "shop.env"
    path.write_text('SHOP_PORT=80\nSHOP_TITLE="Te\ufeffa"\n', encoding="utf-8")
    with pytest.raises(ConfigError, match="remove the byte order mark"):
        Config(Shop, path).explain()
