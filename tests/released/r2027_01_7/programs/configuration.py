"""Settings from a file and overrides, an edit with a reload, and a client that is created from a file."""

import asyncio
import pathlib

from pydantic import BaseModel, SecretStr
from pydantic_settings import BaseSettings, SettingsConfigDict

import rpcfw
import rpcfw.config
from rpcfw.config import Config, open_source


class Database(BaseModel):
    host: str = "localhost"
    password: SecretStr


class Settings(BaseSettings):
    model_config = SettingsConfigDict(env_prefix="RELEASED_SHOP_")

    page_size: int = 20
    currency: str = "EUR"
    database: Database


async def main() -> None:
    pathlib.Path("shop.toml").write_text('page_size = 50\n\n[database]\npassword = "correct horse"\n')
    config = Config(Settings, "shop.toml", overrides={"currency": "CHF"})

    @rpcfw.service
    class Catalog:
        async def describe(self, settings: Settings = rpcfw.Depends(config.get)) -> str:
            return f"{settings.page_size} {settings.currency} {settings.database.password.get_secret_value()}"

    async with rpcfw.serve(Catalog(), lifespan=config) as server:
        pathlib.Path("client.toml").write_text(f'[rpcfw.client]\nservers = ["{server.endpoint}"]\ntimeout_s = 60\n')
        async with rpcfw.config.connect("client.toml") as client:
            assert await client.stub(Catalog).describe() == "50 CHF correct horse"
            await open_source("shop.toml").update(lambda document: {**document, "page_size": 10})
            await config.reload()
            assert await client.stub(Catalog).describe() == "10 CHF correct horse"
        assert "correct horse" not in str(config.explain())


if __name__ == "__main__":
    asyncio.run(main())
