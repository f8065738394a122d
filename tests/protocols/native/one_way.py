"""A service whose one-way handlers wait until the test lets them end."""

import asyncio
import re
import time
from typing import Annotated

import msgspec

import rpcfw


@rpcfw.service("tests.one_way.Mail")
class Mail:
    def __init__(self):
        self.started, self.finished = [], []
        self.may_end = asyncio.Event()

    @rpcfw.method(oneway=True)
    async def send(
        self, number: Annotated[int, msgspec.Meta(ge=0)], wait_s: float = 0, data: bytes = b""
    ) -> None:
        assert data == bytes([number % 256]) * len(data)
        self.started.append(number)
        await asyncio.sleep(wait_s)
        self.finished.append(number)

    @rpcfw.method(oneway=True)
    async def hold(self, number: int) -> None:
        self.started.append(number)
        await self.may_end.wait()
        self.finished.append(number)

    async def wait(self) -> None:
        await self.may_end.wait()

    async def ping(self) -> None:
        pass


def block(seconds):
    """Stand in for synchronous work."""
    time.sleep(seconds)  # noqa: TID251  # blocks on purpose


def count_lost(caplog):
    """Return how many failed one-way calls the log reports, including counted repeats."""
    found = (re.match(r"(?:(\d+) more like this: )?a one-way call of", text) for text in caplog.messages)
    return sum(int(match[1] or 1) for match in found if match)
