"""Sends a call to several nodes at once and uses the first successful reply.

This lowers latency but multiplies the load. `Hedge` is cheaper, because it delays the extra attempts. Based on Dubbo's
forking cluster strategy.
"""

import asyncio
from typing import Any

from rpcfw._core.call import Call, Handler
from rpcfw._core.checks.arguments import check_number
from rpcfw._core.interface import CallKind
from rpcfw.middleware.race import Race, with_route


class Forking:
    """Client middleware that sends each call to several nodes in parallel.

    The attempts go to different nodes if enough are available. The first successful result is returned, and the other
    attempts are cancelled on their servers. If all attempts fail, a declared error takes precedence over an `RpcError`.
    Streaming calls, broadcast calls and calls pinned to a node are not affected.

    A later attempt's declared error can come with the first attempt's reply metadata, so put the data that the caller
    needs in the error's fields.

    Args:
        forks: The number of parallel attempts. Must be at least 2.
        only_idempotent: Set to `False` to also duplicate calls to methods that are not idempotent.

    Example:
        ```python
        rpcfw.connect(*urls, middleware=[Forking(2)])
        ```
    """

    _is_built_in = True  # marks rpcfw's own middleware; see `_core.checks.built_in`

    def __init__(self, forks: int = 2, *, only_idempotent: bool = True) -> None:
        check_number(forks, "forks")
        if forks < 2:
            raise ValueError(f"forks must be at least 2, got {forks}")
        self._forks = forks
        self._only_idempotent = only_idempotent
        # `Race` keeps the tasks of additional attempts here until they finish, because asyncio holds tasks weakly.
        self._attempt_tasks: set[asyncio.Task[Any]] = set()

    def __call__(self, handler: Handler) -> Handler:
        """Wrap a handler so that eligible calls are sent to several nodes."""

        async def fork(call: Call) -> Any:
            method = call.method
            if method.kind is not CallKind.UNARY or (self._only_idempotent and not method.idempotent):
                return await handler(call)
            routed = with_route(call)
            if routed is None:
                return await handler(call)
            # No error ends the race early. The first attempt is made by `race.run()`.
            race = Race(handler, routed, lambda error: False, self._attempt_tasks)
            try:
                for _ in range(self._forks - 1):
                    race.add_attempt()
                return await race.run()
            finally:
                race.close()

        return fork
