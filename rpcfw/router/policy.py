"""The router protocol. Routers filter the nodes for a call, and then the balancer picks one."""

from collections.abc import Hashable, Mapping, Sequence
from typing import Protocol, runtime_checkable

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


@runtime_checkable
class GroupingRouter(Protocol):
    """The optional method of a router that selects by label or version. A client's subset has nodes of each group."""

    def group_of(self, labels: Mapping[str, str], version: str) -> Hashable:
        """Return a value that is equal for the servers that this router treats alike."""
        ...
