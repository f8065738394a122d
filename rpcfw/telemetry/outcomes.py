"""Maps call outcomes to status and error type attributes, following the OpenTelemetry RPC conventions."""

from rpcfw._core.interface import MethodSpec
from rpcfw._core.observers.observer import Side
from rpcfw.errors import Code, RpcError

SCHEMA_URL = "https://opentelemetry.io/schemas/1.45.0"
"""The schema URL of the OpenTelemetry semantic conventions used for metric and attribute names."""
SYSTEM = "rpcfw"
"""The value of ``rpc.system.name``."""
OTHER = "_OTHER"
"""The metric label used for all unknown method names, to keep the number of label values bounded."""
OK = "OK"

FAULTS = frozenset(
    {
        Code.UNKNOWN,
        Code.DEADLINE_EXCEEDED,
        Code.UNIMPLEMENTED,
        Code.INTERNAL,
        Code.UNAVAILABLE,
        Code.DATA_LOSS,
    }
)
"""Error codes that count as server errors. Other codes count as errors only on the client."""


def declared_name(method: MethodSpec | None, error: BaseException | None) -> str:
    """Return the name of the exception class in `method.raises` that matches the error.

    Returns an empty string if there is no match.
    """
    if error is None or method is None or isinstance(error, RpcError):
        return ""
    return next((declared.__name__ for declared in method.raises if isinstance(error, declared)), "")


def error_type(code: Code, side: Side, declared: str = "") -> str:
    """Return the value of the `error.type` attribute, or an empty string if the outcome is not an error.

    Clients and servers differ in which status codes count as errors.
    """
    if side is Side.SERVER and (declared or code not in FAULTS):
        return ""
    return declared or code.name
