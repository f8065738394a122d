"""Settings that are read from inside a table or a list with `AliasPath`."""

from decimal import Decimal

import pytest
from pydantic import AliasPath, Field, SecretStr, field_validator
from pydantic_settings import BaseSettings

from rpcfw.config import Config, ConfigError


class Shop(BaseSettings):
    host: str = Field("", validation_alias=AliasPath("shop_db", "host"))
    fee: Decimal = Field(Decimal(0), validation_alias=AliasPath("shop_fees", 0))
    login: SecretStr = Field(SecretStr(""), validation_alias=AliasPath("shop_db", "login"))
    code: int = Field(0, validation_alias=AliasPath("shop_db", "password"))

    @field_validator("login")
    @classmethod
    def check(cls, value):
        if "!" in value.get_secret_value():
            raise ValueError(f"{value.get_secret_value()} is invalid")
        return value


def test_values_are_merged_and_explained_under_their_paths(tmp_path, monkeypatch):
    path = tmp_path / "shop.toml"
    path.write_text('shop_fees = [1.10]\n[shop_db]\nhost = "file"\npassword = 1234')
    monkeypatch.setenv("SHOP_DB", '{"host": "env"}')
    config = Config(Shop, path)
    assert (config.current.host, config.current.code) == ("env", 1234)
    assert sorted(config.explain()) == [
        ("shop_db.host", "env", "environment"),
        ("shop_db.login", "***", "default"),
        ("shop_db.password", "***", str(path)),
        ("shop_fees.0", "1.10", str(path)),
    ]


def test_an_error_masks_a_secret():
    with pytest.raises(ConfigError, match=r"shop_db.login: \*\*\* is invalid"):
        _ = Config(Shop, overrides={"shop_db": {"login": "sesame!"}}).current
