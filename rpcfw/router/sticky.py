"""Sticky sessions, for servers that keep state in memory.

Unlike with consistent hashing, a key moves only when its node is removed, never when a node joins. Each client assigns
keys independently, so two clients may use different nodes for the same key.
"""

import random
from collections.abc import Mapping, Sequence
from hashlib import blake2b

from rpcfw._core.call import Call
from rpcfw._core.checks.arguments import check_function, check_number
from rpcfw._core.runtime.rng import new_rng
from rpcfw.balancer.derived import Derived
from rpcfw.balancer.keys import Key
from rpcfw.balancer.policy import Node

MAX_KEYS = 10_000


class Sticky:
    """A router that sends all calls with the same key to the same node.

    A new key, or a key whose node is gone, is assigned to the less busy of two random nodes. Calls without a key can go
    to any node. A retry after a failure can also go to any node, without changing the key's assignment.

    Args:
        key: A function that returns a call's key, such as `by_metadata("session")` or `by_argument("user_id")`.
        max_keys: The maximum number of keys to track. The least recently used key is evicted first.
        rng: The random number generator for choosing nodes.

    Example:
        ```python
        options = rpcfw.ClusterOptions(routers=[Sticky(by_metadata("session"))])
        rpcfw.connect(registry, cluster=options)
        ```
    """

    def __init__(self, key: Key, *, max_keys: int = MAX_KEYS, rng: random.Random | None = None) -> None:
        check_function(key, "key", "a call", 'by_metadata("session")')
        check_number(max_keys, "max_keys")
        if max_keys < 1:
            raise ValueError(f"max_keys must be at least 1, got {max_keys!r}")
        self._key = key
        self._max_keys = max_keys
        self._random = (rng or new_rng()).random
        # Service and key -> address, the most recently used last.
        self._places: dict[tuple[str, bytes], str] = {}
        self._by_address = Derived(_index_by_address)

    def route(self, nodes: Sequence[Node], call: Call) -> Sequence[Node]:
        """Return the node assigned to the call's key, or all nodes if the call has no key."""
        key = self._key(call)
        if key is None or not nodes:
            return nodes
        by_address = self._by_address.of(nodes)
        name = _session_name(call, key)
        address = self._places.pop(name, "")  # inserted again below, as the most recently used
        if address not in by_address:
            address = self._choose(nodes).endpoint.address
            if len(self._places) >= self._max_keys:
                del self._places[next(iter(self._places))]
        self._places[name] = address
        if call.route is not None and address in call.route.tried:
            return nodes
        return by_address[address]

    def _assigned_address(self, call: Call) -> str | None:
        """Return the address of a call's session, without assigning one."""
        key = self._key(call)
        return None if key is None else self._places.get(_session_name(call, key))

    def _choose(self, nodes: Sequence[Node]) -> Node:
        serving = [node for node in nodes if node.weight > 0] or nodes
        one, other = (serving[int(self._random() * len(serving))] for _ in range(2))
        # Compare the calls in flight per unit of weight. Cross-multiplying avoids division by a weight of 0.
        return other if other.in_flight * one.weight < one.in_flight * other.weight else one


def _session_name(call: Call, key: bytes) -> tuple[str, bytes]:
    return call.method.service, blake2b(key, digest_size=16).digest()  # keys may be long


def _index_by_address(nodes: Sequence[Node]) -> Mapping[str, Sequence[Node]]:
    """Map each address to a sequence of only its node. Balancers cache by sequence, so these are reused."""
    return {node.endpoint.address: (node,) for node in nodes}
