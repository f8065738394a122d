"""`Subset` lets each client use a few nodes of a large cluster, always the same ones, with an even load on all nodes.

It uses rendezvous hashing of client and address. A new node enters a client's subset with probability size/N and
replaces one node; a removed node is replaced by one other. Google's deterministic subsetting (Site Reliability
Engineering, chapter 20) is more even, but changes all subsets when nodes change.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from hashlib import blake2b
from heapq import nsmallest

from rpcfw._core.call import Call
from rpcfw._core.checks.arguments import check_number, check_text
from rpcfw.balancer.policy import Node
from rpcfw.router.derived import Derived, weighted


def subset(addresses: Iterable[str], client_id: str, size: int) -> list[str]:
    """Choose `size` addresses for a client, in their given order; all of them when there are not more.

    The result only depends on the set of addresses and the client's ID, so it is the same in every process. The number
    of clients per node varies randomly: with a hundred clients per node, by about a tenth. Takes about a microsecond
    per address. Raises ValueError for a size under 1.
    """
    if size < 1:
        raise ValueError(f"size={size!r} must be at least 1")
    unique = list(dict.fromkeys(addresses))
    if len(unique) <= size:
        return unique
    client = blake2b(client_id.encode(), digest_size=32).digest()

    def rank(address: str) -> bytes:
        return blake2b(address.encode(), digest_size=16, key=client).digest()

    chosen = set(nsmallest(size, unique, key=rank))
    return [address for address in unique if address in chosen]


class Subset:
    """Only uses the nodes of this client's subset. An unavailable node is replaced until it is back.

    Nodes with a registered weight of 0 are left out, unless all have it.

    Args:
        client_id: a unique ID of this client, which should stay the same after a restart.
        size: the number of nodes, 1 or more. Choose enough to lose a few without harm; 20 is usual.
    """

    def __init__(self, client_id: str, size: int = 20) -> None:
        check_text(client_id, "client_id", 'Subset("client-7")')
        check_number(size, "size")
        if not client_id:
            raise ValueError(
                "Subset needs a client_id: with the same one, all clients would use the same nodes"
            )
        if size < 1:
            raise ValueError(f"size={size!r} must be at least 1")
        self._client_id = client_id
        self._size = size
        self._chosen = Derived(self._choose)

    def route(self, nodes: Sequence[Node], call: Call) -> Sequence[Node]:
        """The nodes of the client's subset."""
        return self._chosen.of(nodes)

    def _choose(self, nodes: Sequence[Node]) -> Sequence[Node]:
        if len(nodes) <= self._size:
            return nodes
        serving = weighted(nodes)
        chosen = frozenset(subset([node.endpoint.address for node in serving], self._client_id, self._size))
        return [node for node in serving if node.endpoint.address in chosen]
