"""The parts of a Raft member that its server uses. `rpcfw.raft`, a higher layer, implements them."""

from collections.abc import Callable
from typing import Protocol


class RaftMonitor(Protocol):
    """The condition of a running member.

    Attributes:
        address: The member's address.
    """

    address: str

    @property
    def gauges(self) -> list[tuple[str, str, float]]:
        """The name, description and value of each metric."""
        ...

    def report_readiness(self, on_ready: Callable[[bool], None]) -> None:
        """Call a function with the member's readiness, now and after each change."""


class RaftService:
    """A service that belongs to a Raft member, whose readiness and metrics the server reports."""

    @property
    def _raft_monitor(self) -> RaftMonitor | None:
        """The member's monitor, or None before the member has started."""
        raise NotImplementedError
