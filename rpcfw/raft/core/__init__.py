"""A sans-I/O implementation of Raft. The calling code (the driver) handles networking, storage and timers.

`Node` implements the protocol, `Ready` holds its pending work, and `Stored` holds its initial state. Messages are
dataclasses. This package does not use asyncio.
The driver calls `ready` after each tick, message, request and sync. The simplest driver syncs every time::

    ready = node.ready()
    if ready is not None:
        send(ready.messages)
        write_and_sync(ready.hard_state, ready.snapshot, ready.entries)
        send(ready.messages_after_sync)
        node.advance(ready)
        apply(ready.committed)
        answer(ready.reads)
"""

from rpcfw.raft.core.configuration import Configuration
from rpcfw.raft.core.messages import (
    AppendEntries,
    AppendReply,
    Entry,
    HardState,
    Heartbeat,
    HeartbeatReply,
    InstallSnapshot,
    Message,
    RequestVote,
    Snapshot,
    StateReport,
    TimeoutNow,
    VoteReply,
)
from rpcfw.raft.core.node import Node, Role
from rpcfw.raft.core.options import ChangeRefused, LogDamaged, NotLeader, NotYet, Options
from rpcfw.raft.core.ready import ReadIndex, Ready, Stored

__all__ = [
    "AppendEntries",
    "AppendReply",
    "ChangeRefused",
    "Configuration",
    "Entry",
    "HardState",
    "Heartbeat",
    "HeartbeatReply",
    "InstallSnapshot",
    "LogDamaged",
    "Message",
    "Node",
    "NotLeader",
    "NotYet",
    "Options",
    "ReadIndex",
    "Ready",
    "RequestVote",
    "Role",
    "Snapshot",
    "StateReport",
    "Stored",
    "TimeoutNow",
    "VoteReply",
]
