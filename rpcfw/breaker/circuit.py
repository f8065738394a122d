"""The circuit breaker state machine and its recovery logic. Subclasses decide when the circuit opens.

The states follow Nygard, "Release It!" (2007), chapter 5. The open period doubles with equal jitter (Brooker,
"Exponential Backoff And Jitter", 2015). By default it grows from 5 to 300 seconds, as in Finagle's failure accrual.
"""

import dataclasses
import math
import random

from rpcfw._core.runtime.backoff import Backoff
from rpcfw._core.runtime.rng import new_rng
from rpcfw.breaker.policy import Listener, State


@dataclasses.dataclass(frozen=True, slots=True)
class Recovery:
    """Settings that control how an open circuit breaker recovers.

    Attributes:
        open_s: The minimum time that the breaker stays open, in seconds.
        max_open_s: The maximum time that the breaker stays open. The time doubles after each failed probe and includes
            jitter, so that clients do not all probe at once. Set it equal to `open_s` for a constant time.
        probes: The maximum number of concurrent probe calls while half-open. Must be at least 1.
        successes_to_close: The number of consecutive successful probes that close the breaker. Must be at least 1.
        probe_timeout_s: The time after which another call may replace an unfinished probe, whose outcome is then
            ignored. Set it higher than your longest call duration.

    Example:
        ```python
        ConsecutiveFailures(5, recovery=Recovery(open_s=1, max_open_s=30))
        ```
    """

    open_s: float = 5.0
    max_open_s: float = 300.0
    probes: int = 1
    successes_to_close: int = 2
    probe_timeout_s: float = 60.0

    def __post_init__(self) -> None:
        if not 0 < self.open_s <= self.max_open_s < math.inf:
            raise ValueError(
                "open_s and max_open_s must be finite and satisfy 0 < open_s <= max_open_s, got "
                f"open_s={self.open_s!r} and max_open_s={self.max_open_s!r}"
            )
        if self.probes < 1:
            raise ValueError(f"probes must be at least 1, got {self.probes!r}")
        if self.successes_to_close < 1:
            raise ValueError(f"successes_to_close must be at least 1, got {self.successes_to_close!r}")
        if not self.probe_timeout_s > 0:
            raise ValueError(f"probe_timeout_s must be a positive number, got {self.probe_timeout_s!r}")


DEFAULT_RECOVERY = Recovery()


class Circuit:
    """Base class for circuit breakers. A subclass counts outcomes in `leave()` and calls `open()`.

    `enter()` returns a ticket number for each allowed call. While the circuit is closed, all calls share one ticket. A
    new ticket is issued for each probe call and each time the circuit closes. This lets the breaker ignore replaced
    probes and calls that started before the last state change.

    Attributes:
        closed: Whether the circuit is closed.
        needs_successes: Whether `leave()` must be called for successful calls while the circuit is closed. If false,
            the caller may skip `leave()` for successful calls.
        ticket: The shared ticket while closed, otherwise the ticket of the latest probe.
        listener: The function to call on each state change.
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
        self._rng = rng  # created lazily, since most circuits never open
        self._half_open = False
        self._retry_at = 0.0
        self._openings = 0  # times the circuit has opened since it last closed
        self._successes = 0
        self._probes: dict[int, float] = {}  # ticket -> timeout time, earliest first

    def state(self, now: float) -> State:
        """Return whether the circuit breaker is closed, open or half-open."""
        if self.closed:
            return State.CLOSED
        return State.OPEN if now < self._retry_at else State.HALF_OPEN

    def permits(self, now: float) -> bool:
        """Return whether the circuit breaker would currently allow a call."""
        if self.closed:
            return True
        return now >= self._retry_at and self._has_probe_slot(now)

    def enter(self, now: float) -> int:
        """Check whether the circuit breaker allows a call.

        Returns a positive ticket number to pass to `leave()` when the call finishes, or 0 if the call is rejected.
        """
        if self.closed:
            return self.ticket
        if now < self._retry_at:
            return 0
        if not self._half_open:
            self._half_open = True
            self._notify(State.OPEN, State.HALF_OPEN, "the open period ended; allowing probe calls")
        if not self._has_probe_slot(now):
            return 0
        probes = self._probes
        if len(probes) == self._recovery.probes:
            del probes[next(iter(probes))]  # replace the probe that timed out
        self.ticket += 1
        probes[self.ticket] = now + self._recovery.probe_timeout_s
        return self.ticket

    def leave(self, now: float, ticket: int, failed: bool | None) -> None:
        """Record the outcome of a trial call (probe) that tests whether the node has recovered.

        A failure reopens the circuit, and enough successes close it. Calls that are not current probes are ignored.
        """
        if self._probes.pop(ticket, None) is None or failed is None:
            return
        if failed:
            self.open(now, "a probe failed")
            return
        self._successes += 1
        if self._successes >= self._recovery.successes_to_close:
            self._close()

    def retry_at(self, now: float) -> float:
        """Return the time at which the circuit becomes half-open, or `now` if it is not open."""
        return now if self.closed else max(now, self._retry_at)

    def on_change(self, listener: Listener | None) -> None:
        """Set the listener to call on each state change."""
        self.listener = listener

    def open(self, now: float, why: str) -> None:
        """Open the circuit and reject calls until the backoff period ends."""
        before = State.CLOSED if self.closed else State.HALF_OPEN
        open_s = self._open_s()
        self._openings += 1
        self._retry_at = now + open_s
        self._start(closed=False)
        self._notify(before, State.OPEN, f"{why}; rejecting calls for {open_s:.1f} s")

    def _close(self) -> None:
        why = f"successful probe calls: {self._successes}"
        self._openings = 0
        self.ticket += 1
        self._start(closed=True)
        self._notify(State.HALF_OPEN, State.CLOSED, why)

    def _start(self, *, closed: bool) -> None:
        self.closed = closed
        self._half_open = False
        self._successes = 0
        self._probes.clear()

    def _has_probe_slot(self, now: float) -> bool:
        probes = self._probes
        return len(probes) < self._recovery.probes or probes[next(iter(probes))] <= now

    def _open_s(self) -> float:
        recovery = self._recovery
        if self._rng is None:
            self._rng = new_rng()
        # Start one doubling higher, because the jitter below can halve the time.
        most_s = Backoff(recovery.open_s, recovery.max_open_s).delay_s(self._openings + 1)
        return max(recovery.open_s, most_s / 2 + self._rng.random() * most_s / 2)

    def _notify(self, before: State, after: State, why: str) -> None:
        if self.listener is not None:
            self.listener(before, after, why)
