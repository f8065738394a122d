"""Reads that are linearizable without an entry in the log (thesis, 6.4).

A leader may have been replaced without knowing it. So it notes how much is committed, asks a majority in a round of
heartbeats whether it is still the leader, and answers from a state at least that late. Many reads share a round.
"""

from __future__ import annotations

from collections import deque

from rpcfw.raft.core.ready import ReadIndex


class ReadQueue:
    """Reads that wait for a round of heartbeats, or for its replies."""

    def __init__(self) -> None:
        self._waiting: list[int] = []
        self._asked: deque[tuple[int, int, list[int]]] = deque()

    def add(self, ticket: int) -> None:
        """A read has arrived."""
        self._waiting.append(ticket)

    @property
    def wants_round(self) -> bool:
        """Whether reads wait, and no round is under way whose end they could wait for."""
        return bool(self._waiting) and not self._asked

    def begin_round(self, number: int, commit: int) -> None:
        """All reads that wait take part in this round."""
        if self._waiting:
            self._asked.append((number, commit, self._waiting))
            self._waiting = []

    def end_round(self, number: int) -> list[ReadIndex]:
        """A majority has replied to this round, and so to those before."""
        done: list[ReadIndex] = []
        while self._asked and self._asked[0][0] <= number:
            _, index, tickets = self._asked.popleft()
            done += [ReadIndex(ticket, index) for ticket in tickets]
        return done

    def give_up(self) -> list[ReadIndex]:
        """This node leads no more."""
        tickets = [ticket for _, _, asked in self._asked for ticket in asked]
        return [ReadIndex(ticket, None) for ticket in (*tickets, *self._waiting)]
