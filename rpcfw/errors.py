"""Error codes and exceptions: `Code`, `RpcError`, and `ServiceError`, the base class for declared errors.

The codes match gRPC's (google.rpc.Code), so they are familiar to operators and gateways can map them directly. Errors
are serialized by the connection, not in this module.
"""

import copyreg
import dataclasses
import enum
import functools
import re
from typing import Any, Protocol, dataclass_transform


class Code(enum.IntEnum):
    """The status code of a failed call. The numeric values are part of the protocol and never change."""

    CANCELLED = 1
    UNKNOWN = 2
    INVALID_ARGUMENT = 3
    DEADLINE_EXCEEDED = 4
    NOT_FOUND = 5
    ALREADY_EXISTS = 6
    PERMISSION_DENIED = 7
    RESOURCE_EXHAUSTED = 8
    FAILED_PRECONDITION = 9
    ABORTED = 10
    OUT_OF_RANGE = 11
    UNIMPLEMENTED = 12
    INTERNAL = 13
    UNAVAILABLE = 14
    DATA_LOSS = 15
    UNAUTHENTICATED = 16


class Origin(enum.Enum):
    """The source of an `RpcError`."""

    LOCAL = "local"
    """The error occurred in this process: the call was invalid or could not be sent."""
    CONNECTION = "connection"
    """The connection was lost or timed out, or the peer violated the protocol."""
    REMOTE = "remote"
    """The server responded with this error."""


class CopiedError(Exception):
    """Base class for exceptions that can be pickled and copied regardless of their `__init__` signature.

    By default, Python unpickles an exception by calling its class with `args`. If that call fails, it can break a
    process pool.
    """

    def __reduce__(self) -> tuple[Any, ...]:
        return copyreg.__newobj__, (type(self), *self.args), self.__dict__  # type: ignore[attr-defined]


class RpcError(CopiedError):
    """Raised when a remote call fails.

    Raise it in a handler to respond with a specific error code.

    Attributes:
        code: The status code.
        message: A human-readable description of the error.
        details: Additional data, made of built-in types (str, int, float, bool, None, list, dict).
        origin: Whether the error came from this process, the connection or the server.
        executed: True if the handler ran, None if that is unknown, and False if it definitely did not run, in which
            case the call is safe to retry.
        endpoint: The address of the last node that was tried, if the client has several nodes.
        remote_traceback: The server's traceback. Only set if the server runs in dev mode.
        names_nodes: Whether the message contains internal addresses that only operators should see.

    Example:
        ```python
        try:
            order = await orders.get(7)
        except rpcfw.RpcError as error:
            print(error.code, error.message)
        ```
    """

    names_nodes = False
    _is_from_request_stream = False  # whether the stream argument of a call has raised this error
    # For a call that a connection has sent to a replicated service: the method's path, and the idempotency key.
    _replicated_call: tuple[str, str | bytes | None] = ("", None)
    # The delay that a gRPC server requires before a retry, or infinity if it forbids one. It is not a detail, because
    # it only concerns this call: a handler passes details on to its own caller.
    _pushback_s: float | None = None
    _public_view: Any = None  # see `rpcfw._core.failures.public`

    def __init__(
        self,
        code: Code,
        message: str,
        details: dict[str, Any] | None = None,
        *,
        origin: Origin = Origin.LOCAL,
        executed: bool | None = None,
    ) -> None:
        super().__init__(code, message)
        self.code = code
        self.message = message
        self.details: dict[str, Any] = details or {}
        self.origin = origin
        self.executed = executed
        self.endpoint = ""
        self.remote_traceback: str | None = None

    def __str__(self) -> str:
        text = f"{self.code.name}: {self.message}"
        return f"{text}\n\nremote traceback:\n{self.remote_traceback}" if self.remote_traceback else text

    def __repr__(self) -> str:
        # Do not use `args`, because the message may have been extended since.
        return f"{type(self).__name__}({self.code}, {self.message!r})"


class _Addressed(Protocol):
    """Structural type for `Endpoint`, which this module must not import."""

    @property
    def address(self) -> str: ...


REDIRECT_TO = "redirect_to"
"""The key in `RpcError.details` that holds the address of a redirect target."""


class Redirect(RpcError):
    """Raise this in a handler to redirect the caller to another node.

    Raise the exception before the handler causes any side effects. The client's `Retry` middleware retries the call on
    the target node, provided that the target is one of the client's known nodes. If you omit the address, the client
    tries other nodes.

    Args:
        to: The address or endpoint of the target, as clients know it, or None if it is unknown.
        message: A message to use instead of the default one.
        retry_after_s: Seconds to wait before the next attempt, for example during a leader election.

    Example:
        ```python
        raise rpcfw.Redirect("tcp://10.0.0.2:7000")
        ```
    """

    def __init__(
        self, to: str | _Addressed | None = None, message: str = "", *, retry_after_s: float | None = None
    ) -> None:
        to = to if to is None or isinstance(to, str) else to.address
        details: dict[str, Any] = {REDIRECT_TO: to} if to else {}
        if retry_after_s is not None:
            details["retry_after_s"] = retry_after_s
        where = f"try {to}" if to else "try another node"
        message = message or f"this node cannot handle the call: {where}"
        super().__init__(Code.UNAVAILABLE, message, details, executed=False)

    @property
    def to(self) -> str | None:
        """The address of the redirect target, or None if there is none."""
        to = self.details.get(REDIRECT_TO)
        return to if isinstance(to, str) and to else None


