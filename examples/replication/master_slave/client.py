"""A client that finds the master and follows it across failovers."""

import math
from collections.abc import Collection

import rpcfw
from examples.replication.peers import OPTIONS
from rpcfw.limiter import RetryBudget
from rpcfw.middleware import Retry
from rpcfw.router import ToLeader

_CLUSTER = rpcfw.ClusterOptions(
    routers=[ToLeader()],  # send each call to the last known master
    heartbeat_s=0.5,
    max_missed_heartbeats=2,  # an unresponsive master is marked as down after one second
    outlier=None,  # redirects to the master are not failures
)


def connect(servers: Collection[str]) -> rpcfw.Client:
    """Create a client whose calls wait through a failover until their deadline.

    Calls that may have run are not retried.
    """
    # A failover makes all calls retry, which the new master can handle.
    budget = RetryBudget(reserve=math.inf)
    retry = Retry(attempts=100, max_wait_s=0.3, budget=budget)
    return rpcfw.connect(*servers, cluster=_CLUSTER, options=OPTIONS, retry=retry)
