"""A client for all servers, which finds the master and follows when that changes."""

from __future__ import annotations

import math
from collections.abc import Collection

import rpcfw
from examples.replication.peers import OPTIONS
from rpcfw.limiter import RetryBudget
from rpcfw.middleware import Retry
from rpcfw.router import ToLeader

_CLUSTER = rpcfw.ClusterOptions(
    routers=[ToLeader()],  # the next call begins where the last one ended
    heartbeat_s=0.5,
    max_missed_heartbeats=2,  # a master without power is given up after a second
    outlier=None,  # redirects to the master are not failures
)


def connect(servers: Collection[str]) -> rpcfw.Client:
    """A call waits through a failover, as long as its deadline allows. One that may have run is not repeated."""
    budget = RetryBudget(
        reserve=math.inf
    )  # after a failover all calls are repeated, which the new master can take
    retry = Retry(attempts=100, max_wait_s=0.3, budget=budget)
    return rpcfw.connect(*servers, cluster=_CLUSTER, options=OPTIONS, retry=retry)
