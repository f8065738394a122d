"""The watchdog names the method and the stack that block the loop, while they block it."""

from __future__ import annotations

import importlib
import logging
import sys
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest

import rpcfw
from rpcfw._cli.serve.log import LineFormatter
from rpcfw.registry import open_registry, opening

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
            record.getMessage().startswith(("tests.Sleeper/", "an import by rpcfw"))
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

    async def load(self, *, by_rpcfw: bool) -> None:
        if by_rpcfw:
            await open_registry("slow://").close()
        else:
            importlib.import_module("slow_registry")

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


SLOW_REGISTRY = """
import logging
from rpcfw.registry import MemoryRegistry

logging.getLogger("rpcfw").handlers[-1].event.wait(20)

class Slow:
    from_url = staticmethod(lambda url: MemoryRegistry())
"""


@pytest.mark.parametrize("by_rpcfw", [True, False])
async def test_a_slow_import_is_only_blamed_on_a_handler_that_makes_it_itself(
    reported: WatchdogHandler, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, by_rpcfw: bool
) -> None:
    (tmp_path / "slow_registry.py").write_text(SLOW_REGISTRY)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(opening, "BUILT_IN", {"slow": "slow_registry:Slow"})
    async with serve(reported) as server, rpcfw.connect(server.endpoint) as client:
        await client.stub(Sleeper).load(by_rpcfw=by_rpcfw)
    del sys.modules["slow_registry"]
    message = reported.messages[-1]
    assert message.startswith("an import by rpcfw" if by_rpcfw else "tests.Sleeper/load")
    assert ("offload=" in message) != by_rpcfw
    assert "slow_registry.py" in message
