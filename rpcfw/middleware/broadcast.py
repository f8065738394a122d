"""Sends a call to every node of a service, for example to clear a cache or reload a configuration.

The cluster makes the calls (see `CallRoute.every`), and this module combines the results. Based on Dubbo's broadcast
cluster strategy.
"""

import asyncio
from typing import Any, Literal

import msgspec

from rpcfw._core.call import Call, Handler
from rpcfw._core.call_route import CallRoute, Outcomes
from rpcfw._core.checks.arguments import check_text
from rpcfw._core.interface import CallKind
from rpcfw._core.text.method_names import selectors
from rpcfw.errors import Code, Origin, RpcError

_MAX_LISTED_FAILURES = 5
"""Maximum number of failures listed in the error message. The error details contain all of them."""


class Broadcast:
    """Client middleware that sends each call to all nodes of its service.

    The call fails if any node fails. The error has the code of the first failure, and `details["outcomes"]` maps each
    node to `"ok"` or an error message. Nodes that join later do not receive the call. Streaming calls are not
    broadcast.

    Args:
        methods: The method or service names to broadcast. Defaults to all methods.
        result: Use `"first"` to return the first node's result, which has the declared type. Use `"all"` to return a
            dictionary of results by node address.

    Example:
        ```python
        rpcfw.connect(*urls, middleware=[Broadcast("shop.Cache.clear")])
        ```
    """

    _is_built_in = True  # marks rpcfw's own middleware; see `_core.checks.built_in`

    def __init__(self, *methods: str, result: Literal["first", "all"] = "first") -> None:
        for name in methods:
            check_text(name, "methods", 'Broadcast("shop.Cache.clear")')
        if result not in ("first", "all"):
            raise ValueError(f'result must be "first" or "all", got {result!r}')
        self._methods = frozenset(methods)
        self._all = result == "all"

    def __call__(self, handler: Handler) -> Handler:
        """Wrap a handler so that matching calls are sent to all nodes."""

        async def broadcast(call: Call) -> Any:
            method, given = call.method, call.route
            if method.kind is not CallKind.UNARY or not self._is_selected(method.service, method.name):
                return await handler(call)
            route = CallRoute(every=True)
            if given is not None:
                route.tried, route.notes = given.tried, given.notes
            outcomes = await handler(msgspec.structs.replace(call, route=route))
            if not isinstance(outcomes, Outcomes):  # the client has a single endpoint
                # Only a cluster reports the addresses of its nodes, so the key is empty.
                return {"": outcomes} if self._all else outcomes
            if given is not None:
                failed = sum(isinstance(outcome, BaseException) for _, outcome in outcomes)
                now = asyncio.get_running_loop().time()
                given.note(now, "broadcast", f"sent to {len(outcomes)} nodes, {failed} failed")
            try:
                return _combine(call, outcomes, as_dict=self._all)
            finally:
                outcomes.clear()  # break the reference cycle through the errors' tracebacks

        return broadcast

    def _is_selected(self, service: str, method: str) -> bool:
        return not self._methods or not self._methods.isdisjoint(selectors(service, method))


def _combine(call: Call, outcomes: Outcomes, *, as_dict: bool) -> Any:
    """Combine the results of all nodes, or raise `RpcError` if any node failed."""
    failures = [(address, error) for address, error in outcomes if isinstance(error, BaseException)]
    if failures:
        raise _error(call, outcomes, failures)
    if as_dict:
        return dict(outcomes)
    return outcomes[0][1] if outcomes else None


def _error(call: Call, outcomes: Outcomes, failures: list[tuple[str, BaseException]]) -> RpcError:
    shown = "; ".join(f"{address}: {_text(error)}" for address, error in failures[:_MAX_LISTED_FAILURES])
    more = (
        f"; and {len(failures) - _MAX_LISTED_FAILURES} more" if len(failures) > _MAX_LISTED_FAILURES else ""
    )
    message = f"{call.method.path} failed at {len(failures)} of {len(outcomes)} nodes: {shown}{more}"
    first = failures[0][1]
    code, origin = (
        (first.code, first.origin) if isinstance(first, RpcError) else (Code.UNKNOWN, Origin.REMOTE)
    )
    unsent = all(isinstance(error, RpcError) and error.executed is False for _, error in failures)
    executed: bool | None = None
    if len(failures) < len(outcomes):
        executed = True
    elif unsent:
        executed = False
    summaries = {
        address: _text(outcome) if isinstance(outcome, BaseException) else "ok"
        for address, outcome in outcomes
    }
    error = RpcError(code, message, {"outcomes": summaries}, origin=origin, executed=executed)
    error.names_nodes = True  # a server must not pass these addresses on to its own callers
    return error


def _text(error: BaseException) -> str:
    if isinstance(error, RpcError):
        return f"{error.code.name}: {error.message}"
    return f"{type(error).__name__}: {error}"
