"""The reason for an abort. It is stored and may be shown to callers, so it has no internal details."""

import asyncio
import contextlib
import dataclasses

from rpcfw._core.call import serving
from rpcfw._core.failures.details import UNDECLARED
from rpcfw._core.failures.public import DOWNSTREAM_VIEWS, public_view
from rpcfw.errors import Code, Origin, RpcError, ServiceError, error_info
from rpcfw.transactions._context import Aborted
from rpcfw.transactions._store import describe, printable
from rpcfw.transactions.coordinator.machine import Decide

SEE_LOG = "see the server's log for details"
DOWNSTREAM_FAILED = f"a downstream call failed; {SEE_LOG}"


@dataclasses.dataclass(frozen=True, slots=True)
class AbortReason:
    """The reason why a transaction aborted.

    Attributes:
        step: The first step that failed or was interrupted, such as "Payments/charge", or "" if there is none.
        code: The name of the error's `rpcfw.Code`, such as "UNAVAILABLE".
        message: The error's public message.

    Example:
        ```python
        if reason := (await transactions.wait("order-2")).abort_reason:
            print(reason.step, reason.code, reason.message)
        ```
    """

    step: str
    code: str
    message: str


TIMED_OUT = AbortReason("", Code.DEADLINE_EXCEEDED.name, "it timed out")
ORPHANED = AbortReason("", Code.UNAVAILABLE.name, "its process stopped or lost its lease")


class Abort(Decide, frozen=True):
    """A request to abort a saga, with the reason to store."""

    reason: AbortReason


def reason_for(error: BaseException, step: str) -> AbortReason:
    """Return the reason to store for an error."""
    if isinstance(error, TimeoutError):
        return dataclasses.replace(TIMED_OUT, step=step)
    if isinstance(error, asyncio.CancelledError):
        return AbortReason(step, Code.CANCELLED.name, "it was cancelled")
    with contextlib.suppress(Exception):  # an error whose `__str__` fails must not prevent the abort
        if isinstance(error, RpcError):
            return AbortReason(step, error.code.name, printable(public_message(error)))
        if isinstance(error, Aborted):
            return AbortReason(step, Code.ABORTED.name, printable(error.cause))
        if isinstance(error, ServiceError) and (step or _is_declared(error)):
            code = error_info(type(error)).code or Code.UNKNOWN
            return AbortReason(step, code.name, describe(error).removesuffix(":"))
    return AbortReason(step, Code.UNKNOWN.name, f"{type(error).__name__}; {SEE_LOG}")


def _is_declared(error: ServiceError) -> bool:
    """Return whether the current method, if there is one, would send an error's fields to its caller."""
    call = serving()
    return call is None or isinstance(error, call.method.raises)


def _may_name_servers(error: RpcError) -> bool:
    """Return whether an error's message may contain the addresses of internal servers."""
    # No detail marks the addresses in a handler's own message, or in that of a server in dev mode.
    return error.names_nodes or error.origin is Origin.CONNECTION or "://" in describe(error)


def public_message(error: RpcError) -> str:
    """Return the message that outside callers may see for an error."""
    if _may_name_servers(error):
        return DOWNSTREAM_FAILED
    if view := public_view(error):
        return view.message
    only_names_class = error.details.get(UNDECLARED) is True
    if error.origin is Origin.REMOTE and error.code in DOWNSTREAM_VIEWS and not only_names_class:
        return DOWNSTREAM_VIEWS[error.code].message
    return error.message
