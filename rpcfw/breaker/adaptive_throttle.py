"""AdaptiveThrottle: a breaker that refuses about the share of calls that the node has refused lately.

Source: Beyer et al., "Site Reliability Engineering" (2016), chapter 21, "Client-Side Throttling". The window and the
least number of requests are those of Kratos.
"""

from __future__ import annotations

import math
import random

from rpcfw._core.runtime.rng import new_rng
from rpcfw.breaker.policy import Listener, State
from rpcfw.breaker.window import BUCKETS, SecondsWindow


class AdaptiveThrottle:
    """Refuses a call with the probability max(0, (requests - k * accepts) / (requests + 1)).

    It never opens: some calls always pass, and show when the node has recovered. While it refuses any it counts as
    half-open. Requests are the calls that have ended and those refused here; accepts are those that did not fail. All
    tickets are the same, since it does not matter when a call began.

    It is made for overloaded nodes: use it with `is_failure_or_overload`.

    Args:
        k: calls are refused when more than a share of 1 - 1/k has failed; more than 1. Lower is stricter.
        window_s: length of the window in seconds.
        min_requests: with fewer requests in the window no call is refused.
        rng: source of randomness.
    """

    __slots__ = ("_k", "_listener", "_min_requests", "_rng", "_tell_after", "_tell_s", "_told", "_window")

    def __init__(
        self,
        k: float = 2.0,
        *,
        window_s: float = 3.0,
        min_requests: int = 20,
        rng: random.Random | None = None,
    ) -> None:
        if not k > 1:
            raise ValueError(f"k={k!r} must be more than 1, or it would refuse calls for one failure")
        if min_requests < 1:
            raise ValueError(f"min_requests={min_requests!r} must be at least 1")
        self._k = k
        self._min_requests = min_requests
        self._window = SecondsWindow(window_s)
        self._rng = rng
        self._listener: Listener | None = None
        self._told = State.CLOSED
        self._tell_after = -math.inf
        self._tell_s = window_s / BUCKETS

    def state(self, now: float) -> State:
        """Closed while it refuses none, else half-open."""
        return State.HALF_OPEN if self.refused_share(now) > 0 else State.CLOSED

    def permits(self, now: float) -> bool:
        """True, since any call may pass."""
        return True

    def refused_share(self, now: float) -> float:
        """The probability that a call is refused now: from 0 to less than 1."""
        requests, refused = self._window.count(now)
        surplus = requests - self._k * (requests - refused)
        if surplus <= 0 or requests < self._min_requests:
            return 0.0
        return surplus / (requests + 1)

    def enter(self, now: float) -> int:
        """1, or 0 when the call is refused."""
        share = self.refused_share(now)
        if self._told is not State.CLOSED or share:
            self._tell(now, share)
            if share and self._dice() < share:
                self._window.add(now, True)
                return 0
        return 1

    def leave(self, now: float, ticket: int, failed: bool | None) -> None:
        """A call has ended."""
        if failed is not None:
            self._window.add(now, failed)

    def retry_at(self, now: float) -> float:
        """Now."""
        return now

    def on_change(self, listener: Listener | None) -> None:
        """Call this listener when it begins to refuse calls and when it stops.

        At most once in a tenth of the window, and only when there are calls.
        """
        self._listener = listener

    def _dice(self) -> float:
        if self._rng is None:
            self._rng = new_rng()
        return self._rng.random()

    def _tell(self, now: float, share: float) -> None:
        after = State.HALF_OPEN if share else State.CLOSED
        if after is self._told or now < self._tell_after:
            return
        before, self._told, self._tell_after = self._told, after, now + self._tell_s
        if self._listener is not None:
            requests, refused = self._window.count(now)
            why = f"of {requests} calls {requests - refused} were accepted: {share:.0%} are refused"
            self._listener(before, after, why)


Adaptive = AdaptiveThrottle  # the older name
