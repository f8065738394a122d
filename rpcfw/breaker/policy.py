"""The protocol of circuit breakers, which refuse calls to a node that fails, and let a few pass as probes."""

from __future__ import annotations

import enum
from collections.abc import Callable
from typing import Protocol


class State(enum.Enum):
    """The state of a breaker."""

    CLOSED = "closed"
    """Calls pass."""
    OPEN = "open"
    """Calls are refused."""
    HALF_OPEN = "half-open"
    """A few calls pass, as probes."""


Listener = Callable[[State, State, str], None]
"""Is told of a change: where the breaker stood, where it stands, and why in words. Must not block or raise."""


class Breaker(Protocol):
    """Watches the calls to one endpoint, or to one of its methods. No clock: the time is passed in, in seconds.

    Each `enter` that lets a call pass is followed by one `leave` with the ticket that it returned. The ticket tells
    probes from calls that began before the breaker opened, and may end much later.
    """

    def state(self, now: float) -> State:
        """The present state."""
        ...

    def permits(self, now: float) -> bool:
        """Whether `enter` may let a call pass now. Changes nothing."""
        ...

    def enter(self, now: float) -> int:
        """Ask to make a call. Returns its ticket, at least 1, or 0 when the call is refused."""
        ...

    def leave(self, now: float, ticket: int, failed: bool | None) -> None:
        """A call has ended; `failed` is None if it counts neither as a failure nor as a success.

        When the reply is a stream, call this at the first item.
        """
        ...

    def retry_at(self, now: float) -> float:
        """When calls will pass again: later than `now` while it is open, else `now`.

        It is also `now` for a half-open breaker that refuses calls until a probe has ended.
        """
        ...

    def on_change(self, listener: Listener | None) -> None:
        """Call this listener, in place of an earlier one, at each change; this happens within `enter` and `leave`."""
        ...
