"""Fallback: when a call fails, a local function or another service answers it; or always, as a mock.

After Dubbo's service degradation, ``mock=fail:`` and ``mock=force:``. `Failsafe` returns one value for all calls.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Mapping
from typing import Any

from rpcfw._core.call import Call, Handler
from rpcfw._core.checks.arguments import check_function, check_mapping
from rpcfw._core.interface import CallKind, MethodSpec
from rpcfw.errors import Code, RpcError

DEGRADED = (Code.UNAVAILABLE, Code.RESOURCE_EXHAUSTED, Code.DEADLINE_EXCEEDED)
"""The codes of an unhealthy service. All others are due to the call."""


class Fallback:
    """Middleware of clients that gets the result of a failed call from elsewhere.

        Fallback({"shop.Orders.get": from_cache})           # a function with the parameters of the method, async or not
        Fallback({"shop.Orders": client.stub(OldOrders)})   # or an object that has the methods
        Fallback({"shop.Orders": FakeOrders()}, force=True) # a mock: the service is never called

    Calls of other methods pass unchanged, and so do calls with streams, unless forced. If the fallback itself raises an
    error, the caller gets that, with the failure of the call as its context. The deadline does not apply to a local
    function.

    Args:
        answers: by the names of methods or services; that of a method has precedence.
        codes: the errors for which the fallback is used. Declared errors always reach the caller.
        when: used instead of `codes`: a function of the call and the error that returns a bool.
        force: use the fallback without making the call.
    """

    def __init__(
        self,
        answers: Mapping[str, Any],
        *,
        codes: Collection[Code] = DEGRADED,
        when: Callable[[Call, RpcError], bool] | None = None,
        force: bool = False,
    ) -> None:
        check_mapping(answers, "answers", 'Fallback({"shop.Orders.get": from_cache})')
        if isinstance(codes, Code):
            raise TypeError(f"codes={codes!r} is not a list: write codes=[Code.{codes.name}]")
        if when is not None:
            check_function(when, "when", "a call and its error", "a function that gives True or False")
        self._answers = {name.replace("/", "."): answer for name, answer in answers.items()}
        self._codes = frozenset(codes)
        self._when = when
        self._force = force

    def __call__(self, handler: Handler) -> Handler:
        """Wrap a handler."""

        async def fall_back(call: Call) -> Any:
            answer = self._answer_of(call.method)
            if answer is None:
                return await handler(call)
            if not self._force:
                if call.method.kind is not CallKind.UNARY:
                    return await handler(call)
                try:
                    return await handler(call)
                except RpcError as error:
                    if not self._applies(call, error):
                        raise
                    _note(call, f"answered by {_name(answer)}, since {error.code.name}: {error.message}")
                    return await _ask(answer, call)
            _note(call, f"answered by {_name(answer)}, as always")
            return await _ask(answer, call)

        return fall_back

    def _applies(self, call: Call, error: RpcError) -> bool:
        return self._when(call, error) if self._when is not None else error.code in self._codes

    def _answer_of(self, method: MethodSpec) -> Callable[..., Any] | None:
        answer = self._answers.get(f"{method.service}.{method.name}")
        if answer is None:
            whole = self._answers.get(method.service)
            answer = getattr(whole, method.attribute, None) if whole is not None else None
        if answer is not None and not callable(answer):
            raise TypeError(f"the fallback of {method.path} is {answer!r}; give a function, or use Failsafe")
        found: Callable[..., Any] | None = answer
        return found


async def _ask(answer: Callable[..., Any], call: Call) -> Any:
    """Call it as the method would be called."""
    given = list(zip(call.method.parameters, call.arguments, strict=True))
    positional = [value for parameter, value in given if not parameter.keyword_only]
    named = {parameter.name: value for parameter, value in given if parameter.keyword_only}
    result = answer(*positional, **named)
    if isinstance(result, Awaitable):
        result = await result
    if call.method.kind.streams_out and not hasattr(result, "aclose"):
        return _closable(result)
    return result


async def _closable(items: Any) -> AsyncIterator[Any]:
    """Items from any async iterator as a generator, since a stub closes the stream that it reads."""
    async for item in items:
        yield item


def _note(call: Call, what: str) -> None:
    if call.route is not None:
        call.route.note(asyncio.get_running_loop().time(), "fallback", what)


def _name(answer: Any) -> str:
    return getattr(answer, "__qualname__", None) or repr(answer)
