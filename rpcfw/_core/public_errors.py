"""The form in which callers other than rpcfw's own clients see an error.

A message may tell a developer which option to set, or name an exception. Browsers, curl and grpcio only get a public
message, and the rest goes to the log. The public form also holds the status and headers of an ``HTTPException``.
"""

from __future__ import annotations

import http
import logging
from collections.abc import Mapping, Sequence
from typing import Any, Final, NamedTuple, TypeVar

from rpcfw._core.text.logs import get_logger
from rpcfw._core.text.repeats import counting_repeats
from rpcfw.errors import Code, RpcError

E = TypeVar("E", bound=RpcError)
X = TypeVar("X", bound=BaseException)

INTERNAL_ERROR: Final = "internal server error"
AUTHENTICATION_REQUIRED: Final = "authentication required; send the header 'Authorization: Bearer TOKEN'"
_CODE_OF: Final = {
    400: Code.INVALID_ARGUMENT,
    401: Code.UNAUTHENTICATED,
    403: Code.PERMISSION_DENIED,
    404: Code.NOT_FOUND,
    408: Code.DEADLINE_EXCEEDED,
    409: Code.ALREADY_EXISTS,
    410: Code.NOT_FOUND,
    413: Code.RESOURCE_EXHAUSTED,
    415: Code.INVALID_ARGUMENT,
    416: Code.OUT_OF_RANGE,
    422: Code.INVALID_ARGUMENT,
    429: Code.RESOURCE_EXHAUSTED,
    499: Code.CANCELLED,
    501: Code.UNIMPLEMENTED,
    502: Code.UNAVAILABLE,
    503: Code.UNAVAILABLE,
    504: Code.DEADLINE_EXCEEDED,
}
"""The code for the status of an ``HTTPException``. Other statuses give FAILED_PRECONDITION, or INTERNAL from 500."""


class PublicForm(NamedTuple):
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


class FileTooLarge(OSError):
    """Raised by `rpcfw.files.write_file` for data that exceeds its limit, which is the caller's error."""


def public_form(error: BaseException) -> PublicForm | None:
    """Return the public form of an error, or None if everyone sees the same."""
    form: PublicForm | None = error._public_form if isinstance(error, RpcError) else None
    return form


def with_form(error: E, form: PublicForm | None) -> E:
    """Set the public form of an error, and return the error."""
    if form is not None:
        error._public_form = form
    return error


def with_advice(error: E, advice: str, separator: str = "; ") -> E:
    """Append advice for the server's developer to the message of an error, and return the error."""
    form = PublicForm(error.message, logging.INFO)
    error.message += f"{separator}{advice}"
    return with_form(error, form)


def internal(error: E, *, is_logged: bool = False) -> E:
    """Hide the message of an error that describes a bug in the server, and return the error.

    Args:
        error: The error.
        is_logged: Whether the cause has already been logged.
    """
    return with_form(error, PublicForm(INTERNAL_ERROR, 0 if is_logged else logging.ERROR))


def public_message(error: RpcError) -> str:
    """Return the message to send to a caller that is not an rpcfw client, and log the message that it replaces."""
    form = public_form(error)
    if form is None:
        return error.message
    if form.log_level:
        counting_repeats(get_logger("rpcfw"), error.code).log(form.log_level, "%s", error.message)
    return form.message


def translated(error: X, declared: tuple[type[Exception], ...] = ()) -> X | RpcError:
    """Return the `RpcError` for an undeclared exception that stands for an HTTP status, or else the same exception."""
    if isinstance(error, (RpcError, *declared)):
        return error
    if isinstance(error, FileTooLarge):
        result = _status_error(413, error.strerror or "", {}, {})
    elif _is_http_exception(error):
        result = _from_http_exception(error)
    else:
        return error
    result.__cause__ = error
    return result


def _is_http_exception(error: BaseException) -> bool:
    """Return whether an exception is Starlette's or FastAPI's ``HTTPException``, without importing either."""
    bases = {(cls.__module__, cls.__name__) for cls in type(error).__mro__}
    if ("starlette.exceptions", "HTTPException") not in bases:
        return False
    # An invalid one is reported like any other bug.
    has_status = getattr(error, "status_code", None) in range(200, 600)
    return has_status and isinstance(getattr(error, "headers", None), Mapping | None)


def _from_http_exception(error: Any) -> RpcError:
    status, detail = int(error.status_code), getattr(error, "detail", None)
    message = detail if isinstance(detail, str) else _phrase(status)
    return _status_error(status, message, {"detail": detail}, getattr(error, "headers", None) or {})


def _status_error(
    status: int, message: str, details: dict[str, Any], headers: Mapping[str, object]
) -> RpcError:
    code = _CODE_OF.get(status, Code.FAILED_PRECONDITION if status < 500 else Code.INTERNAL)
    pairs = [(str(name).lower(), str(value)) for name, value in headers.items()]
    return with_form(RpcError(code, message, details), PublicForm(message, 0, status, pairs))


def _phrase(status: int) -> str:
    return next((each.phrase for each in http.HTTPStatus if each == status), f"HTTP status {status}")
