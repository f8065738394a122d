"""How a call ended, as it is remembered, and what a caller gets of it."""

from __future__ import annotations

import msgspec

from rpcfw._core.interface import MethodSpec
from rpcfw.errors import Code, RpcError


class Outcome(msgspec.Struct, frozen=True):
    """How a call ended: a result, as bytes of its declared type; or an error, RpcError or a declared one.

    Attributes:
        digest: of the call's arguments. A key that comes with other arguments is refused by it, unless a store does not
            give it back.
    """

    result: bytes = b""
    error: Exception | None = None
    digest: bytes = b""


def unknown(method: MethodSpec, why: str) -> Outcome:
    """The outcome of a call of which only this is known: it may have run."""
    return Outcome(error=unknown_outcome(method, why))


def unknown_outcome(method: MethodSpec, why: str) -> RpcError:
    """The error for a call that may have run."""
    message = f"{method.path}: what became of the first attempt of this call cannot be known: {why}"
    return RpcError(Code.ABORTED, message, {"outcome": "unknown"}, executed=True)


def error_to_keep(method: MethodSpec, error: Exception) -> Exception:
    """What to remember of an error: a copy of those that reach callers as themselves, else what the caller is told."""
    if isinstance(error, (RpcError, *method.raises)):
        return copy_of(error)
    message = f"{method.path} failed with {type(error).__name__}; the server's log has the traceback"
    return RpcError(Code.UNKNOWN, message, executed=True)


def copy_of(error: BaseException | None) -> Exception:
    """The same error without its traceback, which would keep the frames of its call alive."""
    assert isinstance(error, Exception)
    copied: Exception = type(error).__new__(type(error), *error.args)
    copied.args = error.args
    copied.__dict__.update(error.__dict__)
    return copied
