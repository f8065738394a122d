"""Linearizable reads that do not write to the log (the ReadIndex protocol, section 6.4 of Ongaro's thesis).

A leader may have been replaced without knowing it. It therefore records its commit index, confirms its leadership with
a heartbeat round, and serves the read once that index is applied. Concurrent reads share one round.
"""

from collections import deque

from rpcfw.raft.core.ready import ReadIndex


class ReadQueue:
    """Read requests that are waiting for a heartbeat round to confirm that this node is still the leader."""

    def __init__(self) -> None:
        self._waiting: list[int] = []
        # For each round in progress: its number, the commit index at its start, and the tickets of its reads.
        self._rounds: deque[tuple[int, int, list[int]]] = deque()

    def add(self, ticket: int) -> None:
        """Queue a read request until a majority confirms that this node is still the leader."""
        self._waiting.append(ticket)

    @property
    def wants_round(self) -> bool:
        """Whether the leader should send heartbeats now to confirm its leadership for the queued reads."""
        return bool(self._waiting) and not self._rounds

    def begin_round(self, number: int, commit: int) -> None:
        """Assign the queued reads to a new round of heartbeats.

        The reads can be served once a majority has acknowledged that round.
        """
        if self._waiting:
            self._rounds.append((number, commit, self._waiting))
            self._waiting = []

    def end_round(self, number: int) -> list[ReadIndex]:
        """Return the reads that were waiting for a majority to acknowledge the given round of heartbeats."""
        done: list[ReadIndex] = []
        while self._rounds and self._rounds[0][0] <= number:
            _, index, tickets = self._rounds.popleft()
            done += [ReadIndex(ticket, index) for ticket in tickets]
        return done

    def give_up(self) -> list[ReadIndex]:
        """Return a failed result for every pending read, because this node is no longer the leader."""
        tickets = [ticket for _, _, asked in self._rounds for ticket in asked]
        return [ReadIndex(ticket, None) for ticket in (*tickets, *self._waiting)]
