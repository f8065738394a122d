"""Circuit: the states of a breaker, and how it recovers. When it opens is decided by its subclasses.

The states are those of Nygard, "Release It!" (2007), chapter 5. The time that a circuit stays open doubles with equal
jitter (Brooker, "Exponential Backoff And Jitter", 2015), by default from 5 to 300 s as in Finagle's failure accrual.
"""

from __future__ import annotations

import dataclasses
import math
import random

from rpcfw._core.runtime.rng import new_rng
from rpcfw.breaker.policy import Listener, State

_MAX_DOUBLINGS = 60


@dataclasses.dataclass(frozen=True, slots=True)
class Recovery:
    """How an open breaker finds out whether calls succeed again.

    Attributes:
        open_s: seconds for which it refuses all calls the first time, at least.
        max_open_s: the longest such time. It doubles whenever a probe fails, and has a random part, so that many
            clients do not probe at once. With the same value as `open_s` it is constant.
        probes: number of calls that may be in progress while it is half-open; at least 1.
        successes_to_close: number of probes that must succeed in a row to close it; at least 1.
        probe_timeout_s: after this time another call may take the place of a probe, whose outcome is then ignored. Set
            it longer than calls take.
    """

    open_s: float = 5.0
    max_open_s: float = 300.0
    probes: int = 1
    successes_to_close: int = 2
    probe_timeout_s: float = 60.0

    def __post_init__(self) -> None:
        if not 0 < self.open_s <= self.max_open_s < math.inf:
            raise ValueError(
                f"open_s={self.open_s!r} must be more than 0, and max_open_s={self.max_open_s!r} no less than it, "
                "and finite"
            )
        if self.probes < 1:
            raise ValueError(f"probes={self.probes!r} must be at least 1, or it would never close again")
        if self.successes_to_close < 1:
            raise ValueError(f"successes_to_close={self.successes_to_close!r} must be at least 1")
        if not self.probe_timeout_s > 0:
            raise ValueError(f"probe_timeout_s={self.probe_timeout_s!r} must be more than 0 seconds")


DEFAULT_RECOVERY = Recovery()


class Circuit:
    """A breaker that is closed, open or half-open. A subclass counts outcomes in `leave`, and calls `open`.

    While it is closed all calls get the same ticket; each probe gets its own. Tickets only grow, and there is a new one
    whenever it closes. So the outcome of a call that began before the last change is recognized, and ignored, as is
    that of a probe whose place was taken.

    Attributes:
        closed: calls pass, and the subclass counts their outcomes.
        needs_successes: `leave` is to be called for a success while it is closed; else it would change nothing.
        ticket: of calls while it is closed; else of the last probe.
        listener: called at each change.
    """

    __slots__ = (
        "_half_open",
        "_openings",
        "_probes",
        "_recovery",
        "_retry_at",
        "_rng",
        "_successes",
        "closed",
        "listener",
        "needs_successes",
        "ticket",
    )

    def __init__(self, recovery: Recovery, rng: random.Random | None) -> None:
        self.closed = self.needs_successes = True
        self.ticket = 1
        self.listener: Listener | None = None
        self._recovery = recovery
        self._rng = rng  # made when first needed, since most circuits never open
        self._half_open = False
        self._retry_at = 0.0
        self._openings = 0  # since it was last closed
        self._successes = 0
        self._probes: dict[int, float] = {}  # from tickets to when they time out, the earliest first

    def state(self, now: float) -> State:
        """The present state."""
        if self.closed:
            return State.CLOSED
        return State.OPEN if now < self._retry_at else State.HALF_OPEN

    def permits(self, now: float) -> bool:
        """Whether `enter` would let a call pass now."""
        if self.closed:
            return True
        return now >= self._retry_at and self._has_place(now)

    def enter(self, now: float) -> int:
        """The ticket of a call, or 0 when it is refused."""
        if self.closed:
            return self.ticket
        if now < self._retry_at:
            return 0
        if not self._half_open:
            self._half_open = True
            self._tell(State.OPEN, State.HALF_OPEN, "its time is over: calls pass as probes")
        if not self._has_place(now):
            return 0
        probes = self._probes
        if len(probes) == self._recovery.probes:
            del probes[next(iter(probes))]  # overdue
        self.ticket += 1
        probes[self.ticket] = now + self._recovery.probe_timeout_s
        return self.ticket

    def leave(self, now: float, ticket: int, failed: bool | None) -> None:
        """A call has ended that did not begin in the present closed time: it counts if it is a probe."""
        if self._probes.pop(ticket, None) is None or failed is None:
            return
        if failed:
            self.open(now, "a probe failed")
            return
        self._successes += 1
        if self._successes >= self._recovery.successes_to_close:
            self._close()

    def retry_at(self, now: float) -> float:
        """When it will be half-open; `now` if it is closed."""
        return now if self.closed else max(now, self._retry_at)

    def on_change(self, listener: Listener | None) -> None:
        """Call this listener at each change."""
        self.listener = listener

    def open(self, now: float, why: str) -> None:
        """Refuse calls for a while."""
        before = State.CLOSED if self.closed else State.HALF_OPEN
        open_s = self._open_s()
        self._openings += 1
        self._retry_at = now + open_s
        self._start(closed=False)
        self._tell(before, State.OPEN, f"{why}; calls are refused for {open_s:.1f} s")

    def _close(self) -> None:
        why = f"probes succeeded: {self._successes}"
        self._openings = 0
        self.ticket += 1
        self._start(closed=True)
        self._tell(State.HALF_OPEN, State.CLOSED, why)

    def _start(self, *, closed: bool) -> None:
        self.closed = closed
        self._half_open = False
        self._successes = 0
        self._probes.clear()

    def _has_place(self, now: float) -> bool:
        probes = self._probes
        return len(probes) < self._recovery.probes or probes[next(iter(probes))] <= now

    def _open_s(self) -> float:
        recovery = self._recovery
        if self._rng is None:
            self._rng = new_rng()
        most_s = min(recovery.max_open_s, recovery.open_s * 2.0 ** min(self._openings + 1, _MAX_DOUBLINGS))
        return max(recovery.open_s, most_s / 2 + self._rng.random() * most_s / 2)

    def _tell(self, before: State, after: State, why: str) -> None:
        if self.listener is not None:
            self.listener(before, after, why)
