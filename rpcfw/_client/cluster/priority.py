"""Priority-based failover: calls go to the reachable nodes with the lowest priority value.

Source: RFC 2782, "The format of the SRV RR".
"""

from collections.abc import Iterable

from rpcfw._client.cluster.node import Node


def active_priority(known: Iterable[Node]) -> list[Node]:
    """Group the nodes by priority, and return the first group that contains a reachable node.

    Lower priority values come first. If no node is reachable, return the group with the lowest value.
    """
    nodes = list(known)
    lowest = min((node.registration.priority for node in nodes if node.peer.up), default=None)
    if lowest is None:
        lowest = min((node.registration.priority for node in nodes), default=0)
    return [node for node in nodes if node.registration.priority == lowest]
