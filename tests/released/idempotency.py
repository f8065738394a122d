"""A service behind a `RedisIdempotencyStore`, and the calls whose records and argument digests are recorded.

`python -m tests.released.idempotency FOLDER` writes `idempotency.json` with the imported rpcfw, and requires
`redis-server`. `test_idempotency.py` retries the calls.
"""

from __future__ import annotations

import asyncio
import contextlib
import datetime
import json
import sys
from collections.abc import AsyncIterator
from decimal import Decimal
from pathlib import Path
from typing import Any

import pydantic
import redis.asyncio

import rpcfw
import rpcfw.http
from rpcfw.auth import BearerToken, Login, StaticTokens
from rpcfw.middleware import IdempotencyCache, IdempotencyStore, RedisIdempotencyStore
from tests.registry.servers import Redis, owned
from tests.released import web
from tests.released.invoices import Card, Invoice, describe, invoice

PREFIX = "rpcfw:idempotency:"


class Declined(rpcfw.ServiceError):
    limit: Decimal
    card: Card


@rpcfw.service("shop.Payments")
class Payments:
    def __init__(self) -> None:
        self.runs = 0
        self.is_waiting = asyncio.Event()

    @rpcfw.method(raises=[Declined])
    async def pay(self, bill: Invoice, tip: Decimal = Decimal(0)) -> Invoice:
        self.runs += 1
        if tip > 100:
            raise Declined(Decimal("100.00"), Card(number="4111"))
        if tip < 0:
            raise rpcfw.RpcError(rpcfw.Code.OUT_OF_RANGE, "the tip is negative", {"least": 0})
        return invoice("1.10")

    async def settle(
        self, cards: list[Card], rates: dict[str, float], days: set[datetime.date], pin: pydantic.SecretStr
    ) -> int:
        self.runs += 1
        return len(cards)

    @rpcfw.http.post("/orders")
    async def order(self, sku: str) -> Invoice:
        self.runs += 1
        rpcfw.http.set_response(201, {"Location": "/orders/7"})
        return invoice()

    async def wait(self) -> None:
        self.runs += 1
        self.is_waiting.set()
        await asyncio.Future()


@contextlib.asynccontextmanager
async def serving(service: Payments, store: IdempotencyStore) -> AsyncIterator[tuple[rpcfw.Client, int]]:
    """Run a server whose keys are scoped to the user and the tenant, and yield a client and the port."""
    login = Login(StaticTokens({"token-of-ada": rpcfw.Principal("ada")}))
    cache = IdempotencyCache(store=store, scope=lambda call: call.metadata.get("tenant"))
    async with (
        rpcfw.serve(service, middleware=[login, cache], protocols=[rpcfw.http.Http()]) as server,
        rpcfw.connect(server.endpoint, middleware=[BearerToken("token-of-ada")], retry=None) as client,
    ):
        yield client, server.endpoint.port


def keyed(client: rpcfw.Client, key: str, **metadata: str) -> Payments:
    """Return a stub that sends an idempotency key."""
    return rpcfw.with_options(client.stub(Payments), metadata={":key": key, **metadata})


async def call_all(client: rpcfw.Client, port: int) -> dict[str, Any]:
    """Make a call with each kind of outcome, and return the outcomes as JSON values."""
    cards = [Card(number=str(number)) for number in range(40)]  # the digest of a long list has its own layout
    days = {datetime.date(2026, 5, day) for day in (1, 2, 3)}
    calls = {
        "result": lambda: keyed(client, "result").pay(invoice()),
        "scoped": lambda: keyed(client, "result", tenant="acme").pay(invoice(), Decimal("0.50")),
        "declared error": lambda: keyed(client, "declared").pay(invoice(), Decimal(101)),
        "error": lambda: keyed(client, "error").pay(invoice(), Decimal(-1)),
        "collections": lambda: keyed(client, "many").settle(
            cards, {"b": 1.0, "a": 0.5}, days, pydantic.SecretStr("1")
        ),
    }
    outcomes: dict[str, Any] = {}
    for name, call in calls.items():
        try:
            outcomes[name] = describe(await call())
        except Declined as error:
            outcomes[name] = describe([error.limit, error.card])
        except rpcfw.RpcError as error:
            outcomes[name] = [error.code.name, error.message, error.details, error.executed]
    headers = {"authorization": "Bearer token-of-ada", "idempotency-key": "http"}
    response = await web.send_http(port, {"line": "POST /orders?sku=tea", "headers": headers, "text": ""})
    outcomes["http"] = [response["status"], response["headers"].get("location"), json.loads(response["text"])]
    return outcomes


async def dump_records(url: str) -> dict[str, dict[str, str]]:
    """Return the records. An outcome is in hexadecimal, and each lease has expired."""
    async with redis.asyncio.Redis.from_url(url) as connection:
        records = {
            key.decode(): await connection.hgetall(key) for key in sorted(await connection.keys(PREFIX + "*"))
        }
    return {
        key: {
            name.decode(): value.hex() if name == b"outcome" else value.decode()
            for name, value in fields.items()
        }
        | {"lease": "1700000000000"}
        for key, fields in records.items()
    }


async def record(target: Path) -> None:
    """Record the outcomes of `call_all`, their records, and the record of a call whose server has crashed."""
    with owned(Redis()) as server:
        await server.start()
        service, url = Payments(), f"redis://127.0.0.1:{server.port}"
        async with serving(service, RedisIdempotencyStore(url)) as (client, port):
            outcomes = await call_all(client, port)
            waiting = asyncio.ensure_future(keyed(client, "abandoned").wait())
            await service.is_waiting.wait()
            records = await dump_records(url)
            waiting.cancel()
            await asyncio.wait([waiting])
    target.write_text(json.dumps({"outcomes": outcomes, "records": records}, indent=1) + "\n")


if __name__ == "__main__":
    asyncio.run(record(Path(sys.argv[1], "idempotency.json")))
