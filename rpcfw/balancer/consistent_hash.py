"""ConsistentHash: calls with the same key go to the same node, and few keys move when a node joins or leaves.

Rendezvous hashing (Thaler and Ravishankar, "Using Name-Based Mappings to Increase Hit Rates", 1998): each node gets a
score from its address and the key, and the highest wins. Keys move only to a new node or away from a lost one, never
between the others. Compared with a ring of virtual nodes, each node gets exactly its share of the keys, and only one
number per node is stored. Bounded loads are from Mirrokni, Thorup and Zadimoghaddam, "Consistent Hashing with Bounded
Loads", 2018.
"""

from __future__ import annotations

import math
import random
import struct
from collections.abc import Callable, Sequence
from hashlib import blake2b

from rpcfw._core.call import Call, serving
from rpcfw._core.checks.arguments import check_function, check_number, check_text
from rpcfw._core.runtime.rng import new_rng
from rpcfw.balancer.policy import Node

BOUND = 1.25
FLOOR = 8
_CALLS_PER_CLEANUP = 4096
_MAX_TABLES = 8
_MAX_SEEDS = 1024


class ConsistentHash:
    """Picks the node with the highest score for the call's key, or the next one while that node is overloaded.

    The scores depend only on addresses and registered weights: they are the same in every process, and do not change
    while nodes warm up. A node is overloaded when it has `floor` or more of this client's calls in progress, and more
    than `bound` times its fair share by present weight. A call without a key goes to the less busy of two random nodes.

    Args:
        key: the key of a call: `by_argument("user_id")`, `by_metadata("tenant")`, or a function of your own.
        bound: 1 or more. With `math.inf` a key stays with its node as long as that can be reached.
        floor: a node with fewer calls in progress is never overloaded.
        rng: source of randomness for calls without a key.
    """

    def __init__(
        self,
        key: Callable[[Call], bytes | None],
        *,
        bound: float = BOUND,
        floor: int = FLOOR,
        rng: random.Random | None = None,
    ) -> None:
        check_function(key, "key", "a call", 'by_argument("user_id")')
        check_number(bound, "bound")
        check_number(floor, "floor")
        if not bound >= 1:
            raise ValueError(f"bound={bound!r} must be 1 or more: below, no node has room for its share")
        self._key = key
        self._bound = bound
        self._floor = floor if bound != math.inf else math.inf
        self._random = (rng or new_rng()).random
        # by the id of the sequence of nodes, which its table keeps alive
        self._tables: dict[int, _Table] = {}
        # kept apart from the tables, since a router may make a new sequence for each call
        self._seeds: dict[Node, bytes] = {}
        self._until_cleanup = _CALLS_PER_CLEANUP

    def pick(self, nodes: Sequence[Node], call: Call) -> Node:
        """The node of the call's key."""
        if len(nodes) == 1:
            return nodes[0]
        key = self._key(call)
        table = self._tables.get(id(nodes)) or self._table(nodes)
        self._until_cleanup -= 1
        if self._until_cleanup <= 0:  # forget sequences that are no longer used
            self._until_cleanup = _CALLS_PER_CLEANUP
            self._tables = {id(nodes): table}
            self._seeds.clear()
        if key is None:
            return self._less_busy_of_two(table.nodes)
        scores = table.scores(int.from_bytes(blake2b(key, digest_size=8).digest(), "little"))
        node = table.nodes[scores.index(max(scores))]
        if node.in_flight < self._floor and node.weight > 0:
            return node
        return self._best_with_room(table.nodes, scores)

    def _best_with_room(self, nodes: Sequence[Node], scores: Sequence[float]) -> Node:
        """The node with the highest score among those that are not overloaded. There is one, as `bound` >= 1."""
        weights = [node.weight for node in nodes]
        in_flight = [node.in_flight for node in nodes]
        if sum(weights) <= 0:
            weights = [1.0] * len(nodes)
        total, allowed = sum(weights), self._bound * (sum(in_flight) + 1)
        for index in sorted(range(len(nodes)), key=scores.__getitem__, reverse=True):
            weight = weights[index]
            if weight > 0 and (
                in_flight[index] < self._floor or in_flight[index] < math.ceil(allowed * weight / total)
            ):
                return nodes[index]
        return nodes[scores.index(max(scores))]

    def _less_busy_of_two(self, nodes: Sequence[Node]) -> Node:
        """For a call without a key: draw two nodes, and take the one with fewer calls in progress for its weight."""
        count = len(nodes)
        one, other = nodes[int(self._random() * count)], nodes[int(self._random() * count)]
        if one.weight <= 0 and other.weight <= 0:
            weighted = [node for node in nodes if node.weight > 0]
            return weighted[int(self._random() * len(weighted))] if weighted else one
        if one.weight <= 0:
            return other
        return other if other.in_flight * one.weight < one.in_flight * other.weight else one

    def _table(self, nodes: Sequence[Node]) -> _Table:
        if len(self._tables) >= _MAX_TABLES:
            del self._tables[next(iter(self._tables))]
        if len(self._seeds) > 2 * len(nodes) + _MAX_SEEDS:
            self._seeds.clear()
        table = self._tables[id(nodes)] = _Table(nodes, self._seeds)
        return table


