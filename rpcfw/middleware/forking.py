"""Forking: a call is made at several nodes at once, and the first success counts.

It buys latency with load: each call costs several. `Hedge` costs less, and is the same race with a later start. After
Dubbo's cluster strategy of the same name.
"""

from __future__ import annotations

import asyncio
from typing import Any

from rpcfw._core.call import Call, Handler
from rpcfw._core.checks.arguments import check_number
from rpcfw._core.interface import CallKind
from rpcfw.middleware.race import Race, with_route


class Forking:
    """Middleware of clients that makes each call several times, at different nodes as far as there are enough.

    The first attempt that succeeds wins; the others are cancelled, and their servers told. When all fail, a declared
    error is raised rather than an `RpcError`. By default only unary calls of idempotent methods are copied. All others
    pass unchanged, as do calls that are pinned to one node or meant for all of them.

    Args:
        forks: attempts at each call, at least 2.
        only_idempotent: False copies every unary call.
    """

    def __init__(self, forks: int = 2, *, only_idempotent: bool = True) -> None:
        check_number(forks, "forks")
        if forks < 2:
            raise ValueError(f"forks={forks} must be at least 2")
        self._forks = forks
        self._only_idempotent = only_idempotent
        self._ending: set[asyncio.Task[Any]] = set()

    def __call__(self, handler: Handler) -> Handler:
        """Wrap a handler."""

        async def fork(call: Call) -> Any:
            method = call.method
            if method.kind is not CallKind.UNARY or (self._only_idempotent and not method.idempotent):
                return await handler(call)
            routed = with_route(call)
            if routed is None:
                return await handler(call)
            race = Race(handler, routed, lambda error: False, self._ending)
            try:
                for _ in range(self._forks - 1):
                    race.add_attempt()
                return await race.run()
            finally:
                race.close()

        return fork
