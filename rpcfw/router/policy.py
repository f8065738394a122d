"""The router protocol. Routers filter the nodes for a call, and then the balancer picks one."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Protocol

from rpcfw._core.call import Call
from rpcfw.balancer.policy import Node


class Router(Protocol):
    """The protocol for filtering the nodes that can receive a call. A client uses one instance for all services.

    Example:
        ```python
        class OnlyGpu:
            def route(self, nodes, call):
                return [node for node in nodes if "gpu" in node.labels]
        ```
    """

    def route(self, nodes: Sequence[Node], call: Call) -> Sequence[Node]:
        """Return the nodes that may receive the call. The result can be empty. Do not modify `nodes`."""
        ...
