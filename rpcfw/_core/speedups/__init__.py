"""What every call passes, in plain Python and compiled; `choice` decides which of the two runs."""

from rpcfw._core.speedups.choice import (
    FORM,
    CallCounts,
    Caller,
    Counts,
    Joiner,
    NodeLoad,
    PollPause,
    Pool,
    Receiver,
    Splitter,
    Stub,
    UntoldCalls,
    better_of,
    end_well,
)

__all__ = [
    "FORM",
    "CallCounts",
    "Caller",
    "Counts",
    "Joiner",
    "NodeLoad",
    "PollPause",
    "Pool",
    "Receiver",
    "Splitter",
    "Stub",
    "UntoldCalls",
    "better_of",
    "end_well",
]
