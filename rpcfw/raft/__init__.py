"""Raft consensus: replicate a state machine across servers, and stay available while a majority of them is up.

Applications use `replicated`, or `Member` for a state machine of their own.
The `core` package implements the protocol without I/O, and `journal` persists its state.
"""

import rpcfw._core.codec  # noqa: F401  # before its submodules, or threads can deadlock
from rpcfw._imports import _keeper
from rpcfw.raft.backup import restore, salvage
from rpcfw.raft.contract import Peer
from rpcfw.raft.machine import Diverged, StateMachine, UnknownCommand
from rpcfw.raft.member import Member, Status
from rpcfw.raft.member_options import MemberOptions
from rpcfw.raft.records import JournalDamaged
from rpcfw.raft.services.admin import Admin
from rpcfw.raft.services.clock import now, override, random
from rpcfw.raft.services.declaration import reads, replicated
from rpcfw.raft.services.determinism import check_determinism
from rpcfw.raft.services.server import serve
from rpcfw.raft.sessions import Sessions

__all__ = [
    "Admin",
    "Diverged",
    "JournalDamaged",
    "Member",
    "MemberOptions",
    "Peer",
    "Sessions",
    "StateMachine",
    "Status",
    "UnknownCommand",
    "check_determinism",
    "now",
    "override",
    "random",
    "reads",
    "replicated",
    "restore",
    "salvage",
    "serve",
]

# Keep these modules loaded even if a test restores an earlier `sys.modules`.
_keeper.keep(__name__)
