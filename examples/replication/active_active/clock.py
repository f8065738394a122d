"""A hybrid logical clock. Its timestamps follow the wall clock and are later than any that the server has seen."""

import msgspec

MOST_AHEAD_MS = 60_000
"""Timestamps further ahead than this are rejected, because they would pull all clocks forward."""


class Stamp(msgspec.Struct, frozen=True, order=True):
    """The timestamp of a write. Timestamps are totally ordered.

    Attributes:
        ms: the wall clock time, or a later time that the server has seen in another timestamp.
        count: orders timestamps within the same millisecond.
        server: the server's name, which breaks ties.
    """

    ms: int
    count: int
    server: str


class ClockAhead(ValueError):
    """A timestamp is too far in the future. The clock of one of the two servers is wrong."""


class HybridClock:
    """Issues timestamps that are later than all it has issued or seen. The caller passes in the wall clock time."""

    def __init__(self, server: str) -> None:
        self._server = server
        self._latest = Stamp(0, 0, server)

    def stamp(self, now_ms: int) -> Stamp:
        """Return a new timestamp."""
        latest = self._latest
        if now_ms > latest.ms:
            self._latest = Stamp(now_ms, 0, self._server)
        else:
            self._latest = Stamp(latest.ms, latest.count + 1, self._server)
        return self._latest

    def see(self, stamp: Stamp, now_ms: int) -> None:
        """Advance the clock to at least `stamp`. Raises ClockAhead if it is too far in the future."""
        if stamp.ms > now_ms + MOST_AHEAD_MS:
            ahead_s = (stamp.ms - now_ms) / 1000
            raise ClockAhead(
                f"a timestamp from {stamp.server} is {ahead_s:.0f} s ahead; synchronize the clocks of both servers"
            )
        self._latest = max(self._latest, stamp)
