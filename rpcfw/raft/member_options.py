"""Options for a `Member`. The protocol options are in `core.Options`."""

from collections.abc import Sequence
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
        keep_bytes: the maximum total size of the entries that are kept before a snapshot.
        raises: the exceptions from `apply` that are a command's outcome, in addition to `RpcError`. Any other exception
            stops the member. If None, every exception is an outcome.
        compare_state_s: the interval at which members compare checksums of their state, or None to disable this.
            A replicated service also compares its state after commands.
    """

    protocol: Options = field(default_factory=Options)
    max_command_bytes: int = 1024 * 1024
    max_pending: int = 10_000
    max_pending_bytes: int = 64 * 1024 * 1024
    compact_after_bytes: int = 64 * 1024 * 1024
    keep_entries: int = 10_000
    max_state_bytes: int = 1024 * 1024 * 1024
    keep_bytes: int = 16 * 1024 * 1024
    raises: Sequence[type[Exception]] | None = None
    compare_state_s: float | None = 60.0

    def __post_init__(self) -> None:
        for name in ("max_command_bytes", "max_pending", "max_pending_bytes", "compact_after_bytes"):
            if getattr(self, name) < 1:
                raise ValueError(f"{name} must be at least 1, got {getattr(self, name)}")
        if self.keep_bytes < 0:
            raise ValueError(f"keep_bytes must be at least 0, got {self.keep_bytes}")
        if self.compare_state_s is not None and not self.compare_state_s > 0:
            raise ValueError(f"compare_state_s must be positive or None, got {self.compare_state_s}")
        # A command must fit in one message between members, and `max_message_bytes` is 16 MiB by default.
        if self.max_command_bytes > 8 * 1024 * 1024:
            raise ValueError(
                f"max_command_bytes must be at most 8 MiB, got {self.max_command_bytes}; "
                "store larger data outside the Raft log"
            )
