"""The protocols that load balancers implement and use."""

from __future__ import annotations

import asyncio
from bisect import bisect_right
from collections.abc import Callable, Mapping, Sequence
from itertools import accumulate
from typing import Protocol, runtime_checkable

from rpcfw._core.call import Call, Handler
from rpcfw._core.endpoint import Endpoint
from rpcfw.balancer.statistics import Statistics


class Node(Protocol):
    """An endpoint and its current state, as seen by balancers and routers.

    The same object represents an endpoint for as long as the client knows it. Nodes compare by identity and are
    hashable. When labels, versions or registered weights change, balancers receive a new sequence of nodes.
    """

    @property
    def endpoint(self) -> Endpoint:
        """The node's endpoint. `endpoint.address` identifies the node."""
        ...

    @property
    def version(self) -> str:
        """The service version from the registry, or an empty string if unknown."""
        ...

    @property
    def labels(self) -> Mapping[str, str]:
        """The labels that the node was registered with, such as its zone and tag."""
        ...

    @property
    def weight(self) -> float:
        """The registered weight, reduced during warm-up. A node with weight 0 receives no calls."""
        ...

    @property
    def available(self) -> bool:
        """Whether the node is connected, or at least not known to be unreachable."""
        ...

    @property
    def in_flight(self) -> int:
        """The number of calls in progress from this client."""
        ...

    @property
    def statistics(self) -> Statistics:
        """Latency and failure statistics for the node's recent calls."""
        ...

    @property
    def reported(self) -> Mapping[str, float]:
        """The load metrics from the node's most recent heartbeat, or an empty mapping before the first heartbeat.

        `running` is the number of running handlers, and `lag_s` is the event loop lag in seconds.
        """
        ...

    @property
    def handler(self) -> Handler:
        """The async callable that sends a call to this node."""
        ...


class Balancer(Protocol):
    """The protocol for load balancers. A client uses one balancer instance for all of its services.

    Example:
        ```python
        class First:
            def pick(self, nodes, call):
                return nodes[0]
        ```
    """

    def pick(self, nodes: Sequence[Node], call: Call) -> Node:
        """Return the node that should receive the call.

        `nodes` is never empty. The same sequence object is passed until the nodes change, so you can cache values
        derived from it.
        """
        ...


@runtime_checkable
class ClockAware(Protocol):
    """The protocol for load balancers and other policies that get the current time from the client.

    The client passes in the event loop's clock, which avoids the cost of looking up the running loop on every call.
    """

    def use_clock(self, clock: Callable[[], float]) -> None:
        """Set the function that returns the current time in seconds.

        This method is called again if the client moves to another event loop.
        """
        ...


Timed = ClockAware  # alias for backwards compatibility


UNKNOWN_S = 1e6
"""Placeholder latency in seconds for a node that has never replied, chosen to exceed any real latency."""


def loop_time() -> float:
    """Return the running event loop's time. This is the default clock for policies."""
    return asyncio.get_running_loop().time()


def pick_weighted(nodes: Sequence[Node], random: Callable[[], float]) -> Node:
    """Pick a random node with a probability proportional to its weight, or uniformly if all weights are 0."""
    bounds = list(accumulate([node.weight for node in nodes]))
    if bounds[-1] <= 0:
        return nodes[int(random() * len(nodes))]
    # The index is valid: `random()` is at most 1 - 2**-53, so the product stays below the total even after rounding.
    return nodes[bisect_right(bounds, random() * bounds[-1])]
