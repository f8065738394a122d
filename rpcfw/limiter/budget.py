"""RetryBudget: limits retries to a share of the calls, so that they do not make an outage worse.

A token bucket without a clock: the time is passed in. After Finagle's RetryBudget (a share of the calls in a window,
and a reserve) and the retry throttling of gRPC's A6. Here only a retry that reached a server costs a token. Whether an
error is worth a retry, and after which wait, is decided by the middleware `Retry`.
"""

from __future__ import annotations

import math
from typing import Any

from rpcfw._core.speedups import PendingDeposits, plain
from rpcfw._core.speedups.plain import state_of

_PARTS = 10
"""Calls are counted for each tenth of the window, so that old ones are forgotten a tenth at a time."""


class RetryBudget(PendingDeposits):
    """A bucket of tokens, one for each retry.

    Each call adds `ratio` tokens; each retry that reached a server takes one. So when every call fails, servers get at
    most ``1 + ratio`` times the calls that users make, and the reserve once.

    Several middleware may share a budget, such as `Retry` and `Hedge` of one client. Only the one that makes the first
    attempts calls `deposit`, so that no call counts twice.

    Args:
        ratio: retries per call, at least 0; 0.1 is one in ten.
        reserve: tokens at the start, and the least capacity: for clients that make few calls. `math.inf` removes the
            limit.
        window_s: the bucket holds at most what the calls of the last `window_s` seconds have added, or the reserve if
            that is more.

    Attributes:
        untold: calls that are not deposited yet. Adding to this is cheaper than a `deposit` for each call; a
            ``deposit(now, 0)`` now and then settles them.
    """

    __slots__ = (
        "_counts",
        "_current",
        "_next",
        "_part_s",
        "_past",
        "_tokens",
        "ratio",
        "reserve",
    )

    def __init__(self, ratio: float = 0.1, *, reserve: float = 50.0, window_s: float = 10.0) -> None:
        if not 0 <= ratio < math.inf:
            raise ValueError(f"ratio={ratio!r} must be 0 or more: retries per call, such as 0.1")
        if not reserve >= 0:
            raise ValueError(f"reserve={reserve!r} must be 0 or more retries")
        if not 0 < window_s < math.inf:
            raise ValueError(f"window_s={window_s!r} must be more than 0 seconds")
        self.ratio = ratio
        self.reserve = reserve
        self._tokens = reserve
        self._part_s = window_s / _PARTS
        self._counts = [0] * _PARTS  # calls of the past parts of the window, the oldest first
        self._past = 0  # the sum of `_counts`
        self._current = 0  # calls of the present part, without the untold ones
        self.untold = 0
        self._next = -math.inf  # when the present part ends

    def __getstate__(self) -> tuple[Any, dict[str, Any]]:
        return state_of(self, plain.PendingDeposits)

    def deposit(self, now: float, calls: int = 1) -> None:
        """Add the tokens for this number of calls. Retries are not counted."""
        if now >= self._next:
            self._turn(now)
        self.untold += calls
        self._settle()

    def withdraw(self, now: float) -> bool:
        """Take a token for a retry. False if there is none: do not retry. Call `refund` if it reached no server."""
        if now >= self._next:
            self._turn(now)
        self._settle()
        if self._tokens < 1.0 - 1e-9:  # a sum of many ratios is a little off
            return False
        self._tokens -= 1.0
        return True

    def refund(self) -> None:
        """Give back the token of a retry that reached no server."""
        self._settle()
        self._tokens = min(self._tokens + 1.0, self.capacity)

    @property
    def capacity(self) -> float:
        """The most tokens that it can hold, as of the last call of a method that was given the time."""
        return max(self.reserve, self.ratio * (self._past + self._current + self.untold))

    def tokens(self, now: float) -> float:
        """The number of retries that are possible now."""
        if now >= self._next:
            self._turn(now)
        self._settle()
        return self._tokens

    def _settle(self) -> None:
        """Add the tokens of the untold calls. Adding them together or one by one gives the same number of tokens."""
        calls, self.untold = self.untold, 0
        self._current += calls
        self._tokens = min(self._tokens + calls * self.ratio, self.capacity)

    def _turn(self, now: float) -> None:
        """Begin the next part of the window, and forget the parts that are too old. Untold calls count as made now."""
        behind_s = now - self._next
        passed = 1 + int(min(behind_s / self._part_s, _PARTS))
        counts = [*self._counts, self._current, *[0] * (passed - 1)]
        self._counts = counts[-_PARTS:]
        self._past = sum(self._counts)
        self._current = 0
        self._next = now + self._part_s if passed > _PARTS else self._next + passed * self._part_s
        self._tokens = min(self._tokens, self.capacity)
