"""Zero-copy writes of several buffers, with workarounds for asyncio bugs.

Call `vectored_write` once per link, and use the result instead of `Link.writelines`.
"""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Callable, Sequence
from typing import cast

from rpcfw.transport.link import Link

VectoredWrite = Callable[[Sequence[bytes | bytearray | memoryview]], None]


def vectored_write(link: Link) -> VectoredWrite:
    """Return a function to use instead of `link.writelines` that works correctly on every event loop.

    In Python 3.12.0 and some later versions, asyncio's `writelines` never calls `pause_writing`, raises TypeError after
    `close`, and loops forever if the last buffer is empty.
    """
    if type(link).__module__ == "asyncio.selector_events" and sys.version_info >= (3, 12):
        return _safe_writelines(cast(asyncio.Transport, link))
    return link.writelines


def _safe_writelines(transport: asyncio.Transport) -> VectoredWrite:
    def write(parts: Sequence[bytes | bytearray | memoryview]) -> None:
        if transport.is_closing():
            return
        transport.writelines([part for part in parts if part])
        low, high = transport.get_write_buffer_limits()
        if transport.get_write_buffer_size() > high:
            transport.set_write_buffer_limits(high, low)  # this checks the size and calls pause_writing

    return write
