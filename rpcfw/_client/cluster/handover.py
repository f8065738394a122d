"""Takes calls back from a node that has stalled, so that another node answers them.

Only calls that may run twice are taken back, and only within a budget. The others wait for their answer, or for the end
of their connection. So do all calls where nodes stall repeatedly: that is what an overload looks like, and more calls
would make it worse.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable

import msgspec

from rpcfw._client.cluster.node import Node
from rpcfw._core.call import Call
from rpcfw._core.call_route import CallRoute
from rpcfw._protocols.native.client.attempts import Abandoned
from rpcfw._protocols.native.client.channel import Channel
from rpcfw.limiter import RetryBudget


class Handover:
    """Takes calls of one service back from stalled nodes. Each call once, as the next node may only be slow."""

    __slots__ = ("_answered", "_budget", "_service")

    def __init__(self, service: str) -> None:
        self._service = service
        self._budget = RetryBudget()
        self._answered = 0  # calls that the budget knows of

    def take(self, stalled: Iterable[Node], nodes: Collection[Node], now: float) -> None:
        """Fail the attempts at these nodes with `Abandoned`; with `Unsent` where they were waiting for their turn.

        `nodes` are all nodes of the service.
        """
        answered = sum(node.statistics.successes for node in nodes)
        self._budget.deposit(now, max(0, answered - self._answered))
        self._answered = answered

        def take(call: Call) -> bool:
            return call.method.service == self._service and _may_move(call) and self._budget.withdraw(now)

        def waits_in_vain(call: Call) -> bool:
            return call.method.service == self._service and not _is_bound(call)

        for node in stalled:
            if isinstance(node.channel, Channel):
                for connection in node.channel.connections:
                    connection.turn_away(waits_in_vain)
                    connection.abandon(take)


def moved(call: Call, error: Abandoned, now: float) -> Call:
    """The same call for the next node, with a note in its route."""
    route = call.route
    if route is None:
        route = CallRoute()
        call = msgspec.structs.replace(call, route=route)
    route.moved = True
    if error.endpoint not in route.tried:
        route.tried.append(error.endpoint)
    route.note(now, "cluster", f"{error.endpoint} does not answer: another node takes the call")
    return call


def _may_move(call: Call) -> bool:
    return (
        call.method.idempotent and not _is_bound(call) and not (call.route is not None and call.route.moved)
    )


def _is_bound(call: Call) -> bool:
    """Whether the call must stay at this node."""
    return call.route is not None and (call.route.every or call.route.pinned is not None)
