"""The latencies, failure rates and capacity of a simulated disk. `Disk` and `SimStorage` apply them."""

import dataclasses
import random
from collections.abc import Callable
from typing import Literal, NamedTuple

from rpcfw.testing._network.conditions import Delay, Latency, check_delays, check_probabilities, draw

type DiskCall = Literal[
    "create", "read", "write", "truncate", "fsync", "rename", "remove", "listdir", "fsync_dir"
]


class DiskOperation(NamedTuple):
    """A disk operation, passed to `Disk.hook` just before it takes effect.

    Attributes:
        call: the type of operation.
        name: the file name, or an empty string for directory operations.
        size: the number of bytes written.
    """

    call: DiskCall
    name: str
    size: int = 0


type Hook = Callable[[DiskOperation], object]


_READ, _WRITE = Latency(0.0001), Latency(0.00002)
_SYNC, _STALL = Latency(0.002, sigma=0.5), Latency(0.5, sigma=0.5)


@dataclasses.dataclass(frozen=True, slots=True)
class DiskConditions:
    """The latencies, failure rates and capacity of a simulated disk.

    Latencies only apply to `SimStorage`. Direct calls to `Disk` and `SimFile` take no time.

    Attributes:
        read_s: the latency of a read, as a number or a distribution such as `Latency(0.001)`.
        write_s: the latency of a write to the page cache, a rename or a removal.
        sync_s: the latency of a sync.
        stall: the probability that an operation stalls, as on a busy or failing disk.
        stall_s: the additional latency of a stalled operation.
        failure: the probability that an operation fails with EIO. A failed sync loses data.
        capacity_bytes: the maximum total size of all files, or None for no limit. A write that exceeds the limit is
            partially applied and then fails with ENOSPC.

    Raises:
        ValueError: if a value is out of range.
    """

    read_s: Delay | float = _READ
    write_s: Delay | float = _WRITE
    sync_s: Delay | float = _SYNC
    stall: float = 0.0
    stall_s: Delay | float = _STALL
    failure: float = 0.0
    capacity_bytes: int | None = None

    def __post_init__(self) -> None:
        check_probabilities(stall=self.stall, failure=self.failure)
        check_delays(read_s=self.read_s, write_s=self.write_s, sync_s=self.sync_s, stall_s=self.stall_s)
        if self.capacity_bytes is not None and self.capacity_bytes < 0:
            raise ValueError(
                f"capacity_bytes must be a non-negative integer or None, got {self.capacity_bytes!r}"
            )

    def draw(self, step: Literal["read", "write", "sync"], rng: random.Random) -> float:
        """Return a random latency for an operation, in seconds."""
        taken_s = draw({"read": self.read_s, "write": self.write_s, "sync": self.sync_s}[step], rng)
        if self.stall and rng.random() < self.stall:
            taken_s += draw(self.stall_s, rng)
        return taken_s