class ReferenceLost(RpcError):
    """Raised when you use a remote reference that has been released, or whose connection has closed.

    The reference cannot be restored, so request a new one. The error code is FAILED_PRECONDITION.
    """

    def __init__(self, message: str, *, origin: Origin = Origin.LOCAL, executed: bool | None = False) -> None:
        super().__init__(Code.FAILED_PRECONDITION, message, origin=origin, executed=executed)
        # The message of a connection error can contain the peer's address.
        self.names_nodes = origin is Origin.CONNECTION


class ProtocolError(Exception):
    """Raised when the peer violates the wire protocol. The connection is closed, and the message gives the reason."""


class InterfaceError(TypeError):
    """Raised when a service declaration is invalid.

    It is raised when the class is decorated. The message names the class, method and parameter, and suggests a fix.
    """


@dataclasses.dataclass(frozen=True, slots=True)
class ErrorInfo:
    """The identifiers of a declared error for callers that do not use rpcfw. See `ServiceError`."""

    reason: str
    code: Code = Code.UNKNOWN
    http_status: int | None = None


def error_info(error: type[BaseException]) -> ErrorInfo:
    """Return the reason, code and HTTP status of an exception class that a method declares."""
    info: ErrorInfo | None = getattr(error, "__rpcfw_error__", None)
    return info or ErrorInfo(_default_reason(error))


def _default_reason(error: type[BaseException]) -> str:
    return re.sub(r"(?<=[a-z0-9])(?=[A-Z])|(?<=[A-Z])(?=[A-Z][a-z])", "_", error.__name__).upper()


@dataclass_transform(kw_only_default=False, field_specifiers=(dataclasses.field,))
class ServiceError(CopiedError):
    """Base class for the errors that a service declares. The caller receives the same exception class and fields.

    Subclasses become dataclasses that compare by identity, like other exceptions. Declare them with
    ``@rpcfw.method(raises=[OutOfStock])``. The caller receives an undeclared error as `RpcError`.

    Three class keywords describe the error to HTTP and gRPC callers. `code` is its `Code`, and defaults to UNKNOWN.
    `reason` is a stable identifier, and defaults to the class name in upper case, such as ``OUT_OF_STOCK``.
    `http_status` defaults to the status for the code, or to 400 if there is no code. Subclasses inherit `code` and
    `http_status`.

    Example:
        ```python
        class OutOfStock(rpcfw.ServiceError, code=rpcfw.Code.FAILED_PRECONDITION, http_status=409):
            sku: str
            left: int = 0
        ```
    """

    def __init_subclass__(
        cls,
        *,
        code: Code | None = None,
        reason: str | None = None,
        http_status: int | None = None,
        **kwargs: Any,
    ) -> None:
        super().__init_subclass__(**kwargs)
        if code is not None and not isinstance(code, Code):
            raise InterfaceError(
                f"{cls.__name__}: code must be an rpcfw.Code, got {code!r}; use http_status= for an HTTP status"
            )
        if reason is not None and not (isinstance(reason, str) and re.fullmatch(r"[A-Z][A-Z0-9_]*", reason)):
            raise InterfaceError(
                f"{cls.__name__}: reason must be a name such as 'OUT_OF_STOCK', got {reason!r}"
            )
        if http_status is not None and not (isinstance(http_status, int) and 400 <= http_status <= 599):
            raise InterfaceError(f"{cls.__name__}: http_status must be from 400 to 599, got {http_status!r}")
        base = error_info(cls)
        # A class with its own code does not inherit the HTTP status, which belongs to the code of its base.
        status = http_status or (None if code else base.http_status)
        # `int` converts an `http.HTTPStatus` to a plain number.
        info = ErrorInfo(reason or _default_reason(cls), code or base.code, status and int(status))
        setattr(cls, "__rpcfw_error__", info)  # noqa: B010  # an annotation would declare a dataclass field
        dataclasses.dataclass(eq=False)(cls)

    @property
    def _rpcfw_http_status(self) -> int | None:
        """The HTTP status of this instance, or None for the status of its class."""
        return None

    def __str__(self) -> str:
        cls: type = type(self)
        return ", ".join([f"{name}={getattr(self, name)!r}" for name in _field_names(cls)])


@functools.lru_cache(maxsize=1024)
def _field_names(error: type) -> tuple[str, ...]:
    """Return the fields of a `ServiceError` class. They are cached, because every error reply contains the text."""
    return tuple(field.name for field in dataclasses.fields(error))
