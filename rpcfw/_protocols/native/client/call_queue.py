"""Calls that wait for their turn, in order, where a server takes no more of them on one connection."""

from __future__ import annotations

import asyncio
import math
from collections import OrderedDict
from collections.abc import Callable, Sized

from rpcfw._core.call import Call
from rpcfw.errors import Code, Origin, RpcError


class CallQueue:
    """The calls that wait at one connection.

    Args:
        peer: the endpoint's address, for errors.
        calls: those in progress.
        most: how many may wait.

    Attributes:
        limit: how many may be in progress.
    """

    def __init__(self, peer: str, calls: Sized, most: int) -> None:
        self._loop = asyncio.get_running_loop()
        self._peer = peer
        self._calls = calls
        self._most = most
        self._waiting: OrderedDict[asyncio.Future[bool], Call] = OrderedDict()
        self._called = 0  # the number of calls whose turn has come, but which are not in progress yet
        self.limit = 0

    def __len__(self) -> int:
        return len(self._waiting)

    @property
    def free(self) -> int:
        """How many calls may begin without waiting."""
        return 0 if self._waiting else max(0, self._left())

    async def turn(self, call: Call) -> bool:
        """Wait until a call may begin. It must begin at once then. Returns False when it is to go elsewhere.

        Raises:
            RpcError: RESOURCE_EXHAUSTED when too many wait, DEADLINE_EXCEEDED when its turn does not come in time.
        """
        if len(self._waiting) >= self._most:
            raise self._error(
                Code.RESOURCE_EXHAUSTED, call, f"{self._most:,} calls wait for their turn already"
            )
        place: asyncio.Future[bool] = self._loop.create_future()
        self._waiting[place] = call
        try:
            async with asyncio.timeout_at(None if call.deadline == math.inf else call.deadline):
                return await place
        except TimeoutError:
            what = "the turn of this one did not come before the deadline"
            raise self._error(Code.DEADLINE_EXCEEDED, call, what) from None
        finally:
            self._called -= place.done() and not place.cancelled()
            self._waiting.pop(place, None)
            if self._waiting:
                self._loop.call_soon(self.admit)  # this call may yet fail before it is in progress

    def admit(self) -> None:
        """Let those begin whose turn it is."""
        while self._waiting and self._left() > 0:
            place, _ = self._waiting.popitem(last=False)
            self._call(place, may_begin=True)

    def turn_away(self, which: Callable[[Call], bool]) -> None:
        """Have some of them go elsewhere."""
        for place in [place for place, call in self._waiting.items() if which(call)]:
            del self._waiting[place]
            self._call(place, may_begin=False)

    def dismiss(self) -> None:
        """Let all calls go on, as the connection takes none any more."""
        self.limit = 1 << 62
        self.admit()

    def _call(self, place: asyncio.Future[bool], *, may_begin: bool) -> None:
        if not place.done():
            place.set_result(may_begin)
            self._called += 1

    def _left(self) -> int:
        return self.limit - len(self._calls) - self._called

    def _error(self, code: Code, call: Call, what: str) -> RpcError:
        message = (
            f"{call.method.path}: {self.limit:,} calls are in progress on the connection to {self._peer}, which is its "
            f"max_streams, and {what}; raise max_streams there, or pool_size of this client's ConnectionOptions"
        )
        return RpcError(code, message, origin=Origin.LOCAL, executed=False)
