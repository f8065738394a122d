"""Limits retries to a fraction of all calls, so that they do not make an outage worse.

Based on Finagle's RetryBudget and the retry throttling in gRPC proposal A6, except that only retries that reach a
server cost a token. The `Retry` middleware decides which errors to retry and when.
"""

import math
from typing import Any

from rpcfw._core.speedups import PendingDeposits, plain
from rpcfw._core.speedups.plain import state_of

_PARTS = 10
"""Number of time buckets in the sliding window that counts recent calls."""


class RetryBudget(PendingDeposits):
    """A token bucket that limits retries to a fraction of all calls.

    Each call adds `ratio` tokens, and each retry that reaches a server takes one. If every call fails, servers receive
    at most `1 + ratio` times the original traffic, plus the initial reserve.

    Middleware such as `Retry` and `Hedge` can share a budget. Only the middleware that makes the first attempts
    should call `deposit()`, so that no call is counted twice.

    Args:
        ratio: The allowed number of retries per call. For example, 0.1 allows one retry per ten calls.
        reserve: The initial number of tokens and the minimum capacity, which lets low-traffic clients retry. Use
            `math.inf` to remove the limit.
        window_s: The bucket holds at most the tokens added during this many seconds, or `reserve` if that is larger.

    Attributes:
        untold: The number of calls that have not been deposited yet. Incrementing this is cheaper than calling
            `deposit()` for each call. Call `deposit(now, 0)` periodically to add their tokens.

    Example:
        ```python
        rpcfw.connect(url, retry=Retry(budget=RetryBudget(0.2, reserve=10)))
        ```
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
            raise ValueError(
                f"ratio (retries per call) must be a finite, non-negative number such as 0.1, got {ratio!r}"
            )
        if not reserve >= 0:
            raise ValueError(f"reserve must be a non-negative number, got {reserve!r}")
        if not 0 < window_s < math.inf:
            raise ValueError(f"window_s must be a positive, finite number, got {window_s!r}")
        self.ratio = ratio
        self.reserve = reserve
        self._tokens = reserve
        self._part_s = window_s / _PARTS
        self._counts = [0] * _PARTS  # calls per completed bucket, oldest first
        self._past = 0  # the sum of `_counts`
        self._current = 0  # calls in the current bucket, excluding pending deposits
        self.untold = 0
        self._next = -math.inf  # end time of the current bucket

    def __getstate__(self) -> tuple[Any, dict[str, Any]]:
        # `copy` and `pickle` would otherwise miss the field that the compiled base class stores in C.
        return state_of(self, plain.PendingDeposits)

    def deposit(self, now: float, calls: int = 1) -> None:
        """Record new calls, adding `ratio` tokens to the retry budget for each call.

        Do not call this method for retries.
        """
        if now >= self._next:
            self._advance_window(now)
        self.untold += calls
        self._add_pending_tokens()

    def withdraw(self, now: float) -> bool:
        """Take one token from the retry budget. Return `False` if the budget is exhausted.

        If the retry is never sent, call `refund()` to return the token.
        """
        if now >= self._next:
            self._advance_window(now)
        self._add_pending_tokens()
        if self._tokens < 1.0 - 1e-9:  # allow for accumulated rounding errors
            return False
        self._tokens -= 1.0
        return True

    def refund(self) -> None:
        """Return one token to the retry budget. Call this method if a retry never reached a server."""
        self._add_pending_tokens()
        self._tokens = min(self._tokens + 1.0, self.capacity)

    @property
    def capacity(self) -> float:
        """The maximum number of tokens that the retry budget can hold, based on the number of recent calls."""
        return max(self.reserve, self.ratio * (self._past + self._current + self.untold))

    def tokens(self, now: float) -> float:
        """Return the number of tokens in the bucket, which is the number of retries currently allowed."""
        if now >= self._next:
            self._advance_window(now)
        self._add_pending_tokens()
        return self._tokens

    def _add_pending_tokens(self) -> None:
        """Add tokens to the retry budget for the calls made since the last update."""
        calls, self.untold = self.untold, 0
        self._current += calls
        self._tokens = min(self._tokens + calls * self.ratio, self.capacity)

    def _advance_window(self, now: float) -> None:
        """Advance the sliding window of call counts to the time `now`, discarding expired counts."""
        # Calls whose tokens have not been added yet count towards the newest bucket.
        behind_s = now - self._next
        passed = 1 + int(min(behind_s / self._part_s, _PARTS))
        counts = [*self._counts, self._current, *[0] * (passed - 1)]
        self._counts = counts[-_PARTS:]
        self._past = sum(self._counts)
        self._current = 0
        # If the whole window has expired, or this is the first call (`_next` is -inf), start the buckets from now.
        self._next = now + self._part_s if passed > _PARTS else self._next + passed * self._part_s
        self._tokens = min(self._tokens, self.capacity)
