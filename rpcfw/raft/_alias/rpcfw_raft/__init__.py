"""A backward-compatible alias for `rpcfw.raft`, which was named `rpcfw_raft` in rpcfw 0.2.

The submodules are also aliases; see `rpcfw._aliases`.
"""

from rpcfw import _aliases
from rpcfw.raft import (  # noqa: F401  # re-exported, even if not in `__all__`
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

# `from rpcfw_raft import *` only provides the names that were released under this package name. The other names above
# must be imported explicitly.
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
