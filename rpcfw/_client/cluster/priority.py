"""Priority-based failover: calls go to the reachable nodes with the lowest priority value.

Source: RFC 2782, "The format of the SRV RR".
"""

from __future__ import annotations

from collections.abc import Iterable

from rpcfw._client.cluster.node import Node
from rpcfw.registry import Registration
from rpcfw.router import subset


def preferred(usable: tuple[Node, ...], known: Iterable[Node], *, patient: bool) -> tuple[Node, ...]:
    """Return the usable nodes with the lowest priority value.

    Args:
        usable: the nodes that can accept calls.
        known: all nodes.
        patient: whether to wait for preferred nodes that are still connecting for the first time. If so, the result is
            empty until they have connected or failed.
    """
    priorities = {node.registration.priority for node in usable}
    lowest = min(priorities, default=0)
    if patient and any(node.registration.priority < lowest and not node.peer.attempted for node in known):
        return ()
    if len(priorities) < 2:
        return usable
    return tuple(node for node in usable if node.registration.priority == lowest)


def active_priority(known: Iterable[Node]) -> list[Node]:
    """Group the nodes by priority, and return the first group that contains a reachable node.

    Lower priority values come first. If no node is reachable, return the group with the lowest value.
    """
    nodes = list(known)
    lowest = min((node.registration.priority for node in nodes if node.peer.up), default=None)
    if lowest is None:
        lowest = min((node.registration.priority for node in nodes), default=0)
    return [node for node in nodes if node.registration.priority == lowest]


def subset_of_each(wanted: dict[str, Registration], client_id: str, size: int) -> dict[str, Registration]:
    """Select up to `size` nodes from each priority group, so that every priority is represented in the subset."""
    groups: dict[int, list[str]] = {}
    for address, registration in wanted.items():
        groups.setdefault(registration.priority, []).append(address)
    kept = {address for group in groups.values() for address in subset(group, client_id, size)}
    return {address: registration for address, registration in wanted.items() if address in kept}
