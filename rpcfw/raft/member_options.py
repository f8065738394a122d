"""What can be chosen for a member, beside the protocol's own `core.Options`."""

from __future__ import annotations

from dataclasses import dataclass, field

from rpcfw.raft.core import Options


@dataclass(frozen=True, slots=True)
class MemberOptions:
    """Sizes in bytes.

    Attributes:
        protocol: the same for every member of a cluster.
        max_command_bytes: a larger command is refused.
        max_pending: commands that are proposed and not applied; further ones are refused, to be made again.
        max_pending_bytes: the same, by their sizes.
        compact_after_bytes: when so much was applied since the last snapshot, another one takes its place.
        keep_entries: how many entries before a snapshot are kept, for members that are a little behind.
        max_state_bytes: a snapshot of the leader that is larger is refused.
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
                raise ValueError(f"{name}={getattr(self, name)} must be at least 1")
        if self.max_command_bytes > 8 * 1024 * 1024:
            raise ValueError(
                f"max_command_bytes={self.max_command_bytes} is more than fits into a message to a member: "
                "choose at most 8 MiB, and keep larger data elsewhere"
            )
