"""Today's UDP clients and servers exchange the same datagrams as those of the latest release."""

from __future__ import annotations

import asyncio
import json
import socket

import pytest

import rpcfw
from tests.released.conversation import PATIENCE_S
from tests.released.datagrams import CALLS, Gauges, capture
from tests.released.releases import LATEST

RECORDED = json.loads((LATEST / "datagrams.json").read_text())


@rpcfw.service("shop.Gauges")
class EarlierGauges:
    def __init__(self) -> None:
        self.received = asyncio.Queue[tuple[object, ...]]()

    @rpcfw.method(oneway=True)
    async def report(self, value: int, unit: str = "kg") -> None:
        self.received.put_nowait((value, unit))


async def replay(gauges: Gauges | EarlierGauges, count: int) -> list[tuple[object, ...]]:
    """Send the recorded datagrams to a server, and return the arguments of the first `count` calls that it runs."""
    async with asyncio.timeout(PATIENCE_S), rpcfw.serve(gauges, listen="udp://127.0.0.1:0") as server:
        with socket.socket(type=socket.SOCK_DGRAM) as sender:
            for datagram in RECORDED:
                sender.sendto(bytes.fromhex(datagram), ("127.0.0.1", server.endpoint.port))
        return [await gauges.received.get() for _ in range(count)]


async def test_a_client_sends_the_recorded_datagrams() -> None:
    assert await capture() == RECORDED


async def test_a_server_runs_the_recorded_calls() -> None:
    assert await replay(Gauges(), 3) == CALLS


async def test_a_server_rejects_the_call_that_sets_a_parameter_which_it_lacks(
    caplog: pytest.LogCaptureFixture,
) -> None:
    assert await replay(EarlierGauges(), 2) == [(2, "g"), (3, "kg")]
    assert "sets a parameter that this server lacks" in caplog.text
