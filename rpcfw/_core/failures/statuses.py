"""Translates the exceptions that represent an HTTP status, such as Starlette's ``HTTPException``, to `RpcError`."""

import http
from collections.abc import Mapping
from typing import Any, Final

from rpcfw._core.failures.public import PublicView, with_view
from rpcfw.errors import Code, RpcError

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
"""The code for an HTTP status. Other statuses give FAILED_PRECONDITION, or INTERNAL from 500."""


class FileTooLarge(OSError):
    """Raised by `rpcfw.files.write_file` for data that exceeds its limit, which is the caller's error."""


def translated[X: BaseException](error: X, declared: tuple[type[Exception], ...] = ()) -> X | RpcError:
    """Return the `RpcError` for an undeclared exception that represents an HTTP status, or else the same exception."""
    if isinstance(error, (RpcError, *declared)):
        return error
    if isinstance(error, FileTooLarge):
        result = status_error(413, error.strerror or "", {}, {})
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
    # An HTTPException with an invalid status or headers is not translated, so it is reported as a bug in the handler.
    has_status = getattr(error, "status_code", None) in range(200, 600)
    return has_status and isinstance(getattr(error, "headers", None), Mapping | None)


def _from_http_exception(error: Any) -> RpcError:
    status, detail = int(error.status_code), getattr(error, "detail", None)
    message = detail if isinstance(detail, str) else _phrase(status)
    return status_error(status, message, {"detail": detail}, getattr(error, "headers", None) or {})


def status_error(
    status: int, message: str, details: dict[str, Any], headers: Mapping[str, object]
) -> RpcError:
    """Return an error that has the given status and headers over HTTP, and the closest code in other protocols."""
    code = _CODE_OF.get(status, Code.FAILED_PRECONDITION if status < 500 else Code.INTERNAL)
    pairs = [(str(name).lower(), str(value)) for name, value in headers.items()]
    return with_view(RpcError(code, message, details), PublicView(message, status=status, headers=pairs))


def _phrase(status: int) -> str:
    return next((each.phrase for each in http.HTTPStatus if each == status), f"HTTP status {status}")
