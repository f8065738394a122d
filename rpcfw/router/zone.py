"""`PreferZone` keeps calls in the client's zone while it has enough nodes."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence

from rpcfw._core.call import Call
from rpcfw._core.checks.arguments import check_number, check_text
from rpcfw.balancer.policy import Node
from rpcfw.router.derived import Derived, weighted


class PreferZone:
    """Uses the nodes of one zone as long as they suffice for the zone's own calls, and all nodes otherwise.

    A router only sees available nodes, so it compares the zones with each other. The nodes suffice if the zone has at
    least `min_share` of what it would have if all available nodes were spread evenly over the zones. With three zones
    of ten nodes and 0.5, calls leave the zone when fewer than half of its nodes are available. Only nodes with a
    registered weight above 0 count.

    Args:
        zone: the zone of this client.
        label: the name of the label that contains a node's zone.
        min_nodes: the smallest number of nodes that suffice, 1 or more.
        min_share: see above, from 0 to 1; 0 if the zones differ in size on purpose.
    """

    def __init__(self, zone: str, *, label: str = "zone", min_nodes: int = 1, min_share: float = 0.5) -> None:
        check_text(zone, "zone", 'PreferZone("eu")')
        check_text(label, "label", '"zone"')
        check_number(min_nodes, "min_nodes")
        check_number(min_share, "min_share")
        if not zone:
            raise ValueError("PreferZone needs the name of the zone that this client is in")
        if min_nodes < 1:
            raise ValueError(f"min_nodes={min_nodes!r} must be at least 1")
        if not 0 <= min_share <= 1:
            raise ValueError(f"min_share={min_share!r} must be from 0 to 1")
        self._zone = zone
        self._label = label
        self._min_nodes = min_nodes
        self._min_share = min_share
        self._near = Derived(self._choose)

    def route(self, nodes: Sequence[Node], call: Call) -> Sequence[Node]:
        """The nodes of the zone if they suffice, otherwise all."""
        near, why_not = self._near.of(nodes)
        if why_not and call.route is not None:
            call.route.note(asyncio.get_running_loop().time(), "router", why_not)
        return near

    def _choose(self, nodes: Sequence[Node]) -> tuple[Sequence[Node], str]:
        """The nodes to use, and if these are not the zone's, the reason."""
        serving = weighted(nodes)
        zones = {zone for node in serving if (zone := node.labels.get(self._label))}
        near = [node for node in serving if node.labels.get(self._label) == self._zone]
        even = len(serving) / max(1, len(zones))
        enough = len(near) >= self._min_nodes and len(near) >= self._min_share * even
        if not enough:
            few = f"{len(near)} of {len(serving)} nodes are in {self._zone!r}"
            return nodes, f"PreferZone: {few}, too few for its calls, so any node may take it"
        return (near if len(near) < len(nodes) else nodes), ""
