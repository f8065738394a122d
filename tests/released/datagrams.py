"""One-way calls over UDP, whose datagrams list the optional parameters that they set.

`python -m tests.released.datagrams FOLDER` writes `datagrams.json` with the imported rpcfw. `test_datagrams.py` replays
it.
"""

from __future__ import annotations

import asyncio
import json
import socket
import sys
from pathlib import Path

import rpcfw
from tests.released.conversation import PATIENCE_S


@rpcfw.service("shop.Gauges")
class Gauges:
    def __init__(self) -> None:
        self.received = asyncio.Queue[tuple[object, ...]]()

    @rpcfw.method(oneway=True)
    async def report(self, value: int, unit: str = "kg", is_test: bool = False) -> None:
        self.received.put_nowait((value, unit, is_test))


CALLS = [(1, "g", True), (2, "g", False), (3, "kg", False)]
"""The arguments of each recorded call."""


async def capture() -> list[str]:
    """Make the calls, and return their datagrams in hexadecimal."""
    loop = asyncio.get_running_loop()
    with socket.socket(type=socket.SOCK_DGRAM) as listener:
        listener.bind(("127.0.0.1", 0))
        listener.setblocking(False)
        url = f"udp://127.0.0.1:{listener.getsockname()[1]}"
        async with asyncio.timeout(PATIENCE_S), rpcfw.connect(url) as client:
            for arguments in CALLS:
                await client.stub(Gauges).report(*arguments)
            return [(await loop.sock_recv(listener, 65536)).hex() for _ in CALLS]


if __name__ == "__main__":
    Path(sys.argv[1], "datagrams.json").write_text(json.dumps(asyncio.run(capture()), indent=1) + "\n")
