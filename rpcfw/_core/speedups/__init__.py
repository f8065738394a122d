"""What every call passes, in plain Python and compiled; `choice` decides which of the two runs."""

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
    "record_success",
]
