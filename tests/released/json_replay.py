"""Idempotency records whose result has another form in JSON.

One has a second copy of its result, which keeps the JSON of a model inside `Any`. The other has a reason instead of
that copy, because a private attribute changes its JSON.

`python -m tests.released.json_replay FOLDER` writes `json_replay.json` and `no_json_copy.json` with the imported rpcfw,
and requires `redis-server`. `test_idempotency.py` retries the calls.
"""

from __future__ import annotations

import asyncio
import json
import sys
from pathlib import Path
from typing import Any

import pydantic

import rpcfw
import rpcfw.http
from rpcfw.middleware import IdempotencyCache, IdempotencyStore, RedisIdempotencyStore
from tests.registry.servers import Redis, owned
from tests.released import web
from tests.released.idempotency import dump_records


class Refund(pydantic.BaseModel):
    net_cents: int = pydantic.Field(alias="netCents")

    @pydantic.computed_field
    def gross_cents(self) -> int:
        return self.net_cents + 19


class Quote(pydantic.BaseModel):
    net_cents: int
    _tax_cents: int = 0

    @pydantic.computed_field
    def gross_cents(self) -> int:
        return self.net_cents + self._tax_cents


@rpcfw.service("shop.Refunds")
class Refunds:
    @rpcfw.http.post("/refunds")
    async def refund(self) -> dict[str, Any]:
        return {"refund": Refund(netCents=100)}

    @rpcfw.http.post("/quotes")
    async def quote(self) -> Quote:
        quote = Quote(net_cents=100)
        quote._tax_cents = 19
        return quote


async def request_refund(store: IdempotencyStore, path: str = "/refunds") -> Any:
    """Send a request with an idempotency key to a server that uses `store`, and return the JSON of the response."""
    cache = IdempotencyCache(store=store, scope=lambda call: None)
    request = {"line": f"POST {path}", "headers": {"idempotency-key": "refund"}, "text": ""}
    async with rpcfw.serve(Refunds(), middleware=[cache], protocols=[rpcfw.http.Http()]) as server:
        response = await web.send_http(server.endpoint.port, request)
    return json.loads(response["text"])


async def record(target: Path, path: str) -> None:
    """Record the first response and its record."""
    with owned(Redis()) as server:
        await server.start()
        url = f"redis://127.0.0.1:{server.port}"
        response = await request_refund(RedisIdempotencyStore(url), path)
        records = await dump_records(url)
    target.write_text(json.dumps({"response": response, "records": records}, indent=1) + "\n")


if __name__ == "__main__":
    asyncio.run(record(Path(sys.argv[1], "json_replay.json"), "/refunds"))
    asyncio.run(record(Path(sys.argv[1], "no_json_copy.json"), "/quotes"))
