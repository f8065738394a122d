"""Forwards the calls of a third party to a stub or proxy that was passed on to it.

A proxy belongs to the event loop that received it. A blocking client has its own loop, so these calls may arrive on
another one.
"""

import asyncio
import functools
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any

from rpcfw._core.call import Call, Handler
from rpcfw._core.checks.capabilities import inherits
from rpcfw._core.interface import MethodSpec
from rpcfw._core.references import AnyProxy
from rpcfw._server.offload import with_keywords
from rpcfw._server.references.proxies import Handle, handle_of
from rpcfw.errors import Code, RpcError

_END = object()


def forwarder(target: Any, method: MethodSpec) -> Handler:
    """Return the handler that forwards the running loop's calls of a method to a stub or proxy."""
    stub = target.__rpcfw_proxy__ if inherits(target, AnyProxy) else target
    function = with_keywords(getattr(stub, method.attribute), method)
    handle = handle_of(stub)
    if handle is not None and handle.holder.loop is not asyncio.get_running_loop():
        return functools.partial(_forward_to_other_loop, handle, function)

    async def forward(call: Call) -> Any:
        result = function(*call.arguments)
        return result if method.kind.streams_out else await result

    return forward


async def _forward_to_other_loop(handle: Handle, function: Callable[..., Any], call: Call) -> Any:
    """Call a proxy's method on the proxy's event loop, and return the result or stream for the running loop."""
    method = call.method
    handle.check(method.path)
    here, there = asyncio.get_running_loop(), handle.holder.loop
    arguments = [
        _items_from(here, value) if parameter.is_stream else value
        for parameter, value in zip(method.parameters, call.arguments, strict=True)
    ]
    if method.kind.streams_out:
        return _items_from(there, function(*arguments))
    return await _run_on(there, lambda: function(*arguments))


async def _run_on[T](loop: asyncio.AbstractEventLoop, make: Callable[[], Awaitable[T]]) -> T:
    """Await `make()` on the given event loop."""

    async def run() -> T:
        return await make()

    if loop.is_closed():
        raise RpcError(Code.UNAVAILABLE, "the client or server that holds this reference was closed")
    return await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(run(), loop))


async def _items_from(loop: asyncio.AbstractEventLoop, items: Any) -> AsyncIterator[Any]:
    """Yield the items of a stream that belongs to the given event loop."""
    try:
        while (item := await _run_on(loop, lambda: anext(items, _END))) is not _END:
            yield item
    finally:
        if hasattr(items, "aclose") and not loop.is_closed():
            await _run_on(loop, items.aclose)
