"""The errors of remote calls: a closed set of codes, `RpcError`, and `ServiceError`, the base class of declared errors.

The connection encodes them. The codes are those of gRPC (google.rpc.Code), which operators know and gateways can map
directly.
"""

from __future__ import annotations

import copyreg
import dataclasses
import enum
from typing import Any, Protocol, dataclass_transform


class Code(enum.IntEnum):
    """Why a call has failed. The numbers are part of the protocol and never change."""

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
    """Where an error comes from."""

    LOCAL = "local"
    """This process: the call was wrong, or could not be sent."""
    CONNECTION = "connection"
    """The connection: it broke or timed out, or the peer violated the protocol."""
    REMOTE = "remote"
    """The server answered with this error."""


class CopiedError(Exception):
    """Base class of exceptions that can be pickled and copied, whatever the parameters of their `__init__`.

    By default, Python unpickles an exception by calling its class with `args`. If that fails, a process pool breaks.
    """

    def __reduce__(self) -> tuple[Any, ...]:
        return copyreg.__newobj__, (type(self), *self.args), self.__dict__  # type: ignore[attr-defined]


class RpcError(CopiedError):
    """A call has failed, with a code.

    Attributes:
        code: why.
        message: what was wrong, with the value, and how to fix it.
        details: further information as plain values (str, int, float, bool, None, list, dict).
        origin: where the error comes from.
        executed: False if the handler certainly never ran, so that the call can be repeated; None if that is not known;
            True if it ran.
        endpoint: the address of the node that had the call last, for clients with several nodes.
        remote_traceback: the server's traceback; only from a server in dev mode.
        names_nodes: the message has addresses that only the operators of this process should see.
    """

    names_nodes = False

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
        # not from `args`, as the message may have been extended
        return f"{type(self).__name__}({self.code}, {self.message!r})"


class _Addressed(Protocol):
    """An `Endpoint`. Its module must not be imported here."""

    @property
    def address(self) -> str: ...


REDIRECT_TO = "redirect_to"
"""The key in an error's details for the address of the node to ask instead."""


class Redirect(RpcError):
    """Raise it in a handler to send the caller to another node, before doing anything for the call.

        raise rpcfw.Redirect("tcp://10.0.0.2:7000")

    The client's `Retry` repeats the call there, if the client knows the node. Without an address it tries other nodes.

    Args:
        to: the node's address or endpoint, as clients know it; None if it is not known.
        message: replaces the default message.
        retry_after_s: the number of seconds that the next attempt should wait, for example for an election.
    """

    def __init__(
        self, to: str | _Addressed | None = None, message: str = "", *, retry_after_s: float | None = None
    ) -> None:
        to = to if to is None or isinstance(to, str) else to.address
        details: dict[str, Any] = {REDIRECT_TO: to} if to else {}
        if retry_after_s is not None:
            details["retry_after_s"] = retry_after_s
        where = f"ask {to}" if to else "ask another one"
        message = message or f"this node does not take the call: {where}"
        super().__init__(Code.UNAVAILABLE, message, details, executed=False)

    @property
    def to(self) -> str | None:
        """The address of the node to ask, if the error has one."""
        to = self.details.get(REDIRECT_TO)
        return to if isinstance(to, str) and to else None


class ProtocolError(Exception):
    """The peer violated the wire format, so the connection is closed. The message names the rule."""


class InterfaceError(TypeError):
    """A service was declared wrongly. Raised while the class is decorated; names class, method, parameter and fix."""


@dataclass_transform(kw_only_default=False, field_specifiers=(dataclasses.field,))
class ServiceError(CopiedError):
    """Base class of declared errors, which arrive at the caller as the same class, with their annotated fields.

        class OutOfStock(rpcfw.ServiceError):
            sku: str
            left: int = 0

    A subclass becomes a dataclass that compares by identity, like other exceptions. List it in
    ``@rpcfw.method(raises=[OutOfStock])``; an error that is not listed arrives as `RpcError`.
    """

    def __init_subclass__(cls, **kwargs: Any) -> None:
        super().__init_subclass__(**kwargs)
        dataclasses.dataclass(eq=False)(cls)

    def __str__(self) -> str:
        fields = dataclasses.fields(self)  # type: ignore[arg-type]  # __init_subclass__ has made it a dataclass
        return ", ".join(f"{field.name}={getattr(self, field.name)!r}" for field in fields)
