"""The limits of one registry, and the checks that enforce them."""

from __future__ import annotations

import dataclasses
from collections.abc import Iterable

from rpcfw.errors import Code, RpcError
from rpcfw.registry.snapshots import MAX_REGISTRATIONS

MAX_NAME = 200
"""The longest name of a binding or a service, in characters."""
MAX_LEASE_CHARACTERS = 64


@dataclasses.dataclass(frozen=True, slots=True)
class RegistryLimits:
    """Limits of a registry. It refuses more with RESOURCE_EXHAUSTED. A client is the address of a host.

    Attributes:
        max_registrations: registrations of all services together.
        max_per_service: registrations of one service.
        max_service_bytes: size of the registrations of one service, which are sent in one message.
        max_names: bound names.
        max_leases: processes that have registered something.
        max_streams: open watches and sessions.
        per_client: the share of each of these limits that one client may use, above 0 and at most 1.
    """

    max_registrations: int = 20_000
    max_per_service: int = MAX_REGISTRATIONS
    max_service_bytes: int = 8 * 1024 * 1024
    max_names: int = 2_000
    max_leases: int = 20_000
    max_streams: int = 50_000
    per_client: float = 0.25

    def __post_init__(self) -> None:
        for field in dataclasses.fields(self):
            if field.name != "per_client" and getattr(self, field.name) < 1:
                raise ValueError(f"{field.name}={getattr(self, field.name)!r} must be at least 1")
        if not 0 < self.per_client <= 1:
            raise ValueError(f"per_client={self.per_client!r} must be above 0 and at most 1")

    def share(self, most: int) -> int:
        """The part of a limit that one client may use."""
        return max(1, int(most * self.per_client))


Bounds = RegistryLimits  # the older name


def check_words(what: str, words: Iterable[str], most: int) -> None:
    """Refuse texts that are empty, too long or not printable. Raises RpcError INVALID_ARGUMENT."""
    for word in words:
        if not 0 < len(word) <= most or not word.isprintable():
            raise RpcError(
                Code.INVALID_ARGUMENT,
                f"{what} {word[:60]!r} must be printable text of 1 to {most} characters",
            )


def check_room(what: str, number: int, most: int) -> None:
    """Refuse one more when the limit is reached. Raises RpcError RESOURCE_EXHAUSTED."""
    if number >= most:
        raise RpcError(
            Code.RESOURCE_EXHAUSTED, f"this registry has {most:,} {what}, which is its limit", executed=False
        )
