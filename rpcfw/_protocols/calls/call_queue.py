"""A FIFO queue for calls that exceed the server's limit on concurrent calls per connection."""

import asyncio
import math
from collections import OrderedDict
from collections.abc import Callable, Sized

from rpcfw._core.call import Call
from rpcfw._core.interface import CallKind
from rpcfw._core.text.logs import get_logger
from rpcfw._core.text.repeats import counting_repeats
from rpcfw.errors import Code, Origin, RpcError

logger = get_logger("rpcfw")

_WARN_AFTER_S = 5.0
"""How long the queue stands still before a stream in it is logged. Without a timeout, its wait may never end."""


class CallQueue:
    """A queue of calls that wait because their connection has reached the server's limit on concurrent calls.

    Args:
        peer: the endpoint's address, for error messages.
        calls: the calls in progress.
        most: the maximum number of queued calls.

    Attributes:
        limit: the maximum number of calls in progress.
        cancelled: by how much the peer's own limit is higher, because it may still count cancelled calls.
    """

    def __init__(self, peer: str, calls: Sized, most: int) -> None:
        self._loop = asyncio.get_running_loop()
        self._peer = peer
        self._calls = calls
        self._most = most
        self._waiting: OrderedDict[asyncio.Future[bool], Call] = OrderedDict()
        self._woken = 0  # calls that have left the queue, but whose tasks have not resumed yet
        self._admitted = 0  # all calls that have left the queue for a free slot
        self._checks: dict[asyncio.Future[bool], asyncio.TimerHandle] = {}  # one for each queued stream
        self.limit = 0
        self.cancelled = 0

    def __len__(self) -> int:
        return len(self._waiting)

    @property
    def free(self) -> int:
        """The number of calls that can start without waiting."""
        return 0 if self._waiting else max(0, self._free_slots())

    def is_full(self) -> bool:
        """Return whether a new call would have to wait. This is faster than testing `free`."""
        return len(self._calls) + self._woken >= self.limit or len(self._waiting) > 0

    async def turn(self, call: Call) -> bool:
        """Wait in the queue until the connection can accept another call.

        Return True if the call can be sent on this connection, in which case it must be sent immediately. Return False
        if it should use another connection.

        Raises:
            RpcError: RESOURCE_EXHAUSTED if the queue is full, or DEADLINE_EXCEEDED if the deadline passes first.
        """
        if len(self._waiting) >= self._most:
            raise self._error(
                Code.RESOURCE_EXHAUSTED, call, f"the queue is full: {self._most:,} calls are already queued"
            )
        place: asyncio.Future[bool] = self._loop.create_future()
        self._waiting[place] = call
        if call.method.kind is not CallKind.UNARY:
            self._check_later(place, call)
        try:
            async with asyncio.timeout_at(None if call.deadline == math.inf else call.deadline):
                return await place
        except TimeoutError:
            what = "the deadline passed while this call was queued"
            raise self._error(Code.DEADLINE_EXCEEDED, call, what) from None
        finally:
            if place in self._checks:
                self._checks.pop(place).cancel()
            if place.done() and not place.cancelled():
                self._woken -= 1
            self._waiting.pop(place, None)
            if self._waiting:
                # An admitted call may fail before it is sent, which would leave its slot unused while other calls wait.
                # Check for free slots again once this call has had the chance to start.
                self._loop.call_soon(self.admit)

    def admit(self) -> None:
        """Wake as many queued calls as the connection's limit on concurrent calls allows."""
        while self._waiting and self._free_slots() > 0:
            place, _ = self._waiting.popitem(last=False)
            self._admitted += 1
            self._wake(place, may_begin=True)

    def turn_away(self, which: Callable[[Call], bool]) -> None:
        """Remove the queued calls that match the predicate `which`, so that they can be sent on another connection."""
        for place in [place for place, call in self._waiting.items() if which(call)]:
            del self._waiting[place]
            self._wake(place, may_begin=False)

    def dismiss(self) -> None:
        """Wake all queued calls, because the connection no longer accepts calls."""
        # Remove the limit, so that `turn` returns True. Each call then sees that the connection is closing, and is
        # resent. After False, its error would wrongly say that the peer is not responding.
        self.limit = 1 << 62
        self.admit()

    def _wake(self, place: asyncio.Future[bool], *, may_begin: bool) -> None:
        if not place.done():
            place.set_result(may_begin)
            self._woken += 1

    def _free_slots(self) -> int:
        return self.limit - len(self._calls) - self._woken

    def _check_later(self, place: asyncio.Future[bool], call: Call) -> None:
        self._checks[place] = self._loop.call_later(_WARN_AFTER_S, self._check, place, call, self._admitted)

    def _check(self, place: asyncio.Future[bool], call: Call, admitted: int) -> None:
        """Log a queued stream, unless the queue has moved."""
        if self._admitted > admitted:
            self._check_later(place, call)
            return
        what = f"this stream is in a queue that has not moved for {_WARN_AFTER_S:g} s"
        message = self._error(Code.RESOURCE_EXHAUSTED, call, what).message
        counting_repeats(logger, self._peer).warning("%s", message)

    def _error(self, code: Code, call: Call, what: str) -> RpcError:
        advice = "increase max_streams on the server or ConnectionOptions.pool_size on the client"
        if self.cancelled > self.limit:
            advice = f"the peer has not confirmed the cancellation of {self.cancelled:,} calls, so it may be frozen"
        message = (
            f"{call.method.path}: the connection to {self._peer} has reached its limit of "
            f"{self.limit + self.cancelled:,} concurrent calls, and {what}; {advice}"
        )
        return RpcError(code, message, origin=Origin.LOCAL, executed=False)
