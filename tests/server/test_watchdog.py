"""The watchdog names the method and the stack that block the loop, while they block it."""

from __future__ import annotations

import logging
import threading
from collections.abc import Iterator

import pytest

import rpcfw
from rpcfw._cli.serve.log import LineFormatter

THRESHOLD_S = 0.05


class WatchdogHandler(logging.Handler):
    """Wakes a blocked handler as soon as the watchdog has spoken."""

    def __init__(self) -> None:
        super().__init__()
        self.messages: list[str] = []
        self.event = threading.Event()

    def emit(self, record: logging.LogRecord) -> None:
        # On a busy machine the watchdog may also report the test's own code.
        if (
            record.getMessage().startswith("tests.Sleeper/")
            and "has blocked the event loop" in record.getMessage()
        ):
            self.messages.append(LineFormatter().format(record))
            self.event.set()


@pytest.fixture
def reported() -> Iterator[WatchdogHandler]:
    reported = WatchdogHandler()
    logger = logging.getLogger("rpcfw")
    logger.addHandler(reported)
    yield reported
    logger.removeHandler(reported)


@rpcfw.service("tests.Sleeper")
class Sleeper:
    def __init__(self, reported: WatchdogHandler) -> None:
        self.reported = reported

    async def block(self) -> bool:
        return self.reported.event.wait(20)

    def block_in_a_thread(self) -> bool:
        return self.reported.event.wait(THRESHOLD_S * 6)


def serve(reported: WatchdogHandler) -> rpcfw.Server:
    return rpcfw.serve(Sleeper(reported), limits=rpcfw.Limits(block_threshold_s=THRESHOLD_S))


async def test_a_handler_that_blocks_the_loop_is_named_while_it_blocks(reported: WatchdogHandler) -> None:
    async with serve(reported) as server, rpcfw.connect(server.endpoint) as client:
        assert await client.stub(Sleeper).block()  # only the report can have ended it
    assert len(reported.messages) == 1
    assert reported.messages[0].startswith(
        "tests.Sleeper/block has blocked the event loop for more than 0.05 s"
    )
    assert "return self.reported.event.wait(20)" in map(str.strip, reported.messages[0].splitlines())
    assert "offload='thread'" in reported.messages[0]


async def test_a_handler_that_blocks_a_thread_of_its_own_is_not_reported(reported: WatchdogHandler) -> None:
    async with serve(reported) as server, rpcfw.connect(server.endpoint) as client:
        blocked: bool = await client.stub(Sleeper).block_in_a_thread()  # type: ignore[misc]  # a plain def; the stub is async
    assert not blocked
    assert not reported.messages
