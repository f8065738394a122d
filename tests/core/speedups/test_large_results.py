"""Large results are encoded once and read directly into their final buffer."""

from __future__ import annotations

from typing import Any

import pytest

import rpcfw
from rpcfw._protocols.dispatcher import ServedMethod
from rpcfw._protocols.native.wire.reader import SCRATCH_BYTES
from tests.support.harness import connection_of


@rpcfw.service
class Books:
    async def text(self, size: int) -> str:
        return "a" * size


async def test_a_large_result_is_encoded_once(monkeypatch: pytest.MonkeyPatch) -> None:
    again: list[Any] = []
    monkeypatch.setattr(ServedMethod, "encoded", lambda _, result: again.append(result))
    async with rpcfw.serve(Books()) as server, rpcfw.connect(server.endpoint) as client:
        assert len(await client.stub(Books).text(20_000)) == 20_000
    assert not again


async def test_after_large_results_only_the_beginning_of_the_next_is_read_by_itself() -> None:
    async with rpcfw.serve(Books()) as server, rpcfw.connect(server.endpoint) as client:
        books = client.stub(Books)
        for _ in range(8):
            await books.text(300_000)
        session = connection_of(client).session
        assert len(session.get_buffer(-1)) < SCRATCH_BYTES
        await books.text(1)
        assert len(session.get_buffer(-1)) == SCRATCH_BYTES
