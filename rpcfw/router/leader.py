"""Routing for services with a single leader."""

from collections.abc import Sequence

from rpcfw._core.call import Call
from rpcfw.balancer import Node


class ToLeader:
    """A router that sends all calls to a service's leader, which is the target of the most recent `Redirect`.

    That node is used until it fails or is removed. Without this router, a redirect applies to only one call, and the
    next call may go to any node.

    Example:
        ```python
        options = rpcfw.ClusterOptions(routers=[ToLeader()])
        rpcfw.connect(registry, cluster=options)
        ```
    """

    def __init__(self) -> None:
        self._leaders: dict[str, str] = {}  # by service

    def route(self, nodes: Sequence[Node], call: Call) -> Sequence[Node]:
        """Return only the leader if it is known, otherwise all nodes."""
        service, route = call.method.service, call.route
        if route is not None:
            # This call was redirected, and `pinned` is the target. The client sends it there, so no
            # filtering is needed.
            if route.redirects and route.pinned is not None:
                self._leaders[service] = route.pinned
                return nodes
            # This call has already tried the leader, so stop preferring that node until the next redirect.
            if self._leaders.get(service) in route.tried:
                del self._leaders[service]
        leader = self._leaders.get(service)
        return [node for node in nodes if node.endpoint.address == leader] or nodes
