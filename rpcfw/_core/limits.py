"""Size and concurrency limits for the incoming data of a connection."""

from __future__ import annotations

import dataclasses
from typing import Any

from rpcfw._core.checks.options import check_numbers

MIN_FRAME_BYTES = 16 * 1024
"""The frame size that every peer must accept, so that small messages need no size check (RFC 9113 section 6.5.2)."""
MAX_SIZE = (1 << 31) - 1


class _GrowingWindow(int):
    """The type of the default `window_bytes`, which distinguishes it from the same number set by the user."""

    __slots__ = ()


_DEFAULT_WINDOW = _GrowingWindow(256 * 1024)


@dataclasses.dataclass(frozen=True, slots=True)
class ConnectionLimits:
    """Limits on the data that one side of a connection accepts from its peer.

    Attributes:
        max_frame_bytes: The maximum size of a frame body. Larger messages are split into chunks.
        max_message_bytes: The maximum size of a message.
        max_assemblies: The maximum number of chunked messages being received at once.
        max_streams: The maximum number of concurrent calls on the connection.
        max_metadata_bytes: The maximum size of the metadata of one call.
        window_bytes: The flow control window of each stream. By default, it grows if the peer is distant. A window
            that you set is fixed, even if it equals the default.

    Example:
        ```python
        limits = rpcfw.ConnectionLimits(max_message_bytes=64 * 1024 * 1024)
        ```
    """

    max_frame_bytes: int = 256 * 1024
    max_message_bytes: int = 16 * 1024 * 1024
    max_assemblies: int = 8
    max_streams: int = 2048
    max_metadata_bytes: int = 16 * 1024
    window_bytes: int = _DEFAULT_WINDOW

    def __post_init__(self) -> None:
        is_default_window = has_growing_windows(self)
        check_numbers(self, ConnectionLimits, most=MAX_SIZE)  # this converts each value to a plain int
        for field in dataclasses.fields(ConnectionLimits):
            checked_size(field.name, getattr(self, field.name))
        if is_default_window:
            object.__setattr__(self, "window_bytes", _DEFAULT_WINDOW)


Settings = ConnectionLimits  # the older name


def has_growing_windows(limits: ConnectionLimits) -> bool:
    """Return whether windows may grow, because the user has not set `window_bytes`."""
    return type(limits.window_bytes) is _GrowingWindow


def checked_size(name: str, value: Any) -> int:
    """Return the value of a limit. Raises ValueError if it is out of range."""
    least = MIN_FRAME_BYTES if name == "max_frame_bytes" else 1
    if type(value) is not int or not least <= value <= MAX_SIZE:
        raise ValueError(f"{name} must be an integer between {least:,} and {MAX_SIZE:,}, got {value!r}")
    return value
