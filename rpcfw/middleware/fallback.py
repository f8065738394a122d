"""Handles failed calls with a local function or another service, or mocks a service entirely.

Based on Dubbo's service degradation (`mock=fail:` and `mock=force:`). Use `Failsafe` to return a single default value
for all calls.
"""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Mapping
from typing import Any

from rpcfw._core.call import Call, Handler
from rpcfw._core.checks.arguments import check_function, check_mapping
from rpcfw._core.interface import CallKind, MethodSpec
from rpcfw.errors import Code, RpcError

DEGRADED = (Code.UNAVAILABLE, Code.RESOURCE_EXHAUSTED, Code.DEADLINE_EXCEEDED)
"""Error codes that indicate an unhealthy service rather than a problem with the call."""


class Fallback:
    """Client middleware that calls a fallback function or object when a call fails.

    Methods without a fallback are not affected. Streaming calls use the fallback only if `force` is set. If the
    fallback raises an exception, the caller receives it with the original error as its context. The call's deadline
    does not apply to local functions.

    Args:
        answers: The fallbacks, by method or service name. For a method, pass a sync or async function with the same
            parameters. For a service, pass an object that implements its methods. Method entries take precedence.
        codes: The error codes that trigger the fallback. Declared errors are always raised to the caller.
        when: A predicate that takes the call and the error. If set, it is used instead of `codes`.
        force: Always use the fallback and never call the service.

    Example:
        ```python
        Fallback({"shop.Orders.get": from_cache})  # a function
        Fallback({"shop.Orders": client.stub(OldOrders)})  # another service
        Fallback({"shop.Orders": FakeOrders()}, force=True)  # a mock
        ```
    """

    _is_built_in = True  # marks rpcfw's own middleware; see `_core.checks.built_in`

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
            raise TypeError(f"codes must be a list, got {codes!r}; use codes=[Code.{codes.name}] instead")
        if when is not None:
            check_function(when, "when", "a call and its error", "a function that returns True or False")
        self._answers = {name.replace("/", "."): answer for name, answer in answers.items()}
        self._codes = frozenset(codes)
        self._when = when
        self._force = force

    def __call__(self, handler: Handler) -> Handler:
        """Wrap a handler so that failed calls use their fallback."""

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
                    _note(call, f"called {_name(answer)} after {error.code.name}: {error.message}")
                    return await _call_fallback(answer, call)
            _note(call, f"called {_name(answer)} because force=True")
            return await _call_fallback(answer, call)

        return fall_back

    def _applies(self, call: Call, error: RpcError) -> bool:
        return self._when(call, error) if self._when is not None else error.code in self._codes

    def _answer_of(self, method: MethodSpec) -> Callable[..., Any] | None:
        answer = self._answers.get(f"{method.service}.{method.name}")
        if answer is None:
            whole = self._answers.get(method.service)
            answer = getattr(whole, method.attribute, None) if whole is not None else None
        if answer is not None and not callable(answer):
            raise TypeError(
                f"the fallback for {method.path} must be callable, got {answer!r}; "
                "use Failsafe to return a fixed value"
            )
        found: Callable[..., Any] | None = answer
        return found


async def _call_fallback(answer: Callable[..., Any], call: Call) -> Any:
    """Call the fallback with the arguments of the original call."""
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
    """Wrap an async iterator in a generator, because stubs call `aclose()` on the streams they read."""
    async for item in items:
        yield item


def _note(call: Call, what: str) -> None:
    if call.route is not None:
        call.route.note(asyncio.get_running_loop().time(), "fallback", what)


def _name(answer: Any) -> str:
    return getattr(answer, "__qualname__", None) or repr(answer)
