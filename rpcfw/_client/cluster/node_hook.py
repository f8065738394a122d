"""Passes each attempt of a call to a function after its node has been selected."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from msgspec.structs import replace

from rpcfw._client.cluster.cluster import Cluster
from rpcfw._client.cluster.node import Node
from rpcfw._core.call import Call, Handler, Recover, RetryableHandler
from rpcfw._core.call_route import CallRoute


class NodeHook(RetryableHandler):
    """The handler of a cluster. `hook` receives the node's handler, its address and the call."""

    def __init__(self, cluster: Cluster, hook: Callable[[Handler, str, Call], Any]) -> None:
        self._cluster, self._hook, cluster.send_to_node = cluster, hook, self._send

    def attempt(self, call: Call, recover: Recover | None = None) -> Any:
        """Make a call without the fast path, which would skip the hook."""
        routed = call if call.route is not None else replace(call, route=CallRoute())
        return self._cluster.call_with_routing(routed, recover)

    async def _send(self, node: Node, call: Call) -> Any:
        statistics, waiting = node.statistics, 1

        def send(call: Call) -> Any:
            nonlocal waiting
            statistics.in_flight -= waiting
            waiting = 0
            return node.handler(call)

        statistics.in_flight += 1  # the balancer must see a call that waits in the hook
        try:
            return await self._hook(send, node.address, call)
        finally:
            statistics.in_flight -= waiting
            waiting = 0
