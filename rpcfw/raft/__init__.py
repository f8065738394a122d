"""Raft consensus: replicate a state machine across servers, and stay available while a majority of them is up.

Applications use `Member`. The `core` package implements the protocol without I/O, and `journal` persists its state.
"""

from rpcfw.raft.backup import restore, salvage
from rpcfw.raft.contract import Peer
from rpcfw.raft.machine import StateMachine, UnknownCommand
from rpcfw.raft.member import Member, Status
from rpcfw.raft.member_options import MemberOptions
from rpcfw.raft.records import JournalDamaged
from rpcfw.raft.sessions import Sessions

__all__ = [
    "JournalDamaged",
    "Member",
    "MemberOptions",
    "Peer",
    "Sessions",
    "StateMachine",
    "Status",
    "UnknownCommand",
    "restore",
    "salvage",
]
