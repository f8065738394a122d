"""The circuit breaker protocol. A breaker rejects calls to a failing node and allows a few probe calls."""

import enum
from collections.abc import Callable
from typing import Protocol


class State(enum.Enum):
    """The state of a circuit breaker: closed (allows calls), open (rejects calls) or half-open (allows some)."""

    CLOSED = "closed"
    """The circuit breaker allows all calls."""
    OPEN = "open"
    """The circuit breaker rejects all calls."""
    HALF_OPEN = "half-open"
    """The circuit breaker allows a limited number of trial calls to test whether the node has recovered."""


Listener = Callable[[State, State, str], None]
"""A callback for circuit breaker state changes.

The callback receives the old state, the new state and a reason. It must not block or raise an exception.
"""


class Breaker(Protocol):
    """The protocol for a circuit breaker that guards one endpoint or one of its methods.

    The caller passes in the current time in seconds. Each successful `enter()` is followed by one `leave()` with the
    returned ticket. The ticket distinguishes probes from slow calls that started before the breaker opened.
    """

    def state(self, now: float) -> State:
        """Return whether the circuit breaker is closed, open or half-open."""
        ...

    def permits(self, now: float) -> bool:
        """Return whether the circuit breaker may allow a call at this time.

        Unlike `enter()`, this method does not change the breaker's state.
        """
        ...

    def enter(self, now: float) -> int:
        """Check whether the circuit breaker allows a call.

        Returns a positive ticket number to pass to `leave()` when the call finishes, or 0 if the call is rejected.
        """
        ...

    def leave(self, now: float, ticket: int, failed: bool | None) -> None:
        """Record the outcome of a call. Pass `failed=None` if the call counts as neither a failure nor a success.

        For a streaming reply, call this when the first item arrives.
        """
        ...

    def retry_at(self, now: float) -> float:
        """Return the time at which an open breaker will allow calls again.

        Returns `now` if the breaker is not open, even if it is half-open and waiting for a probe to finish.
        """
        ...

    def on_change(self, listener: Listener | None) -> None:
        """Set the callback for state changes, replacing any previous callback.

        The callback is invoked from `enter()` and `leave()`.
        """
        ...
