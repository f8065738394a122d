"""Subsetting: each client uses a small, stable subset of a large cluster, and the load stays evenly spread.

Subsets are chosen by rendezvous hashing of the client ID and the node address. A new node enters a client's subset with
probability size/N and replaces one node. A removed node is replaced by one other node. Google's deterministic
subsetting ("Site Reliability Engineering", chapter 20) is more even, but changes all subsets when nodes change.
"""

from collections.abc import Callable, Iterable, Sequence
from hashlib import blake2b
from heapq import nsmallest

from rpcfw._core.call import Call
from rpcfw._core.checks.arguments import check_number, check_text
from rpcfw.balancer.derived import Derived, weighted
from rpcfw.balancer.policy import Node


def subset(addresses: Iterable[str], client_id: str, size: int) -> list[str]:
    """Choose up to `size` addresses for a client, preserving their order.

    The choice depends only on the set of addresses and the client ID, so it is the same in every process. The number of
    clients per node varies randomly, by about 10% at 100 clients per node. This takes about one microsecond per
    address.

    Raises:
        ValueError: If `size` is less than 1.
    """
    if size < 1:
        raise ValueError(f"size must be at least 1, got {size!r}")
    unique = list(dict.fromkeys(addresses))
    if len(unique) <= size:
        return unique
    chosen = set(nsmallest(size, unique, key=ranking(client_id)))
    return [address for address in unique if address in chosen]


def ranking(client_id: str) -> Callable[[str], bytes]:
    """Return a client's sort key for addresses. Its subset consists of those that sort first."""
    client = blake2b(client_id.encode(), digest_size=32).digest()
    return lambda address: blake2b(address.encode(), digest_size=16, key=client).digest()


class Subset:
    """A router that restricts a client to a stable subset of the nodes.

    An unavailable node is replaced until it recovers. If there are more than `size` nodes, those with a registered
    weight of 0 are excluded, unless all weights are 0.

    Args:
        client_id: A unique ID for this client. It should stay the same across restarts.
        size: The number of nodes to use, at least 1. Choose enough to tolerate losing a few.

    Example:
        ```python
        options = rpcfw.ClusterOptions(routers=[Subset("client-7", size=20)])
        rpcfw.connect(registry, cluster=options)
        ```
    """

    def __init__(self, client_id: str, size: int = 20) -> None:
        check_text(client_id, "client_id", 'Subset("client-7")')
        check_number(size, "size")
        if not client_id:
            raise ValueError(
                "client_id must not be empty; pass a string that uniquely identifies this client"
            )
        if size < 1:
            raise ValueError(f"size must be at least 1, got {size!r}")
        self._client_id = client_id
        self._size = size
        self._chosen = Derived(self._choose)

    def route(self, nodes: Sequence[Node], call: Call) -> Sequence[Node]:
        """Return the nodes in this client's subset."""
        return self._chosen.of(nodes)

    def _choose(self, nodes: Sequence[Node]) -> Sequence[Node]:
        # If all nodes fit, a node with weight 0 cannot displace another. It stays in the list, and balancers skip it.
        if len(nodes) <= self._size:
            return nodes
        serving = weighted(nodes)
        chosen = frozenset(subset([node.endpoint.address for node in serving], self._client_id, self._size))
        return [node for node in serving if node.endpoint.address in chosen]
