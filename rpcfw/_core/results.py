"""Fixes a method's result at the moment that it returns, if other code runs before the reply is encoded."""

from __future__ import annotations

import sys
from collections.abc import AsyncGenerator, Callable
from contextvars import ContextVar
from typing import Any, Final

from rpcfw._core.call import Call
from rpcfw._core.interface.dependencies import warn_once
from rpcfw._core.items import is_cancel_safe
from rpcfw._core.snapshot import ROW, SCALARS, UNSENT, Found, is_mapped, snapshot
from rpcfw.errors import RpcError, ServiceError

INSPECTED: Final = (object(), None)
"""The `prepared_reply` of a call whose result a custom middleware may still change, so that no encoding is final."""
before_exit: ContextVar[Callable[[Any], None] | None] = ContextVar("rpcfw_before_exit", default=None)
"""Receives a result before exit code runs, so that `IdempotencyCache` can read rows that a commit expires."""


def context_of(call: Call | None) -> Any:
    """Return a call's `ServerContext`, even if a middleware has wrapped it, or None if there is none."""
    locate = getattr(call and call.server_context, "locate", None)
    return None if locate is None else locate()[0]


def detach(call: Call, result: Any, found: Found | None = None) -> Any:
    """Return a copy of a result or stream item, and make the call the owner of the remote objects in it.

    This may be called from the method's thread.
    """
    if type(result) in SCALARS:
        return result
    context, found = context_of(call), [] if found is None else found
    if context is not None and context.prepared_reply is not None and context.prepared_reply[0] is result:
        return result
    original, result = result, snapshot(result, call.method.result, found)
    if found and context is not None:
        if any(kind is ROW for _, kind in found):  # each layer of a call may copy an item once
            context.copied_results = (*context.copied_results[-3:], original)
        context.adopt_objects(found, result)
    return result


def detach_error(error: BaseException) -> None:
    """Replace the fields and details of an error with copies, because they are sent like a result."""
    if isinstance(error, ServiceError | RpcError):
        vars(error).update(snapshot(vars(error), UNSENT))


def run_detached(call: Call, function: Callable[..., Any], *arguments: Any) -> Any:
    """Call a sync function, and detach its result or error before the thread can run another call."""
    try:
        return detach(call, function(*arguments))
    except Exception as error:
        detach_error(error)
        raise


class DetachedItems(AsyncGenerator[Any, Any]):
    """A stream that detaches each item as soon as it is yielded."""

    __slots__ = ("_call", "_items", "cancel_safe")

    def __init__(self, call: Call, items: Any) -> None:
        self._call, self._items, self.cancel_safe = call, aiter(items), is_cancel_safe(items)

    async def asend(self, value: Any = None) -> Any:
        """Return the next item."""
        return detach(self._call, await anext(self._items))

    __anext__ = asend

    async def athrow(self, *error: Any) -> Any:
        """Raise an exception inside the generator."""
        return detach(self._call, await self._items.athrow(*error))

    async def aclose(self) -> None:
        """Close the stream."""
        if hasattr(self._items, "aclose"):
            await self._items.aclose()


def prepare(call: Call, result: Any, source: Any) -> Any:
    """Detach and encode a result, before exit code commits the call. `source` is the function that returned it.

    Raises:
        RpcError: The caller could not receive the result.
    """
    found: Found = []
    result = detach(call, result, found)
    if found and has_unflushed_rows(found):
        warn_once(
            f"{call.method.path} returned a row whose session has unflushed changes, so the result is only "
            "checked after the commit; call the session's flush() before you return it"
        )
    else:
        encode_early(call, result, source)
        if (notify := before_exit.get()) is not None:
            notify(result)
    return result


def has_unflushed_rows(found: Found) -> bool:
    """Return whether a commit may still assign IDs and defaults to the SQLAlchemy rows of a result."""
    rows = [row for row, kind in found if kind is ROW]
    mapped = {cls for cls in {*map(type, rows)} if is_mapped(cls)}
    parts = [
        part for row in rows if type(row) not in mapped for part in getattr(row, "__dict__", {}).values()
    ]
    mapped.update(filter(is_mapped, {*map(type, parts)}))
    states = [
        sys.modules["sqlalchemy"].inspect(row, raiseerr=False) for row in rows + parts if type(row) in mapped
    ]
    sessions = {state.session for state in states if state is not None and state.session is not None}
    return any(session.new or session.dirty for session in sessions)


def encode_early(call: Call, result: Any, source: Any = None) -> None:
    """Encode a detached result for the reply, which also fixes the parts that cannot be copied. Raises RpcError."""
    context = context_of(call)
    if context is not None and not call.method.oneway and (context.prepared_reply or (...,))[0] is not result:
        body = context.prepare_reply(call.method, result, source)
        if context.prepared_reply is not INSPECTED:
            context.prepared_reply = result, body


def copy_for(call: Call, result: Any) -> Any:
    """Return a call's own copy of a result that several calls share."""
    context, copy = context_of(call), snapshot(result, call.method.result)
    if context is not None and context.prepared_reply and context.prepared_reply[0] is result:
        context.prepared_reply = copy, context.prepared_reply[1]
    return detach(call, copy)
