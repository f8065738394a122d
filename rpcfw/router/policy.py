"""The interface of routers. A router narrows the nodes for a call; then a balancer picks one of them."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Protocol

from rpcfw._core.call import Call
from rpcfw.balancer.policy import Node


class Router(Protocol):
    """Narrows the nodes for a call. One object serves one client, with all services that it calls."""

    def route(self, nodes: Sequence[Node], call: Call) -> Sequence[Node]:
        """The nodes that may take the call; an empty sequence means that none may. Must not modify `nodes`."""
        ...
