"""Runs a call on a reference that a blocking client holds, although the call has arrived on another event loop."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import TYPE_CHECKING, Any

from rpcfw._core.call import Call
from rpcfw.errors import Code, RpcError

if TYPE_CHECKING:
    from rpcfw._server.references.proxies import Proxy

_END = object()


async def forward(call: Call, proxy: Proxy) -> Any:
    """Make a call on the event loop of a proxy's client, and return its result or stream for the running loop."""
    method, handle = call.method, proxy.__rpcfw_handle__
    handle.check(method.path)
    here, there = asyncio.get_running_loop(), handle.holder.loop
    arguments = tuple(
        _items_from(here, value) if parameter.is_stream else value
        for parameter, value in zip(method.parameters, call.arguments, strict=True)
    )
    if method.kind.streams_out:
        return _items_from(there, proxy._stream(method, arguments))
    return await _run_on(there, lambda: proxy._call(method, arguments))


async def _run_on[T](loop: asyncio.AbstractEventLoop, make: Callable[[], Awaitable[T]]) -> T:
    """Await `make()` on the given event loop."""

    async def run() -> T:
        return await make()

    if loop.is_closed():
        raise RpcError(Code.UNAVAILABLE, "the client that holds this reference was closed")
    return await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(run(), loop))


async def _items_from(loop: asyncio.AbstractEventLoop, items: Any) -> AsyncIterator[Any]:
    """Yield the items of a stream that belongs to the given event loop."""
    try:
        while (item := await _run_on(loop, lambda: anext(items, _END))) is not _END:
            yield item
    finally:
        if hasattr(items, "aclose") and not loop.is_closed():
            await _run_on(loop, items.aclose)
