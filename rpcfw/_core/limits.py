"""The sizes that one side of a connection accepts from the other."""

from __future__ import annotations

import dataclasses
from typing import Any

from rpcfw._core.checks.options import check_numbers

MIN_FRAME_BYTES = 16 * 1024
"""Every peer takes frames of this size, so that small messages need not be measured (RFC 9113 section 6.5.2)."""
MAX_SIZE = (1 << 31) - 1


@dataclasses.dataclass(frozen=True, slots=True)
class ConnectionLimits:
    """What one side accepts from the other. Sizes in bytes.

    Attributes:
        max_frame_bytes: largest body of one frame; larger messages come in chunks.
        max_message_bytes: largest message.
        max_assemblies: chunked messages on their way at a time.
        max_streams: calls in progress at a time on this connection.
        max_metadata_bytes: metadata of one call.
        window_bytes: credit of each stream at its start.
    """

    max_frame_bytes: int = 256 * 1024
    max_message_bytes: int = 16 * 1024 * 1024
    max_assemblies: int = 8
    max_streams: int = 2048
    max_metadata_bytes: int = 16 * 1024
    window_bytes: int = 256 * 1024

    def __post_init__(self) -> None:
        check_numbers(self, ConnectionLimits, most=MAX_SIZE)
        for field in dataclasses.fields(ConnectionLimits):
            checked_size(field.name, getattr(self, field.name))


Settings = ConnectionLimits  # the older name


def checked_size(name: str, value: Any) -> int:
    """Return the value of a limit. Raises ValueError if it is out of range."""
    least = MIN_FRAME_BYTES if name == "max_frame_bytes" else 1
    if type(value) is not int or not least <= value <= MAX_SIZE:
        raise ValueError(f"{name}={value!r} is not a size from {least:,} to {MAX_SIZE:,}")
    return value
