"""The metadata keys that let a server detect a retried call. They are part of the wire protocol."""

from __future__ import annotations

from typing import Final

KEY: Final = ":key"
"""The idempotency key, which is the same for all attempts of a call."""
MEMORY: Final = ":memory"
"""The ID of the idempotency store that received the first attempt. Servers with another store must not run the call."""
SPAN: Final = ":span"
"""The time in seconds from the first attempt that may have been executed until the call's deadline."""
AGE: Final = ":age"
"""For replicated services: the seconds since the first attempt, if an earlier attempt may have been executed."""
REDIRECTS: Final = ":redirects"
"""For replicated services: present if a follower should redirect the call instead of forwarding it."""
REPLICATED: Final = "replicated"
"""The schema name of the marker for methods whose calls are deduplicated by every server of the service."""
