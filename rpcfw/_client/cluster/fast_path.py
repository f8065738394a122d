"""Sends unary calls that need no routing to a server, with minimal overhead."""

# Each call runs a single coroutine. Breaker and statistics updates for successful calls are inlined, because an extra
# function call would cost more than the update itself.

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from typing import Any, Protocol

from rpcfw._client.cluster.node import Node
from rpcfw._client.cluster.streamed import Passed
from rpcfw._core.call import Call, Recover
from rpcfw._core.interface import CallKind
from rpcfw._core.speedups import record_success
from rpcfw._protocols.calls.attempts import Repeater, next_attempt
from rpcfw.errors import Code

FastPath = tuple[Sequence[Node], Callable[[Sequence[Any], Call], Any] | None]
"""A tuple of a service's available nodes and the load balancer's `pick` method (None if there is only one node)."""
_UNARY = CallKind.UNARY


class Nodes(Repeater, Protocol):
    """The subset of the `Cluster` interface that is needed to send a unary call to a server."""

    # fast_paths: the fast path of each service whose calls currently need no routing.

    fast_paths: dict[str, FastPath]

    def call_with_routing(self, call: Call, recover: Recover | None) -> Awaitable[Any]:
        """Send a call to a server, applying routers, circuit breakers and redirects."""
        # Simple unary calls skip these steps. This method handles streaming calls, calls that have a `CallRoute`, and
        # calls that must wait for an available node.
        ...


async def call_at_node(self: Nodes, call: Call, recover: Recover | None = None) -> Any:
    """Send a call to the node chosen by the load balancer, passing failures to the `recover` callback."""
    # The node is selected when the coroutine starts, which may be long after it was created.
    method = call.method
    fast_path = self.fast_paths.get(method.service)
    if fast_path is None or call.route is not None or method.kind is not _UNARY:
        return await self.call_with_routing(call, recover)
    nodes, pick = fast_path
    node: Node = nodes[0] if pick is None else pick(nodes, call)
    connection = node.channel.sole
    if connection is None:
        return await self.call_with_routing(call, recover)
    clock, statistics, circuit = node.now, node.statistics, node.circuit
    began, ticket, future = clock(), 0, None
    passed: Passed | None = None
    try:
        if circuit.closed:
            ticket = circuit.ticket
            statistics.in_flight += 1
        else:
            passed = node.begins(call, began)
        future = connection.begin(call, began)
        if future is None:
            result = await connection.call_with_checks(call)
        else:
            stream = connection.next_stream - 1
            result = await future
        now = clock()
        if node.is_untimed:
            began = node.counted_from(began, now)
        record_success(statistics, now, now - began)
        if passed is not None:
            for breaker, its in passed:
                breaker.leave(now, its, False)
        elif circuit.needs_successes:
            circuit.leave(now, ticket, False)
        return result
    except BaseException as error:
        if future is not None and isinstance(error, asyncio.CancelledError):
            connection.give_up(stream, Code.CANCELLED)  # pyright: ignore[reportPossiblyUnboundVariable]  # set with `future`
        future = None  # break the cycle: future -> error -> traceback -> this frame
        if ticket:
            passed = ((circuit, ticket),)
        if passed is not None:
            node.failed(began, error, passed)
        again = (
            self.call_with_routing(call, recover)
            if node.lacks_method(error)
            else next_attempt(call, recover, self, began, error)
        )
        if again is None:
            raise
    return await again
