"""The metadata by which a server recognizes a call that comes again. These names are part of the wire."""

from __future__ import annotations

from typing import Final

KEY: Final = ":key"
"""The call's key: the same for all attempts at it."""
MEMORY: Final = ":memory"
"""Names the memory of the server that was given the first attempt; no other server may run the call."""
SPAN: Final = ":span"
"""Seconds from the first attempt that may have run to the deadline."""
