"""The protocols of load balancing: a policy picks one of the nodes for a call."""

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
    """One endpoint as balancers and routers see it. It is the same object for as long as the endpoint is known.

    Nodes compare by identity, and can be keys of a dict. When labels, versions or registered weights change, balancers
    get a new sequence of nodes.
    """

    @property
    def endpoint(self) -> Endpoint:
        """Where it is; `endpoint.address` identifies it."""
        ...

    @property
    def version(self) -> str:
        """The version of its service by the registry; empty if unknown."""
        ...

    @property
    def labels(self) -> Mapping[str, str]:
        """What was registered with it, such as zone and tag."""
        ...

    @property
    def weight(self) -> float:
        """Its relative share of calls: the registered weight, less while it warms up. With 0 it gets none."""
        ...

    @property
    def available(self) -> bool:
        """Whether it is connected, or not known to be unreachable."""
        ...

    @property
    def in_flight(self) -> int:
        """Calls in progress from this client."""
        ...

    @property
    def statistics(self) -> Statistics:
        """Latencies and failures of its recent calls."""
        ...

    @property
    def reported(self) -> Mapping[str, float]:
        """Figures of its last heartbeat: ``running`` handlers, ``lag_s`` of its event loop; empty before the first."""
        ...

    @property
    def handler(self) -> Handler:
        """Makes its calls."""
        ...


class Balancer(Protocol):
    """Picks a node for each call. One object serves one client, for all services that it calls."""

    def pick(self, nodes: Sequence[Node], call: Call) -> Node:
        """One of `nodes`, which is never empty.

        The sequence is the same object until something changes, so a policy may cache what it derives from it.
        """
        ...


@runtime_checkable
class ClockAware(Protocol):
    """A policy that needs the time. It gets the loop's clock, since finding the running loop costs more than a pick."""

    def use_clock(self, clock: Callable[[], float]) -> None:
        """Use this clock, which returns seconds. Called again when the client runs on another loop."""
        ...


Timed = ClockAware  # the older name


UNKNOWN_S = 1e6
"""The assumed latency of a node that has never answered: higher than any other."""


def loop_time() -> float:
    """The running loop's time: the clock of policies that were given none."""
    return asyncio.get_running_loop().time()


def pick_weighted(nodes: Sequence[Node], random: Callable[[], float]) -> Node:
    """A random node, in proportion to the weights; all are equal when all weights are 0."""
    bounds = list(accumulate([node.weight for node in nodes]))
    if bounds[-1] <= 0:
        return nodes[int(random() * len(nodes))]
    # below the total even after rounding, since random() is at most 1 - 2**-53
    return nodes[bisect_right(bounds, random() * bounds[-1])]
