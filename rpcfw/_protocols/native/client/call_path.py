"""The client's call path: one coroutine makes a call over one connection, and waits for its result.

How a request is sent is in `client_requests`. Calls to one of several nodes take a similar one, `cluster/fast_path.py`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable
from typing import TYPE_CHECKING, Any, Protocol

from rpcfw._core.call import Call, Recover
from rpcfw._core.speedups.choice import calls
from rpcfw._protocols.native.client.attempts import Abandoned, Unsent
from rpcfw.errors import Code, Origin, RpcError

if TYPE_CHECKING:
    from rpcfw._core.observers.client import CountedCalls
    from rpcfw._protocols.native.client.requests import ClientRequests


class Repeater(Protocol):
    """Makes calls again that were not run where they were sent first."""

    def call_again(self, call: Call, recover: Recover | None, error: Unsent | Abandoned) -> Awaitable[Any]:
        """Make a call again, which ended with this error."""
        ...


async def make_call(
    connection: ClientRequests, call: Call, recover: Recover | None = None, above: Repeater | None = None
) -> Any:
    """Make a call over a connection.

    Recovering from a failure could be a coroutine around this one. It is here because every such coroutine costs a call
    more than most of what is done in it.

    Args:
        connection: takes the call.
        call: what to call.
        recover: decides the outcome where the call fails with an RpcError.
        above: makes the call again where it was not run.
    """
    began = connection.clock()
    try:
        future = connection.begin(call, began)
        if future is None:
            return await connection.call_with_checks(call)
        stream = connection.next_stream - 1
        try:
            return await future
        except asyncio.CancelledError:
            connection.give_up(stream, Code.CANCELLED)
            raise
        finally:
            del future  # it has the error, whose traceback has this frame: a reference cycle
    except RpcError as error:
        error.names_nodes = error.origin is not Origin.REMOTE
        if above is not None and isinstance(error, Unsent | Abandoned):
            again = above.call_again(call, recover, error)
        elif recover is not None:
            again = recover(call, began, error)
        else:
            raise
    return await again


async def make_compiled_call(
    connection: ClientRequests, call: Call, recover: Recover | None = None, above: Repeater | None = None
) -> Any:
    """`make_call` at a given connection, where the compiled core begins calls: in half of the steps."""
    stream, began = connection.next_stream, connection.clock()
    future = connection.begin(call, began)
    if future is None:
        return await make_call(connection, call, recover, above)
    try:
        return await future
    except BaseException as error:
        future = None  # it has the error, whose traceback has this frame: a reference cycle
        if isinstance(error, asyncio.CancelledError):
            connection.give_up(stream, Code.CANCELLED)
        again = _again(call, recover, above, began, error)
        if again is None:
            raise
    return await again


async def make_counted_call(
    connection: ClientRequests, call: Call, recover: Recover, above: Repeater, counted: CountedCalls
) -> Any:
    """`make_compiled_call`, and count it: to do that in a coroutine of its own would take as long as a third of it."""
    counter, clock = counted.counter, counted.clock
    stream, began = connection.next_stream, clock()
    counter.begun += 1
    result = None
    try:
        future = connection.begin(call, began)
        if future is None:
            result = await make_call(connection, call, recover, above)
        else:
            again = None
            try:
                result = await future
            except BaseException as error:
                future = None
                if isinstance(error, asyncio.CancelledError):
                    connection.give_up(stream, Code.CANCELLED)
                again = _again(call, recover, above, began, error)
                if again is None:
                    raise
            if again is not None:
                result = await again
    except BaseException as error:
        counted.failed(clock() - began, error)
        raise
    took_s = clock() - began
    if not counter.replied(took_s, 0):
        counted.succeeded(took_s)
    return result


def _again(
    call: Call, recover: Recover | None, above: Repeater | None, began: float, error: BaseException
) -> Awaitable[Any] | None:
    """What decides the outcome of a call that ended with this error; None if the error does."""
    if not isinstance(error, RpcError):
        return None
    error.names_nodes = error.origin is not Origin.REMOTE
    if above is not None and isinstance(error, Unsent | Abandoned):
        return above.call_again(call, recover, error)
    return None if recover is None else recover(call, began, error)


if calls is not None:
    calls.set_up(call_connection=make_compiled_call, call_counted=make_counted_call)
