"""A key-value store and lock service, replicated by Raft. `Store` is its client."""

from examples.consensus.store.changes import Change
from examples.consensus.store.client import OutcomeUnknown, Store
from examples.consensus.store.contract import ChangesGone, LeaseEnded, LockLost, TooLarge
from examples.consensus.store.holding import Lease, Lock
from examples.consensus.store.machine import Entry

__all__ = [
    "Change",
    "ChangesGone",
    "Entry",
    "Lease",
    "LeaseEnded",
    "Lock",
    "LockLost",
    "OutcomeUnknown",
    "Store",
    "TooLarge",
]
