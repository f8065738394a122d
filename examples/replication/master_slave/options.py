"""The options of a server."""

from dataclasses import dataclass
from typing import Literal


@dataclass(frozen=True, slots=True)
class Options:
    """A server's replication options.

    Attributes:
        copies: number of slaves that must sync a write before it is acknowledged, or 0 for asynchronous replication.
            Use the same value on all servers and the failover service.
        alone: whether to "refuse" or "accept" a write if the slaves do not confirm it in time. The receipt of an
            accepted write reports the actual number of copies.
        patience_s: how long to wait for the slaves.
        is_cold: whether the server only stores the log while it is a slave, and applies it when promoted.
    """

    copies: int = 1
    alone: Literal["refuse", "accept"] = "refuse"
    patience_s: float = 1.0
    is_cold: bool = False
