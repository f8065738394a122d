"""`ToLeader` sends calls to the node that earlier redirects named, for services with one leader."""

from __future__ import annotations

from collections.abc import Sequence

from rpcfw._core.call import Call
from rpcfw.balancer.policy import Node


class ToLeader:
    """Sends the calls of a service to the node that the last `Redirect` named, until that node fails or is gone.

    Without it, a redirect only applies to its own call, and the next call may start at any node.
    """

    def __init__(self) -> None:
        self._leaders: dict[str, str] = {}  # by service

    def route(self, nodes: Sequence[Node], call: Call) -> Sequence[Node]:
        """The leader alone if it is known, otherwise all nodes."""
        service, route = call.method.service, call.route
        if route is not None:
            if route.redirects and route.pinned is not None:
                self._leaders[service] = route.pinned
                return nodes
            if self._leaders.get(service) in route.tried:
                del self._leaders[service]
        leader = self._leaders.get(service)
        return [node for node in nodes if node.endpoint.address == leader] or nodes
