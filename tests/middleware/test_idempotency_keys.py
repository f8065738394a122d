"""IdempotencyKeys on the client: which calls get a key, and which key."""

from __future__ import annotations

import random
from collections.abc import AsyncIterator
from typing import Any

import pytest

from rpcfw import Call, service, spec_of
from rpcfw._core.idempotency_keys import KEY
from rpcfw._core.metadata import pack_metadata
from rpcfw.middleware import IdempotencyKeys
from tests.middleware.fleet import Fleet, answers, call_of
from tests.support.virtual_time import virtual_time


@virtual_time
async def test_a_call_that_must_not_run_twice_gets_a_key_of_its_own_and_others_none() -> None:
    fleet = Fleet(a=answers(None))
    handler = IdempotencyKeys(rng=random.Random(1))(fleet)
    for name in ("place", "place", "get", "shout", "watch"):
        await handler(call_of(name, 1))
    keys = [call.metadata.get(KEY) for _, _, call in fleet.calls]
    assert all(isinstance(key, bytes) and len(key) == 16 for key in keys[:2])
    assert keys[0] != keys[1]
    assert keys[2:] == [None] * 3


@virtual_time
async def test_metadata_of_the_caller_stays_and_so_does_a_key_of_its_own() -> None:
    fleet = Fleet(a=answers(None))
    handler = IdempotencyKeys()(fleet)
    for metadata in ({"user": "ada"}, {"user": "ada", KEY: "order-7"}):
        await handler(call_of("place", 1, metadata_bytes=pack_metadata(metadata)))
    first, second = (call.metadata for _, _, call in fleet.calls)
    assert (first["user"], len(first[KEY])) == ("ada", 16)
    assert second == {"user": "ada", KEY: "order-7"}


@virtual_time
async def test_after_a_fork_the_child_draws_keys_of_its_own(monkeypatch: pytest.MonkeyPatch) -> None:
    parent, child = (IdempotencyKeys(rng=random.Random(1)) for _ in range(2))
    fleet = Fleet(a=answers(None))
    await parent(fleet)(call_of("place", 1))
    monkeypatch.setattr("os.getpid", lambda: -1)
    await child(fleet)(call_of("place", 1))
    first, second = (call.metadata[KEY] for _, _, call in fleet.calls)
    assert first != second


async def test_a_stream_that_is_not_idempotent_gets_no_key() -> None:
    @service
    class Uploads:
        async def upload(self, lines: AsyncIterator[str]) -> None: ...

    async def metadata_of(call: Call) -> Any:
        return call.metadata

    assert await IdempotencyKeys()(metadata_of)(Call(spec_of(Uploads).methods["upload"], ())) == {}
