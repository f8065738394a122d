"""Priority: which calls an overloaded server refuses first.

It is sent in the metadata of a call, and `PropagatePriority` passes it on from hop to hop. After the criticality of
requests in Google's "Site Reliability Engineering" (chapter 21, "Handling Overload").
"""

from __future__ import annotations

import enum

from rpcfw._core.call import Call
from rpcfw._core.metadata import Metadata, unpack_metadata
from rpcfw.errors import RpcError

PRIORITY = ":priority"
"""The name of the metadata entry, whose value is ``critical``, ``normal`` or ``sheddable``."""

_NAME = PRIORITY.encode()


class Priority(enum.IntEnum):
    """In the order in which calls are refused, the last first."""

    CRITICAL = 0
    """A user notices at once when it fails."""
    NORMAL = 1
    """The default."""
    SHEDDABLE = 2
    """It may fail now and then, such as a call of a batch job that tries again."""

    @property
    def metadata(self) -> Metadata:
        """What marks a call: ``rpcfw.with_options(stub, metadata=Priority.CRITICAL.metadata)``."""
        return {PRIORITY: self.name.lower()}


_BY_NAME: dict[str | bytes, Priority] = {priority.name.lower(): priority for priority in Priority}


def stated_priority(call: Call) -> Priority | None:
    """The priority that a call states; None without a known one."""
    data = call.metadata_bytes
    if not data or _NAME not in data:  # most metadata need not be decoded
        return None
    try:
        return _BY_NAME.get(unpack_metadata(data).get(PRIORITY, ""))
    except RpcError:
        return None  # the code that needs the metadata reports that they cannot be read


def priority_of(call: Call) -> Priority:
    """The priority that a call states, or `Priority.NORMAL`."""
    if not call.metadata_bytes:
        return Priority.NORMAL
    stated = stated_priority(call)
    return Priority.NORMAL if stated is None else stated
