"""Options for a `Member`. The protocol options are in `core.Options`."""

from __future__ import annotations

from dataclasses import dataclass, field

from rpcfw.raft.core import Options


@dataclass(frozen=True, slots=True)
class MemberOptions:
    """Size limits and protocol options for a `Member`.

    Attributes:
        protocol: timeouts and flow control. Use the same values on every member of a cluster.
        max_command_bytes: the maximum size of a command, up to 8 MiB.
        max_pending: the maximum number of commands that are proposed but not yet applied. Further commands are rejected
            and can be retried.
        max_pending_bytes: the maximum total size of the pending commands.
        compact_after_bytes: take a new snapshot after this many bytes of commands were applied.
        keep_entries: the number of entries to keep before a snapshot, for members that lag behind.
        max_state_bytes: the maximum size of a snapshot received from the leader.
    """

    protocol: Options = field(default_factory=Options)
    max_command_bytes: int = 1024 * 1024
    max_pending: int = 10_000
    max_pending_bytes: int = 64 * 1024 * 1024
    compact_after_bytes: int = 64 * 1024 * 1024
    keep_entries: int = 10_000
    max_state_bytes: int = 1024 * 1024 * 1024

    def __post_init__(self) -> None:
        for name in ("max_command_bytes", "max_pending", "max_pending_bytes", "compact_after_bytes"):
            if getattr(self, name) < 1:
                raise ValueError(f"{name} must be at least 1, got {getattr(self, name)}")
        if self.max_command_bytes > 8 * 1024 * 1024:
            raise ValueError(
                f"max_command_bytes must be at most 8 MiB, got {self.max_command_bytes}; "
                "store larger data outside the Raft log"
            )
