"""Errors of attempts that were not run where they were sent. Callers see them only where no other attempt follows."""

from __future__ import annotations

from rpcfw._core.call import Call
from rpcfw.errors import Code, RpcError


class Unsent(RpcError):
    """Nothing of an attempt was sent, as its connection was closing or its server does not answer. It is repeated once.

    Attributes:
        has_waited: it had waited for its turn on the connection. Such an attempt does not count.
    """

    has_waited = False


class Abandoned(RpcError):
    """An attempt was taken back from a server that does not answer. The cluster makes another one."""


def deadline_passed(call: Call) -> RpcError:
    """The error of a call that was made too late."""
    message = f"{call.method.path}: the deadline had passed before the call was sent"
    return RpcError(Code.DEADLINE_EXCEEDED, message, executed=False)
