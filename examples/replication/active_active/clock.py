"""A hybrid logical clock: stamps that follow the time of day, and never contradict what their server has seen."""

from __future__ import annotations

import msgspec

MOST_AHEAD_MS = 60_000
"""A stamp that is further ahead is refused: all clocks would follow it."""


class Stamp(msgspec.Struct, frozen=True, order=True):
    """When something was written. Any two are in the same order everywhere.

    Attributes:
        ms: the time of day, or a later one that the server had seen in a stamp.
        count: tells stamps of the same millisecond apart.
        server: so that no two are equal.
    """

    ms: int
    count: int
    server: str


class ClockAhead(ValueError):
    """A stamp is of the future: its server's clock is wrong, or this one's."""


class HybridClock:
    """Gives stamps, each later than all that it has given or seen. The time of day is passed in."""

    def __init__(self, server: str) -> None:
        self._server = server
        self._latest = Stamp(0, 0, server)

    def stamp(self, now_ms: int) -> Stamp:
        """A new one."""
        latest = self._latest
        if now_ms > latest.ms:
            self._latest = Stamp(now_ms, 0, self._server)
        else:
            self._latest = Stamp(latest.ms, latest.count + 1, self._server)
        return self._latest

    def see(self, stamp: Stamp, now_ms: int) -> None:
        """Give only later stamps than this one from now on. Raises ClockAhead."""
        if stamp.ms > now_ms + MOST_AHEAD_MS:
            ahead_s = (stamp.ms - now_ms) / 1000
            raise ClockAhead(
                f"a stamp of {stamp.server} is {ahead_s:.0f} s ahead; set the clocks of both servers"
            )
        self._latest = max(self._latest, stamp)
