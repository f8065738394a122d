"""Hides from callers without a login why their requests are refused.

The reason tells which methods the server has, and what they take. So where a middleware checks who calls, it is asked
first, in a task of its own. Calls that are not refused do without it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from typing import Any, Final

from rpcfw._core.call import Call
from rpcfw.errors import Code, RpcError

Admit = Callable[[Call], Awaitable[Any]]
"""Raises RpcError for a caller who may not make the call. A middleware that checks who calls has it as `admit`."""

_TELLING: Final = (Code.INVALID_ARGUMENT, Code.UNIMPLEMENTED)
"""Errors with these codes tell what the server has."""
_MAX_ASKED: Final = 1000
"""The number of callers that are checked at a time."""
_PATIENCE_S: Final = 10.0


class Gate:
    """Decides who may learn why a request is refused.

    Args:
        middleware: of the server; the first that checks who calls is asked.
    """

    def __init__(self, middleware: Sequence[Any]) -> None:
        self._admit: Admit | None = next(
            (wrap.admit for wrap in middleware if callable(getattr(wrap, "admit", None))), None
        )
        self._asked: set[asyncio.Task[RpcError]] = set()

    def is_open_to(self, error: RpcError) -> bool:
        """Whether everybody may learn of an error."""
        return self._admit is None or error.code not in _TELLING

    def tell(self, call: Call, error: RpcError, send: Callable[[RpcError], None]) -> None:
        """Send an error to who may make the call, and another one to all others.

        Args:
            call: with the caller's metadata and exchange; its arguments do not count.
            error: for which `is_open_to` is false.
            send: is called once, perhaps at once.
        """
        if len(self._asked) >= _MAX_ASKED:
            busy = "too many refused requests are being checked on this server; try again later"
            send(RpcError(Code.RESOURCE_EXHAUSTED, busy, executed=False))
            return
        task = asyncio.get_running_loop().create_task(self._ask(call, error))
        self._asked.add(task)

        def answer(task: asyncio.Task[RpcError]) -> None:
            if task not in self._asked:  # the server has ended
                return
            self._asked.remove(task)
            if task.cancelled():  # perhaps by a handler that cancels all tasks
                send(RpcError(Code.CANCELLED, "the check of who calls was cancelled", executed=False))
            else:
                send(task.result())

        task.add_done_callback(answer)

    def close(self) -> None:
        """End all checks."""
        asked, self._asked = self._asked, set()
        for task in asked:
            task.cancel()

    async def _ask(self, call: Call, error: RpcError) -> RpcError:
        """What the caller is told."""
        assert self._admit is not None
        try:
            async with asyncio.timeout(_PATIENCE_S):
                await self._admit(call)
        except RpcError as refusal:
            return refusal
        except Exception:  # the user's authenticator has failed
            return RpcError(Code.UNAUTHENTICATED, "it cannot be known who calls", executed=False)
        return error
