"""Priorities of nodes: calls go to those with the lowest number, as long as one of them can be reached.

Source: RFC 2782, "The format of the SRV RR".
"""

from __future__ import annotations

from collections.abc import Iterable

from rpcfw._client.cluster.node import Node
from rpcfw.registry import Registration
from rpcfw.router import subset


def preferred(usable: tuple[Node, ...], known: Iterable[Node], *, patient: bool) -> tuple[Node, ...]:
    """The usable nodes of the lowest priority.

    Args:
        usable: those that could take calls.
        known: all of them.
        patient: give none while a preferred node has not been tried yet, which takes one attempt to connect at most.
    """
    priorities = {node.registration.priority for node in usable}
    lowest = min(priorities, default=0)
    if patient and any(node.registration.priority < lowest and not node.peer.attempted for node in known):
        return ()
    if len(priorities) < 2:
        return usable
    return tuple(node for node in usable if node.registration.priority == lowest)


def in_charge(known: Iterable[Node]) -> list[Node]:
    """All nodes of the lowest priority that has one which is up; of the lowest where none is."""
    nodes = list(known)
    lowest = min((node.registration.priority for node in nodes if node.peer.up), default=None)
    if lowest is None:
        lowest = min((node.registration.priority for node in nodes), default=0)
    return [node for node in nodes if node.registration.priority == lowest]


def subset_of_each(wanted: dict[str, Registration], client_id: str, size: int) -> dict[str, Registration]:
    """A client's subset of each priority, so that none takes the places of another."""
    groups: dict[int, list[str]] = {}
    for address, registration in wanted.items():
        groups.setdefault(registration.priority, []).append(address)
    kept = {address for group in groups.values() for address in subset(group, client_id, size)}
    return {address: registration for address, registration in wanted.items() if address in kept}
