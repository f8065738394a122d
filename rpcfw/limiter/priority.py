"""Call priorities. An overloaded server rejects low-priority calls first.

The priority is sent as metadata, and `PropagatePriority` forwards it between services. Based on request criticality in
Google's "Site Reliability Engineering", chapter 21, "Handling Overload".
"""

import enum

from rpcfw._core.call import Call
from rpcfw._core.metadata import Metadata, unpack_metadata
from rpcfw.errors import RpcError

PRIORITY = ":priority"
"""The metadata key for a call's priority. The value is ``critical``, ``normal`` or ``sheddable``."""

_NAME = PRIORITY.encode()


class Priority(enum.IntEnum):
    """The priority of a call. An overloaded server rejects sheddable calls first and critical calls last.

    Example:
        ```python
        urgent = rpcfw.with_options(stub, metadata=Priority.CRITICAL.metadata)
        ```
    """

    CRITICAL = 0
    """The highest priority, for calls whose failure is immediately visible to users."""
    NORMAL = 1
    """The default priority."""
    SHEDDABLE = 2
    """The lowest priority, for calls that can tolerate occasional failure, such as calls from a batch job."""

    @property
    def metadata(self) -> Metadata:
        """The metadata that sets this priority, for use with `rpcfw.with_options()`."""
        return {PRIORITY: self.name.lower()}


_BY_NAME: dict[str | bytes, Priority] = {priority.name.lower(): priority for priority in Priority}


def stated_priority(call: Call) -> Priority | None:
    """Return the priority in the call's metadata, or `None` if it is missing or invalid."""
    data = call.metadata_bytes
    if not data or _NAME not in data:  # most metadata need not be decoded
        return None
    try:
        return _BY_NAME.get(unpack_metadata(data).get(PRIORITY, ""))
    except RpcError:
        return None  # malformed metadata is reported by the code that reads it


def priority_of(call: Call) -> Priority:
    """Return the priority of a call, which defaults to `Priority.NORMAL`."""
    if not call.metadata_bytes:
        return Priority.NORMAL
    stated = stated_priority(call)
    return Priority.NORMAL if stated is None else stated
