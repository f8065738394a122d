"""A call whose request is decoded only after `Login` has accepted its caller, or when earlier code reads it.

Decoding can cost far more than sending, for example if the body is compressed. A caller without credentials must not be
able to cause that work.

Reading the arguments of an invalid request raises `RpcError` without the reason, and the request is rejected even if
that error is caught. A first read after the call has ended can also raise it, because the body has been released.
`repr` shows `<not decoded>` in place of the arguments.

Some parsing still precedes authentication:

- In a multipart form with a streamed file, the parts before the file are separated, but not validated.
- For Connect with GET, the message in the URL is unescaped.
- If `Http` and `Grpc` serve the same path, the top-level keys of JSON without `Connect-Protocol-Version` are read to
  select the protocol.
"""

# pyright: reportGeneralTypeIssues=false
# Pyright does not know that msgspec lets a required keyword-only field follow the optional fields of a base.

from collections.abc import Callable
from typing import Any, Final

import msgspec

from rpcfw._core.call import Call, call_without_current
from rpcfw.errors import Code, RpcError


class _Pending:
    def __repr__(self) -> str:
        return "<not decoded>"


PENDING: Final[Any] = _Pending()
"""The `arguments` with which an `UndecodedCall` is created."""
_ARGUMENTS_SLOT: Final[Any] = vars(Call)["arguments"]
"""The descriptor of the stored arguments. It bypasses the property at the end of this module, and `frozen=True`."""


class UnreadableArgumentsError(RpcError):
    """Raised by `Call.arguments` if decoding fails. It omits the reason until the caller is authenticated."""


class DeferredArguments(msgspec.Struct, eq=False):
    """The arguments that an `UndecodedCall` and its copies share.

    Attributes:
        read: returns the arguments, or raises RpcError. None once it has been called.
        is_admitted: whether `Login` has accepted the caller.
        is_invalid: whether decoding has failed.
    """

    read: Callable[[], tuple[Any, ...]] | None
    is_admitted: bool = False
    is_invalid: bool = False
    _values: tuple[Any, ...] = ()
    _error: RpcError | None = None

    def __repr__(self) -> str:
        return "<DeferredArguments>"  # `read` would show the whole request

    def values(self) -> tuple[Any, ...]:
        """Return the arguments, decoding them on first use. Raises UnreadableArgumentsError."""
        if (read := self.read) is not None:
            self.read = None
            try:
                # Validators must not see a current call, because there is none if a request is decoded on arrival.
                self._values = call_without_current(read)
            except RpcError as error:
                error.executed = False
                self._error = error
                self.is_invalid = True
        if self.is_admitted and (reason := self._error) is not None:
            raise UnreadableArgumentsError(reason.code, reason.message, reason.details, executed=False)
        if self.is_invalid:
            message = "the arguments cannot be read, because the request is invalid or the call has ended"
            raise UnreadableArgumentsError(Code.INVALID_ARGUMENT, message, executed=False)
        return self._values

    def take_error(self) -> RpcError:
        """Return the reason why decoding has failed, and forget it, because its traceback refers to this object.

        `dispatcher/deferral.py` calls this to replace the generic error that middleware has seen.
        """
        error, self._error = self._error, None
        assert error is not None
        return error


class UndecodedCall(Call, frozen=True, eq=False, kw_only=True):
    """A server's call that takes its arguments from `deferred` as long as they are `PENDING`."""

    deferred: DeferredArguments

    def __repr__(self) -> str:
        """Show the call without decoding its request."""
        *fields, _ = msgspec.structs.astuple(self)
        return repr(Call(*fields))

    def admit(self) -> None:
        """Decode the request, because the caller is authenticated. Raises UnreadableArgumentsError."""
        self.deferred.is_admitted = True
        if _ARGUMENTS_SLOT.__get__(self) is PENDING:  # otherwise a middleware has replaced the arguments
            _ARGUMENTS_SLOT.__set__(self, self.deferred.values())


def _arguments_of(call: UndecodedCall) -> tuple[Any, ...]:
    arguments: tuple[Any, ...] = _ARGUMENTS_SLOT.__get__(call)
    return call.deferred.values() if arguments is PENDING else arguments


setattr(UndecodedCall, "arguments", property(_arguments_of))  # noqa: B010  # a Struct cannot declare this override
