"""Zero-copy writes of several buffers, with workarounds for asyncio bugs.

Call `vectored_write` once per link, and use the result instead of `Link.writelines`.
"""

import asyncio
from collections.abc import Callable, Sequence
from typing import cast

from rpcfw.transport.link import Link

VectoredWrite = Callable[[Sequence[bytes | bytearray | memoryview]], None]


def vectored_write(link: Link) -> VectoredWrite:
    """Return a function to use instead of `link.writelines` that works correctly on every event loop.

    asyncio's `writelines` still sends after `close`, and in some releases loops forever if the last buffer is empty.
    """
    if type(link).__module__ == "asyncio.selector_events":
        return _safe_writelines(cast(asyncio.Transport, link))
    return link.writelines


def _safe_writelines(transport: asyncio.Transport) -> VectoredWrite:
    def write(parts: Sequence[bytes | bytearray | memoryview]) -> None:
        if transport.is_closing():
            return
        transport.writelines([part for part in parts if part])

    return write
