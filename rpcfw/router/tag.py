"""Tag-based routing, modelled on Dubbo's tag router."""

from collections.abc import Mapping, Sequence

from rpcfw._core.call import Call
from rpcfw._core.checks.arguments import check_text
from rpcfw.balancer.derived import Derived, weighted
from rpcfw.balancer.policy import Node


class ByTag:
    """A router that sends tagged calls to nodes with the same tag, and untagged calls to untagged nodes.

    A tagged node only receives calls with its tag. Nodes with a registered weight of 0 are ignored.

    Args:
        metadata: The name of the metadata entry that holds a call's tag.
        label: The name of the label that holds a node's tag.
        fallback: Whether to use the untagged nodes if no node has the call's tag. If false, the call fails.

    Example:
        ```python
        options = rpcfw.ClusterOptions(routers=[ByTag(fallback=False)])
        rpcfw.connect(registry, cluster=options)
        ```
    """

    def __init__(self, metadata: str = "tag", *, label: str = "tag", fallback: bool = True) -> None:
        check_text(metadata, "metadata", 'ByTag("tag")')
        check_text(label, "label", '"tag"')
        if not metadata or metadata != metadata.lower():
            raise ValueError(f"metadata key must be a non-empty lowercase string, got {metadata!r}")
        self._metadata = metadata
        self._label = label
        self._fallback = fallback
        self._by_tag = Derived(self._group)

    def route(self, nodes: Sequence[Node], call: Call) -> Sequence[Node]:
        """Return the nodes that match the call's tag."""
        by_tag = self._by_tag.of(nodes)
        # Testing the bytes first avoids creating a dict for a call without metadata.
        tag = call.metadata.get(self._metadata, "") if call.metadata_bytes else ""
        if isinstance(tag, bytes):
            tag = tag.decode("utf-8", "replace")
        tagged = by_tag.get(tag, ())
        return tagged if tagged or not self._fallback else by_tag.get("", ())

    def group_of(self, labels: Mapping[str, str], version: str) -> str:
        """Return a server's tag, so that a client's subset has nodes with each tag."""
        return labels.get(self._label, "")

    def _group(self, nodes: Sequence[Node]) -> Mapping[str, Sequence[Node]]:
        groups: dict[str, list[Node]] = {}
        for node in weighted(nodes):
            groups.setdefault(node.labels.get(self._label, ""), []).append(node)
        # If all nodes are untagged, return the original list, because balancers cache their state by list identity.
        return {"": nodes} if len(groups.get("", ())) == len(nodes) else groups
