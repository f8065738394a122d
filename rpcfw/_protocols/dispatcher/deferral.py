"""Finds the methods whose requests are decoded after authentication, and rejects those that turn out to be invalid.

Decoding costs CPU time and runs validators, which an unauthenticated caller should not be able to trigger. Such a
request therefore enters the middleware as an `UndecodedCall`, and a decoding error is raised inside the middleware.

The caller's credentials decide when a request is decoded, and how observers receive an invalid one:

- With a *known token* that has the required roles, it is decoded before any middleware runs, and reported to
  `refuse`. A known token is one of `StaticTokens`, or an unexpired one that `JwtTokens` has already verified.
- With other credentials, it is decoded once `Login` accepts them, and reported to `begin` and `end` with `refused`
  set.
- If the caller is rejected, it is never decoded. `begin` and `end` report the authentication error.

An accepted caller gets the same error in both cases. If middleware before `Login` only calls the handler from inside
its stream, that error ends the stream.

The compiled core remembers a recognized token until the connection's metadata changes or one of its calls fails.
"""

from collections.abc import Awaitable, Callable, Sequence
from typing import Any

from rpcfw._core.call import Call, Handler
from rpcfw._core.checks.built_in import is_built_in_class
from rpcfw._core.checks.capabilities import inherits
from rpcfw._core.checks.scopes import inside_only_for
from rpcfw._core.interface import MethodSpec
from rpcfw._core.interface.spec import ServerHooks
from rpcfw._core.results import context_of
from rpcfw._core.undecoded import UndecodedCall
from rpcfw.errors import RpcError

Recognizer = Callable[[bytes], bool]
"""Returns whether encoded metadata has a token that is known to be valid, so that decoding need not wait."""


def recognizer_of(middleware: Sequence[Any], method: MethodSpec) -> Recognizer | None:
    """Return the recognizer of the first `Login` that requires authentication for a method, if there is one."""
    for wrap in middleware:
        found: Recognizer | None = None
        if is_built_in_class(wrap) and (inner := inside_only_for(wrap, method)):
            found = recognizer_of(inner, method)
        elif inherits(wrap, ServerHooks):
            found = wrap._recognizer(method)
        if found is not None:
            return found
    return None


def rejecting_invalid(handler: Handler) -> Handler:
    """Wrap the outermost handler, so that an invalid request is rejected however middleware handles its error."""

    async def run_undecoded(call: UndecodedCall) -> Any:
        deferred = call.deferred
        try:
            result = await handler(call)
        except Exception:
            if not deferred.is_invalid:
                raise
        else:
            if not deferred.is_invalid:
                return result
        raise await _rejection(call)

    def run(call: Call) -> Awaitable[Any]:
        return run_undecoded(call) if type(call) is UndecodedCall else handler(call)

    return run


async def _rejection(call: UndecodedCall) -> RpcError:
    """Return the reason why a request is invalid, or an authentication error if its caller may not see that."""
    context, dispatcher = context_of(call).locate()
    context.begun = False  # the method cannot have run without its arguments
    error = call.deferred.take_error()
    if call.deferred.is_admitted or dispatcher.gate.is_open_to(error):
        return error
    without_arguments = Call(call.method, (), call.deadline, call.metadata_bytes, None, context)
    shown: RpcError = await dispatcher.gate.authenticate(without_arguments, error)
    return shown
