"""Raft for services of your own: a state machine that several servers keep alike, whichever of them crash.

`Member` is what a service uses. Below it `core` is the protocol without I/O, `journal` what a node keeps on its disk.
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
