"""The local copies that `cache=FOLDER` keeps of settings and traffic rules.

`python -m tests.released.copies FOLDER` records them with the imported rpcfw, and requires `redis-server`.
`test_copies.py` starts from them. A copy's name depends on the store's URL, so the URL has a fixed host name.
"""

from __future__ import annotations

import asyncio
import contextlib
import datetime
import json
import socket
import sys
from collections.abc import AsyncIterator, Iterator
from decimal import Decimal
from pathlib import Path
from typing import Any
from unittest import mock

import pydantic
import redis.asyncio
from pydantic_settings import BaseSettings, SettingsConfigDict

import rpcfw
from rpcfw.config import Config, TrafficRules
from tests.registry.servers import Redis, owned

HOST = "config.invalid"
URL = f"redis://{HOST}:6379/shop.json?cache=copies"
RULES = {"rate_limit": {"rate_per_s": 0.001, "burst": 2}}
DOCUMENT = {
    "fee": "1.10",
    "opens_at": "2026-05-01T09:30:00+05:30",
    "password": "Käse",
    "rpcfw": {"rules": {"format": 1, "services": {"shop.Stock/audit": RULES}}},
}


class Settings(BaseSettings):
    model_config = SettingsConfigDict(env_prefix="RELEASED_COPIES_")

    fee: Decimal
    opens_at: datetime.datetime
    password: pydantic.SecretStr


@rpcfw.service("shop.Stock")
class Stock:
    async def audit(self) -> None:
        pass


@contextlib.contextmanager
def _resolving(port: int | None) -> Iterator[None]:
    """Resolve `HOST` to a loopback port, or fail without a DNS query if the port is None."""
    resolve = socket.getaddrinfo

    def lookup(host: Any, service: Any, *args: Any, **kwargs: Any) -> Any:
        if host != HOST:
            return resolve(host, service, *args, **kwargs)
        if port is None:
            raise socket.gaierror(socket.EAI_NONAME, "the store is unavailable")
        return resolve("127.0.0.1", port, *args, **kwargs)

    with mock.patch("socket.getaddrinfo", lookup):
        yield


@contextlib.asynccontextmanager
async def running(folder: Path, store_port: int | None) -> AsyncIterator[tuple[Settings, Stock]]:
    """Run a server that keeps its copies in `folder / "copies"`, and yield its settings and a stub."""
    with contextlib.chdir(folder), _resolving(store_port):
        config = Config(Settings, URL)
        async with (
            rpcfw.serve(Stock(), lifespan=config, middleware=[TrafficRules(URL)]) as server,
            rpcfw.connect(server.endpoint, retry=None) as client,
        ):
            yield await config.get(), client.stub(Stock)


async def record(target: Path) -> None:
    """Record the copies of a server that has read `DOCUMENT` from Redis."""
    with owned(Redis()) as server:
        await server.start()
        async with redis.asyncio.Redis(host="127.0.0.1", port=server.port) as connection:
            await connection.set("shop.json", json.dumps(DOCUMENT, ensure_ascii=False))
        async with running(target, server.port):
            pass


if __name__ == "__main__":
    from tests.released import copies  # a copy's name also depends on the module of the settings class

    asyncio.run(copies.record(Path(sys.argv[1])))
