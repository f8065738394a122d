"""The error details that rpcfw's servers and clients use to tell each other more about a failure."""

from typing import Any, Final

WAITED: Final = "waited_s"
"""How long a call has waited for a node. A client that creates an error with this detail does not retry the call."""
DOWNSTREAM: Final = "rpcfw_downstream"
"""Marks a `retry_after_s` that comes from a handler's client, such as its open breaker, and not from the handler."""
UNDECLARED: Final = "rpcfw_undeclared"
"""Marks the error of a saga's step whose message only names the class of an undeclared exception."""
INVALID_ITEM: Final = "rpcfw_invalid_item"
"""Marks the rejection of an item of a client stream. Its message quotes the item, although the handler has started."""
UNKNOWN_ARGUMENT: Final = "unknown_argument"
"""The name of a parameter that a call sets, and that its server lacks."""


def do_not_retry(**details: Any) -> dict[str, Any]:
    """Return the details for a call that has failed without waiting, and that this client should not retry."""
    # A handler can pass the error on, and `WAITED` is the detail that callers of every release understand.
    return {WAITED: 0.0, **details}
