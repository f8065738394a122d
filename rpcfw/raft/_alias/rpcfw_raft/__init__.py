"""A backward-compatible alias for `rpcfw.raft`, which was named `rpcfw_raft` in rpcfw 0.2.

The submodules are also aliases; see `rpcfw._aliases`.
"""

from rpcfw import _aliases
from rpcfw.raft import (  # noqa: F401  # a star import only gets the released names
    Admin,
    Diverged,
    JournalDamaged,
    Member,
    MemberOptions,
    Peer,
    Sessions,
    StateMachine,
    Status,
    UnknownCommand,
    check_determinism,
    now,
    override,
    random,
    reads,
    replicated,
    restore,
    salvage,
    serve,
)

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

__getattr__ = _aliases.submodule_getter(__name__)
