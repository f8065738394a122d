"""Names the outcome of a call, its status and type of error, by OpenTelemetry's conventions for RPC."""

from __future__ import annotations

from rpcfw._core.interface import MethodSpec
from rpcfw._core.observers.observer import Side
from rpcfw.errors import Code, RpcError

SCHEMA_URL = "https://opentelemetry.io/schemas/1.45.0"
"""The version of the conventions that the names follow."""
SYSTEM = "rpcfw"
"""The value of ``rpc.system.name``."""
OTHER = "_OTHER"
"""Stands for all methods that a server does not have, since callers may send any number of names."""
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
"""Codes that are errors of the server. For other codes, only the client counts the call as an error."""


def declared_name(method: MethodSpec | None, error: BaseException | None) -> str:
    """The class name of an error that the interface declares; empty for other errors."""
    if error is None or method is None or isinstance(error, RpcError):
        return ""
    return next((declared.__name__ for declared in method.raises if isinstance(error, declared)), "")


def error_type(code: Code, side: Side, declared: str = "") -> str:
    """The value of ``error.type``; empty when the outcome is no error on this side."""
    if side is Side.SERVER and (declared or code not in FAULTS):
        return ""
    return declared or code.name
