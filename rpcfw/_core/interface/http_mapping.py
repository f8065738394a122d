"""The HTTP statuses of errors and the path templates of routes, which the server and `rpcfw check` both use."""

import re
from collections.abc import Mapping
from typing import Final

from rpcfw.errors import Code, error_info

PARAMETER: Final = re.compile(r"\{([^\W\d]\w*)(:path)?\}")
"""Matches a parameter in a path template."""
ERROR_STATUSES: Final = range(400, 600)
STATUS_OF: Final[Mapping[Code, int]] = {
    Code.CANCELLED: 499,
    Code.UNKNOWN: 500,
    Code.INVALID_ARGUMENT: 400,
    Code.DEADLINE_EXCEEDED: 504,
    Code.NOT_FOUND: 404,
    Code.ALREADY_EXISTS: 409,
    Code.PERMISSION_DENIED: 403,
    Code.RESOURCE_EXHAUSTED: 429,
    Code.FAILED_PRECONDITION: 400,
    Code.ABORTED: 409,
    Code.OUT_OF_RANGE: 400,
    Code.UNIMPLEMENTED: 501,
    Code.INTERNAL: 500,
    Code.UNAVAILABLE: 503,
    Code.DATA_LOSS: 500,
    Code.UNAUTHENTICATED: 401,
}
"""The HTTP status for each error code, as specified for google.rpc.Code."""


def status_of_declared(error: type[BaseException]) -> int:
    """Return the HTTP status for a declared error. It is 400 unless the class sets a status or a code."""
    info = error_info(error)
    return info.http_status or (400 if info.code is Code.UNKNOWN else STATUS_OF[info.code])


def path_shape(path: str) -> str:
    """Return the shape of a path template, in which ``{name}`` is ``{}`` and ``{name:path}`` is ``{*}``."""
    return PARAMETER.sub(lambda found: "{*}" if found[2] else "{}", path)


def path_pattern(shape: str, *, allows_empty: bool = False) -> re.Pattern[str]:
    """Return a regular expression for the paths of a shape, with a group for each parameter.

    If `allows_empty` is true, ``{name:path}`` also matches no text at all.
    """
    escaped = re.escape(shape)
    rest = "(.*)" if allows_empty else "(.+)"
    return re.compile(escaped.replace(r"\{\}", "([^/]+)").replace(r"\{\*\}", rest), re.DOTALL)


def precedence(shape: str) -> list[tuple[bool, bool, int]]:
    """Return a sort key that puts more specific path templates first."""
    # Literal segments come first, then those with ``{}``, then those with ``{*}``. Among equals, longer ones win.
    segments = [("{*}" in segment, "{" in segment, -len(segment)) for segment in shape.split("/")]
    # The last item sorts after any segment, so a template comes after the longer ones that start with it.
    return [*segments, (True, True, 1)]
