"""Today's servers replay the idempotency records of a release, which requires the same keys and argument digests."""

from __future__ import annotations

import json
from typing import Any

import pytest
import redis.asyncio

import rpcfw
from rpcfw.middleware import MemoryIdempotencyStore, Outcome, RedisIdempotencyStore
from tests.registry.servers import Redis, owned
from tests.released.idempotency import PREFIX, Payments, call_all, keyed, serving
from tests.released.invoices import invoice
from tests.released.json_replay import request_refund
from tests.released.releases import RELEASES


@pytest.fixture(
    params=[path for release in RELEASES for path in release.glob("stored/idempotency.json")],
    ids=lambda path: path.parts[-3],
)
def stored(request: pytest.FixtureRequest) -> Any:
    """Return a release's outcomes and records."""
    return json.loads(request.param.read_text())


def recorded_store(stored: Any) -> MemoryIdempotencyStore:
    """Return a store that answers every call from a release's records."""

    class RecordedStore(MemoryIdempotencyStore):
        async def begin(self, key: bytes, method: Any, since: float | None) -> Any:
            return Outcome.decode(method, bytes.fromhex(stored["records"][PREFIX + key.hex()]["outcome"]))

    return RecordedStore()


async def assert_replays(client: rpcfw.Client, port: int, stored: Any) -> None:
    assert await call_all(client, port) == stored["outcomes"]
    other_secret, other_fields = invoice(), invoice()
    other_secret.pin = type(other_secret.pin)("4321")
    other_fields.customer.reminders = 3  # the default, but now it is set
    for other in (invoice("9"), other_secret, other_fields):
        with pytest.raises(rpcfw.RpcError, match="other arguments"):
            await keyed(client, "result").pay(other)


async def test_outcomes_are_replayed_only_for_the_same_arguments(stored: Any) -> None:
    async with serving(Payments(), recorded_store(stored)) as (client, port):
        await assert_replays(client, port, stored)


@pytest.mark.parametrize(
    "stored",
    [path for release in RELEASES for path in release.glob("stored/json_replay.json")],
    ids=lambda path: path.parts[-3],
    indirect=True,
)
async def test_a_json_replay_keeps_aliases_and_computed_fields(stored: Any) -> None:
    assert await request_refund(recorded_store(stored)) == stored["response"]


@pytest.mark.parametrize(
    "stored",
    [path for release in RELEASES for path in release.glob("stored/no_json_copy.json")],
    ids=lambda path: path.parts[-3],
    indirect=True,
)
async def test_a_json_replay_without_a_copy_fails_with_the_stored_reason(
    stored: Any, caplog: pytest.LogCaptureFixture
) -> None:
    error = await request_refund(recorded_store(stored), "/quotes")
    assert (error["code"], error["details"]["outcome"]) == ("ABORTED", "unknown")
    assert "gross_cents" in caplog.text


@pytest.mark.integration
async def test_no_call_with_a_record_in_redis_runs_again(stored: Any) -> None:
    with owned(Redis()) as server:
        await server.start()
        service, url = Payments(), f"redis://127.0.0.1:{server.port}"
        async with redis.asyncio.Redis.from_url(url) as connection:
            for key, fields in stored["records"].items():
                outcome = {"outcome": bytes.fromhex(fields["outcome"])} if "outcome" in fields else {}
                await connection.hset(key, mapping=fields | outcome)
        async with serving(service, RedisIdempotencyStore(url)) as (client, port):
            await assert_replays(client, port, stored)
            with pytest.raises(rpcfw.RpcError, match="stopped responding") as abandoned:
                await keyed(client, "abandoned").wait()
    assert (abandoned.value.code, service.runs) == (rpcfw.Code.ABORTED, 0)
