"""The timeouts of the unfinished request bodies of an HTTP/2 connection.

A body can wait for its turn behind other data, so its own progress does not show whether the client has stalled. It
therefore has two deadlines, and each `MIN_BODY_RATE` bytes extend a deadline by one second:

- All traffic of the connection extends the first, which is at most `stall_s` away.
- Only the body itself and earlier bodies extend the second, which is at most `_TURN_FACTOR` times as far away. Their
  size is limited, so a client cannot keep a request open with an endless stream or with further requests.
"""

import dataclasses
import math
from collections.abc import Iterable
from typing import Final, Protocol

from rpcfw._protocols.http.connection import MIN_BODY_RATE

_TURN_FACTOR: Final = 10


class Request(Protocol):
    """The interface that `BodyTimeouts` requires of a request.

    Attributes:
        arrived: The size of the body so far.
    """

    arrived: int

    @property
    def awaits_body(self) -> bool:
        """Whether the rest of the body must arrive in time."""
        ...


@dataclasses.dataclass(slots=True)
class _Body:
    """The size of a body at the last check, and its deadlines."""

    arrived: int
    traffic_by: float = math.inf
    turn_by: float = math.inf


class BodyTimeouts[RequestT: Request]:
    """Finds the requests whose bodies have stalled."""

    __slots__ = ("_bodies", "_stall_s", "_traffic_bytes")

    def __init__(self, stall_s: float) -> None:
        self._stall_s = stall_s
        self._bodies: dict[RequestT, _Body] = {}  # the oldest first
        self._traffic_bytes = 0  # at the last check

    def __len__(self) -> int:
        return len(self._bodies)

    def expired(self, waiting: Iterable[RequestT], traffic_bytes: int, now: float) -> list[RequestT]:
        """Return the requests that have timed out. Call this periodically.

        Args:
            waiting: The requests that await their bodies, the oldest first.
            traffic_bytes: The total number of bytes that have passed through the connection.
            now: The loop time.
        """
        for request in waiting:
            if request not in self._bodies:
                self._bodies[request] = _Body(request.arrived)
        traffic_s = (traffic_bytes - self._traffic_bytes) / MIN_BODY_RATE
        self._traffic_bytes = traffic_bytes
        turn_s = 0.0
        expired = []
        # A body that has ended since the last check still counts for those behind it.
        for request, body in list(self._bodies.items()):
            turn_s += (request.arrived - body.arrived) / MIN_BODY_RATE
            body.arrived = request.arrived
            body.traffic_by = min(now + self._stall_s, body.traffic_by + traffic_s)
            body.turn_by = min(now + _TURN_FACTOR * self._stall_s, body.turn_by + turn_s)
            if not request.awaits_body:
                del self._bodies[request]
            elif now >= min(body.traffic_by, body.turn_by):
                expired.append(request)
        return expired
