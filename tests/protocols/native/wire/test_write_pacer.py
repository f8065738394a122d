"""A client keeps measuring which way of writing its calls gets replies sooner."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

import pytest

from rpcfw._core.limits import ConnectionLimits
from rpcfw._protocols.native.frame_writer import FrameWriter
from rpcfw._protocols.native.wire.frames import END, REQUEST
from rpcfw._protocols.native.write_pacer import WritePacer
from tests.protocols.native.wire.links import FakeLink, turn

IN_FLIGHT = 8
FIRST_PAUSE, LONGEST_PAUSE = 4096, 262_144


class Machine:
    """A client with eight calls in flight, on a machine where each way to write them has its price."""

    def __init__(self, early_s: float, joined_s: float) -> None:
        self.now = 0.0
        self.costs = early_s, joined_s
        self.pacer = WritePacer(lambda: self.now)

    def run(self, replies: int) -> float:
        """Read so many replies. Returns the share of those after which calls were joined."""
        joined = 0
        for _ in range(replies // IN_FLIGHT):
            joins = self.pacer.joins(IN_FLIGHT)
            self.now += self.costs[joins] * IN_FLIGHT
            joined += joins
        return joined / (replies // IN_FLIGHT)


def test_calls_are_joined_where_that_brings_replies_sooner() -> None:
    machine = Machine(early_s=40e-6, joined_s=30e-6)
    assert machine.run(FIRST_PAUSE) == 0
    machine.run(FIRST_PAUSE)
    assert machine.run(FIRST_PAUSE // 2) == 1


@pytest.mark.slow
@pytest.mark.parametrize("joined_s", [80e-6, 40e-6, 39e-6])
def test_calls_leave_early_where_joining_them_gains_nothing(joined_s: float) -> None:
    machine = Machine(early_s=40e-6, joined_s=joined_s)
    machine.run(2 * FIRST_PAUSE)
    assert machine.run(FIRST_PAUSE) == 0
    assert machine.run(100 * LONGEST_PAUSE) < 0.02, "it is looked at again, but seldom"


def test_a_change_of_the_machine_is_noticed() -> None:
    machine = Machine(early_s=40e-6, joined_s=30e-6)
    machine.run(4 * LONGEST_PAUSE)
    machine.costs = 20e-6, 30e-6  # the two sides got a core each
    machine.run(LONGEST_PAUSE + 2 * FIRST_PAUSE)
    assert machine.run(FIRST_PAUSE // 2) == 0


def test_while_both_ways_are_compared_each_reply_counts() -> None:
    machine = Machine(early_s=40e-6, joined_s=30e-6)
    assert not machine.pacer.is_timing
    machine.run(FIRST_PAUSE)
    assert machine.pacer.is_timing
    machine.run(FIRST_PAUSE)
    assert not machine.pacer.is_timing


class Always(WritePacer):
    """Finds that calls are to be joined, and takes note that it was asked."""

    asked = 0

    def joins(self, frames: int) -> bool:
        self.asked += 1
        return True


class Silent(asyncio.BufferedProtocol):
    """Whose link is never full."""


async def _writer() -> tuple[FakeLink, Always, Callable[[int], None]]:
    loop, link, pacer = asyncio.get_running_loop(), FakeLink(Silent()), Always()
    writer = FrameWriter(loop, link, ConnectionLimits(), pacer=pacer)

    def call(frames: int) -> None:
        for stream in range(frames):
            writer.send(REQUEST, END, 1, stream + 1, 0, b"")

    writer.expect(IN_FLIGHT)
    call(IN_FLIGHT)
    await turn()
    writer.expect(IN_FLIGHT)
    link.written.clear()
    return link, pacer, call


async def test_joined_calls_are_written_as_soon_as_there_are_as_many_as_replies_came() -> None:
    link, _, call = await _writer()
    call(IN_FLIGHT - 1)
    assert not link.written
    call(1)
    assert len(link.written) == 1


async def test_a_joined_call_waits_no_longer_than_the_turn() -> None:
    link, _, call = await _writer()
    call(1)
    await turn()
    assert len(link.written) == 1


@pytest.mark.parametrize(
    ("came", "sent"), [(1, 1), (100, 1), (1, 100)], ids=["lone calls", "replies that are streams", "requests"]
)
async def test_lone_calls_and_streams_are_written_as_without_it(came: int, sent: int) -> None:
    link, pacer, _ = await _writer()
    loop = asyncio.get_running_loop()
    writers = (
        FrameWriter(loop, link, ConnectionLimits(), pacer=pacer),
        FrameWriter(loop, link, ConnectionLimits()),
    )
    for writer in writers:
        for stream in range(sent):
            writer.send(REQUEST, END, 1, stream + 1, 0, b"")
        writer.expect(came)
    assert writers[0].batch == writers[1].batch


async def test_connections_used_by_turns_write_all_calls_of_a_turn_together() -> None:
    links = [FakeLink(Silent()) for _ in range(2)]
    loop, pacer = asyncio.get_running_loop(), WritePacer()
    writers = [FrameWriter(loop, link, ConnectionLimits(), pacer=pacer) for link in links]

    async def written(*read: int) -> list[int]:
        """The number of writes of each link for 20 calls there, after reads by these."""
        for which in read:
            writers[which].expect(20)
        for writer, link in zip(writers, links, strict=True):
            link.written.clear()
            for stream in range(20):
                writer.send(REQUEST, END, 1, stream + 1, 0, b"")
        await turn()
        return [len(link.written) for link in links]

    await written(0, 1)
    assert await written(0, 1) == [1, 1]
    assert (await written(0, 0, 0))[0] == 2, "the other one is hardly used"
    writers[0].expect(1)
    writers[0].expect(1)
    links[0].written.clear()
    writers[0].send(REQUEST, END, 1, 21, 0, b"")
    assert len(links[0].written) == 1, "a lone call does not wait"
