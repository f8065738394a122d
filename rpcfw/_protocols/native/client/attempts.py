"""The errors of attempts that were not run, and the checks that raise them before a call is sent."""

from __future__ import annotations

from collections.abc import Awaitable
from typing import Any, Protocol

from rpcfw._core.call import Call, Recover
from rpcfw._core.idempotency_keys import KEY, MEMORY
from rpcfw.errors import Code, Origin, RpcError


class Unsent(RpcError):
    """Nothing of an attempt was sent, as its connection was closing or its server does not answer. It is repeated once.

    Attributes:
        has_waited: it had waited for its turn on the connection. Such an attempt does not count.
    """

    has_waited = False


class Abandoned(RpcError):
    """An attempt was taken back from a server that does not answer. The cluster makes another one."""


class Repeater(Protocol):
    """Makes a call again that was not run where it was first sent."""

    def call_again(self, call: Call, recover: Recover | None, error: Unsent | Abandoned) -> Awaitable[Any]:
        """Make a call again after it ended with this error."""
        ...


def next_attempt(
    call: Call, recover: Recover | None, above: Repeater | None, began: float, error: BaseException
) -> Awaitable[Any] | None:
    """Return the awaitable that decides the outcome of a failed attempt, or None if the error is final."""
    if not isinstance(error, RpcError):
        return None
    error.names_nodes = error.origin is not Origin.REMOTE
    if above is not None and isinstance(error, Unsent | Abandoned):
        return above.call_again(call, recover, error)
    return None if recover is None else recover(call, began, error)


def deadline_passed(call: Call) -> RpcError:
    """The error of a call that was made too late."""
    message = f"{call.method.path}: the deadline had passed before the call was sent"
    return RpcError(Code.DEADLINE_EXCEEDED, message, executed=False)


_KEY_ON_THE_WIRE, _MEMORY_ON_THE_WIRE = KEY.encode(), MEMORY.encode()


def has_key(metadata: bytes) -> bool:
    """Whether packed metadata has an idempotency key, or says which server's memory has that of an earlier attempt."""
    return _KEY_ON_THE_WIRE in metadata or _MEMORY_ON_THE_WIRE in metadata


def check_server(call: Call, peer: str, memory: str) -> None:
    """Refuse a call with a key that this server cannot keep from running twice.

    Args:
        call: has metadata with a key.
        peer: the server's address.
        memory: names what the server remembers calls in; empty where it does not remember them.

    Raises:
        RpcError: ABORTED where an earlier attempt went to another server, or to this one before a restart.
            FAILED_PRECONDITION where the caller gave the key, as text, and the server remembers no calls.
    """
    metadata = call.metadata
    known_to = metadata.get(MEMORY)
    if known_to is not None and known_to != memory:
        raise RpcError(
            Code.ABORTED,
            f"{call.method.path}: what became of the first attempt of this call cannot be known: {peer} "
            "has been restarted since, or does not remember calls (middleware IdempotencyCache)",
            {"outcome": "unknown"},
            origin=Origin.CONNECTION,
        )
    key = metadata.get(KEY)
    if isinstance(key, str) and not memory:
        raise RpcError(
            Code.FAILED_PRECONDITION,
            f"{call.method.path}: {peer} does not remember calls, so the key {key!r} would not keep this one "
            "from running twice; give the server middleware=[IdempotencyCache()]",
            origin=Origin.CONNECTION,
            executed=False,
        )
