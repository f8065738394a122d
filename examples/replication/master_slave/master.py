"""The master's replication state: what is synced locally, what each slave has, and what is committed."""

from collections.abc import Mapping

from examples.replication.master_slave.log import Log
from examples.replication.master_slave.messages import Position


class Master:
    """The master of one epoch. It starts by writing a no-op, and knows the commit index once that is committed.

    Args:
        slaves: the last contact time of each slave, by address. Initially this is the current time.
        copies: number of slaves that must sync a change before it is committed.

    Attributes:
        opening: the no-op that starts the epoch.
        synced: the index up to which the master has synced its log. Slaves only receive synced changes, so they are
            never ahead of a restarted master.
    """

    def __init__(self, epoch: int, log: Log, slaves: Mapping[str, float], copies: int) -> None:
        self.epoch = epoch
        self.opening = log.append(epoch)
        self.synced = 0
        self._log = log
        self._copied = dict.fromkeys(slaves, 0)
        self._heard = dict(slaves)
        self._copies = copies
        self._alone = 0

    def on_synced(self, index: int) -> None:
        """Record that the log is synced up to `index`."""
        self.synced = max(self.synced, index)

    def on_copied(self, slave: str, last: Position, now: float) -> None:
        """Record a slave's request. Its log is synced up to `last`, but may differ from the master's."""
        if slave in self._copied:
            self._heard[slave] = now
            if last.index <= self._log.last.index and self._log.at(last.index) == last:
                self._copied[slave] = last.index

    def copies_of(self, index: int) -> int:
        """Return the number of slaves that have the change at `index`."""
        return sum(copied >= index for copied in self._copied.values())

    def has_slaves(self, since: float) -> bool:
        """Return whether enough slaves have made a request since the given time."""
        return sum(at >= since for at in self._heard.values()) >= self._copies

    def go_on_alone(self, index: int) -> None:
        """Allow changes up to `index` to commit without the required copies."""
        self._alone = max(self._alone, index)

    @property
    def committed(self) -> int:
        """The index up to which changes may be applied. It is 0 until the epoch's first change is committed."""
        index = self.synced
        if self._copies:
            index = min(index, sorted(self._copied.values(), reverse=True)[self._copies - 1])
        index = max(index, min(self._alone, self.synced))
        return index if index >= self.opening.position.index else 0
