"""The options of a server."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal


@dataclass(frozen=True, slots=True)
class Options:
    """What a server does as master, and as slave.

    Attributes:
        copies: how many slaves have a write on their disks before it is acknowledged; 0: asynchronous. The same for all
            servers, and for the failover service.
        alone: what becomes of a write if they do not answer in time: "refuse" it, or "accept" it with a receipt that
            says how many have it.
        patience_s: that time.
        is_cold: as a slave it only keeps the log, and applies it when it is promoted.
    """

    copies: int = 1
    alone: Literal["refuse", "accept"] = "refuse"
    patience_s: float = 1.0
    is_cold: bool = False
