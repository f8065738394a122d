"""The view of an error that callers other than rpcfw's own clients get.

A message may tell a developer which option to set, or name an exception. Browsers, curl and grpcio only get a public
message, and the rest goes to the log. The public view also holds the status and headers of an ``HTTPException``.
"""

import logging
from collections.abc import Sequence
from typing import Final, NamedTuple

from rpcfw.errors import Code, RpcError

INTERNAL_ERROR: Final = "internal server error"


class PublicView(NamedTuple):
    """What the public sees of an error.

    Attributes:
        message: The message to send in place of the error's own.
        log_level: The level at which the error's own message is logged when it is withheld, or 0 not to log it.
        status: The HTTP status, or None if it follows from the error code.
        headers: Further headers for an HTTP response.
    """

    message: str
    log_level: int = 0
    status: int | None = None
    headers: Sequence[Sequence[str]] = ()


AUTHENTICATION_REQUIRED: Final = PublicView(
    "authentication required; send the header 'Authorization: Bearer TOKEN'"
)
"""The view of the error for a call without credentials.

The error's own message only explains how to configure an rpcfw client, so the server does not log it.
"""
DOWNSTREAM_VIEWS: Final = {
    Code.UNKNOWN: PublicView(INTERNAL_ERROR, logging.INFO),
    Code.INTERNAL: PublicView(INTERNAL_ERROR, logging.INFO),
    Code.UNAUTHENTICATED: PublicView("the credentials are missing or invalid", logging.INFO),
}
"""The public views of downstream errors, whose own messages can contain details for developers."""


def public_view(error: BaseException) -> PublicView | None:
    """Return the public view of an error, or None if everyone sees the same."""
    view: PublicView | None = error._public_view if isinstance(error, RpcError) else None
    return view


def with_view[E: RpcError](error: E, view: PublicView | None) -> E:
    """Set the public view of an error, and return the error."""
    if view is not None:
        error._public_view = view
    return error


def with_advice[E: RpcError](error: E, advice: str, separator: str = "; ") -> E:
    """Append advice for the server's developer to the message of an error, and return the error."""
    view = PublicView(error.message, logging.INFO)
    error.message += f"{separator}{advice}"
    return with_view(error, view)


def internal[E: RpcError](error: E, *, is_logged: bool = False) -> E:
    """Hide the message of an error that describes a bug in the server, and return the error.

    Args:
        error: The error.
        is_logged: Whether the cause has already been logged.
    """
    return with_view(error, PublicView(INTERNAL_ERROR, 0 if is_logged else logging.ERROR))