class IpHash:
    """Consistent hashing by the caller's address, so that all calls made for one caller go to one node.

    The caller is the first of these that is known: the first address in the metadata ``x-forwarded-for``, of the call
    or of the call being served; the peer of the call being served, without its port; this client, as `own`. A peer can
    forward any address: if you do not trust your peers, use ``forwarded=None`` or a `bound`.

    Args:
        own: this client's address or name, for calls that are made while none is being served; random by default.
        forwarded: the name of the metadata, or None to ignore them.
        bound: see `ConsistentHash`; no bound by default.
        rng: source of randomness.
    """

    def __init__(
        self,
        *,
        own: str | None = None,
        forwarded: str | None = "x-forwarded-for",
        bound: float = math.inf,
        rng: random.Random | None = None,
    ) -> None:
        if own is not None:
            check_text(own, "own", '"10.0.0.7"')
        if forwarded is not None:
            check_text(forwarded, "forwarded", '"x-forwarded-for", or None')
        rng = rng or new_rng()
        self._own = own if own is not None else f"client {rng.getrandbits(64):016x}"
        self._forwarded = forwarded
        self._hash = ConsistentHash(self._caller, bound=bound, rng=rng)

    def pick(self, nodes: Sequence[Node], call: Call) -> Node:
        """The node of the caller."""
        return self._hash.pick(nodes, call)

    def _caller(self, call: Call) -> bytes:
        served = serving()
        if self._forwarded is not None:
            for one in (call, served):
                if one is not None and one.metadata_bytes:
                    value = one.metadata.get(self._forwarded, "")
                    text = value if isinstance(value, str) else value.decode("utf-8", "replace")
                    address = text.partition(",")[0].strip()
                    if address:
                        return address.encode()
        if served is not None and served.peer:
            return _host(served.peer).encode()
        return self._own.encode()


class _Table:
    """What `ConsistentHash` computes once for a sequence of nodes: a seed, the hash of the address, for each node.

    Nodes with a registered weight of 0 are left out, unless all have 0. The seeds stand side by side in one long
    integer, each in the lower half of a lane of 128 bits. So a few operations mix the key into all of them: each
    product fits into its lane, and the upper half is masked off. A loop over a hundred nodes would take ten times as
    long.
    """

    __slots__ = ("_inverse", "_mask", "_ones", "_seeds", "_unpack", "nodes", "source")

    def __init__(self, nodes: Sequence[Node], seeds: dict[Node, bytes]) -> None:
        self.source = nodes  # so that no other sequence gets its id
        self.nodes = tuple(node for node in nodes if node.endpoint.weight > 0) or tuple(nodes)
        count = len(self.nodes)
        lanes = b"".join([seeds.get(node) or _seed(node, seeds) for node in self.nodes])
        self._seeds = int.from_bytes(lanes, "little")
        self._ones = int.from_bytes((1).to_bytes(16, "little") * count, "little")
        self._mask = (2**64 - 1) * self._ones
        self._unpack = struct.Struct("<" + "Q8x" * count).unpack
        weights = [node.endpoint.weight for node in self.nodes]
        # with equal weights the mixed seeds already have the right order, without a logarithm
        self._inverse = [1.0 / weight for weight in weights] if min(weights) != max(weights) else None

    def scores(self, key: int) -> Sequence[float]:
        """A score for each node; the highest owns the key. It is ln(u) / weight, with u uniform, or u for equal
        weights.

        The mixing function is that of SplitMix64 (Steele, Lea and Flood, "Fast Splittable Pseudorandom Number
        Generators").
        """
        mask = self._mask
        mixed = self._seeds ^ (key * self._ones)
        mixed = ((mixed ^ ((mixed >> 30) & mask)) * 0xBF58476D1CE4E5B9) & mask
        mixed = ((mixed ^ ((mixed >> 27) & mask)) * 0x94D049BB133111EB) & mask
        mixed ^= (mixed >> 31) & mask
        lanes = self._unpack(mixed.to_bytes(16 * len(self.nodes), "little"))
        inverse = self._inverse
        if inverse is None:
            return lanes
        log = math.log
        return [log((lane + 0.5) / 2**64) * share for lane, share in zip(lanes, inverse, strict=True)]


def _seed(node: Node, seeds: dict[Node, bytes]) -> bytes:
    """The seed of a node, as the bytes of its lane. Adds it to `seeds`."""
    hashed = blake2b(node.endpoint.address.encode(), digest_size=8).digest()
    lane = seeds[node] = hashed + bytes(8)
    return lane


def _host(peer: str) -> str:
    """The peer's address without its port, and without the subject of its certificate."""
    address = peer.partition(" (")[0]
    host, colon, port = address.rpartition(":")
    return host if colon and port.isdigit() else address
