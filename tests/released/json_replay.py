"""An idempotency record with a second copy of its result, which keeps the JSON of a model inside `Any`.

`python -m tests.released.json_replay FOLDER` writes `json_replay.json` with the imported rpcfw, and requires
`redis-server`. `test_idempotency.py` retries the call.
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


@rpcfw.service("shop.Refunds")
class Refunds:
    @rpcfw.http.post("/refunds")
    async def refund(self) -> dict[str, Any]:
        return {"refund": Refund(netCents=100)}


async def request_refund(store: IdempotencyStore) -> Any:
    """Send a request with an idempotency key to a server that uses `store`, and return the JSON of the response."""
    cache = IdempotencyCache(store=store, scope=lambda call: None)
    request = {"line": "POST /refunds", "headers": {"idempotency-key": "refund"}, "text": ""}
    async with rpcfw.serve(Refunds(), middleware=[cache], protocols=[rpcfw.http.Http()]) as server:
        response = await web.send_http(server.endpoint.port, request)
    return json.loads(response["text"])


async def record(target: Path) -> None:
    """Record the first response and its record."""
    with owned(Redis()) as server:
        await server.start()
        url = f"redis://127.0.0.1:{server.port}"
        response = await request_refund(RedisIdempotencyStore(url))
        records = await dump_records(url)
    target.write_text(json.dumps({"response": response, "records": records}, indent=1) + "\n")


if __name__ == "__main__":
    asyncio.run(record(Path(sys.argv[1], "json_replay.json")))
