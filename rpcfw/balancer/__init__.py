"""Client-side load balancing policies. Each policy chooses the node (server) that receives a call."""

import typing as _typing

from rpcfw._imports import _keeper
from rpcfw.balancer.consistent_hash import ConsistentHash, IpHash
from rpcfw.balancer.keys import Key, by_argument, by_metadata
from rpcfw.balancer.least_in_flight import LeastInFlight
from rpcfw.balancer.least_loaded import LeastLoaded
from rpcfw.balancer.policy import Balancer, ClockAware, Node, Timed
from rpcfw.balancer.power_of_two import PowerOfTwo
from rpcfw.balancer.round_robin import RoundRobin
from rpcfw.balancer.shortest_response import ShortestResponse
from rpcfw.balancer.smooth_weighted import SmoothWeighted
from rpcfw.balancer.statistics import Statistics
from rpcfw.balancer.weighted_random import WeightedRandom

__all__ = [
    "Balancer",
    "ClockAware",
    "ConsistentHash",
    "IpHash",
    "Key",
    "LeastInFlight",
    "LeastLoaded",
    "Node",
    "PowerOfTwo",
    "RoundRobin",
    "ShortestResponse",
    "SmoothWeighted",
    "Statistics",
    "Timed",
    "WeightedRandom",
    "by_argument",
    "by_metadata",
]

if not _typing.TYPE_CHECKING:  # type checkers accept any name from a module that has `__getattr__`

    def __getattr__(name: str) -> object:
        """Name the equivalent of a policy that other load balancers call differently."""
        message = f"module {__name__!r} has no attribute {name!r}"
        if name.startswith(("LeastConn", "LeastActive", "LeastRequest")):
            message += "; use LeastInFlight, which picks the node with the fewest active calls"
        raise AttributeError(message)


_keeper.keep(__name__)  # keeps these modules loaded even if `mock.patch.dict(sys.modules)` removes them
