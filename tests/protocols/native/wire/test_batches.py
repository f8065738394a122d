"""Stream items are batched as docs/reference/wire-format.md specifies, and flushed when the producer waits."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator

import msgpack
import pytest

from rpcfw._core.codec import plan_of_items
from rpcfw._core.limits import ConnectionLimits
from rpcfw._protocols.native.frame_writer import FrameWriter
from rpcfw._protocols.native.streams import ItemSender
from rpcfw._protocols.native.wire.frames import ITEMS
from tests.protocols.native.wire.links import FakeLink, parse, split, turn
from tests.support.virtual_time import virtual_time


class Silent(asyncio.BufferedProtocol):
    """Whose link is never full."""


def sender(link: FakeLink, window_bytes: int = 1 << 30) -> ItemSender:
    loop = asyncio.get_running_loop()
    return ItemSender(
        loop, FrameWriter(loop, link, ConnectionLimits(window_bytes=window_bytes)), plan_of_items(bytes), 1
    )


async def items(count: int, size: int) -> AsyncIterator[bytes]:
    for _ in range(count):
        yield bytes(size)


def batches(link: FakeLink) -> list[int]:
    """The items of each batch that was written."""
    counts = []
    for kind, _, _, _, count, body in map(parse, split(link.take())):
        assert kind == ITEMS
        assert len(msgpack.unpackb(body)) == count
        counts.append(count)
    return counts


@pytest.mark.parametrize(
    ("size", "expected"),
    [
        (1, [256, 256, 88]),
        (60, [133, 133, 133, 133, 68]),  # 8 KiB
        (126, [64] * 9 + [24]),
        (1000, [33] * 18 + [6]),  # 32 KiB
        (40_000, [1] * 600),
    ],
)
@virtual_time
async def test_batch_limits_match_the_specification(size: int, expected: list[int]) -> None:
    link = FakeLink(Silent())
    await sender(link).send_all(items(601, size))
    await turn()
    assert batches(link) == [1, *expected]


@virtual_time
async def test_pending_items_are_sent_when_the_producer_waits() -> None:
    link, gate = FakeLink(Silent()), asyncio.Event()

    async def slow() -> AsyncIterator[bytes]:
        yield b"a"
        yield b"b"
        yield b"b"
        await gate.wait()
        for _ in range(300):
            yield b"c"

    sending = asyncio.ensure_future(sender(link).send_all(slow()))
    await turn(4)
    assert batches(link) == [1, 2]
    gate.set()
    await sending
    await turn()
    assert batches(link) == [256, 44]


@virtual_time
async def test_sending_stops_without_credit_and_resumes_after_a_grant() -> None:
    link = FakeLink(Silent())
    paced = sender(link, window_bytes=100)
    sending = asyncio.ensure_future(paced.send_all(items(601, 1)))
    await turn(4)
    assert batches(link) == [1, 256]
    paced.grant(256 * 80)
    await turn(4)
    assert batches(link) == [256]
    paced.grant(256 * 80)
    await sending
    await turn()
    assert batches(link) == [88]


@virtual_time
async def test_items_are_written_while_the_producer_computes_without_awaiting() -> None:
    link, written = FakeLink(Silent()), []

    async def tokens() -> AsyncIterator[bytes]:
        for seconds in (0, 0.03, 0.03, 0.002, 0.002, 0.002):
            asyncio.get_running_loop().jump(seconds)
            yield b"token"
            written.append(batches(link))

    await sender(link).send_all(tokens())
    assert written == [[1], [1], [1], [], [], [3]]
