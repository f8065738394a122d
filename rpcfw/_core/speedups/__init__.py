"""The per-call hot path, in pure Python and in C. The `choice` module selects the implementation."""

from rpcfw._core.speedups.choice import (
    FORM,
    CallCounts,
    Caller,
    Counts,
    NodeLoad,
    PendingDeposits,
    PollPause,
    Pool,
    Receiver,
    Splitter,
    Stub,
    WriteBatcher,
    better_of,
    load_of,
    pair_of,
    record_success,
)

__all__ = [
    "FORM",
    "CallCounts",
    "Caller",
    "Counts",
    "NodeLoad",
    "PendingDeposits",
    "PollPause",
    "Pool",
    "Receiver",
    "Splitter",
    "Stub",
    "WriteBatcher",
    "better_of",
    "load_of",
    "pair_of",
    "record_success",
]
