"""Routing by service version. `ByVersion` selects one version, and `Canary` splits traffic between versions."""

import asyncio
import random
from collections.abc import Mapping, Sequence
from hashlib import blake2b
from itertools import accumulate

from rpcfw._core.call import Call
from rpcfw._core.call_route import CallRoute
from rpcfw._core.checks.arguments import check_function, check_mapping, check_number, check_text
from rpcfw._core.runtime.rng import new_rng
from rpcfw.balancer.derived import Derived, weighted
from rpcfw.balancer.keys import Key
from rpcfw.balancer.policy import Node

_MAX_PARTS = 4
"""Maximum number of components in a version prefix."""


class ByVersion:
    """A router that selects nodes by service version.

    Versions match by prefix. For example, "2.1" matches "2.1" and "2.1.7", but not "2.10".

    Args:
        version: The default version. An empty string matches any version.
        metadata: The name of a metadata entry that lets a call request a different version, or `None` to disable this.

    Example:
        ```python
        options = rpcfw.ClusterOptions(routers=[ByVersion("2", metadata="x-version")])
        rpcfw.connect(registry, cluster=options)
        ```
    """

    def __init__(self, version: str = "", *, metadata: str | None = None) -> None:
        check_text(version, "version", 'ByVersion("2")')
        if metadata is not None:
            check_text(metadata, "metadata", '"x-version"')
        if metadata is not None and (not metadata or metadata != metadata.lower()):
            raise ValueError(f"metadata key must be a non-empty lowercase string, got {metadata!r}")
        if not version and metadata is None:
            raise ValueError(
                'ByVersion() requires either the version or the metadata argument, for example ByVersion("2")'
            )
        self._version = version
        self._metadata = metadata
        self._by_version = Derived(_by_prefix)

    def route(self, nodes: Sequence[Node], call: Call) -> Sequence[Node]:
        """Return the nodes that match the requested version."""
        wanted = self._version
        if self._metadata is not None and call.metadata_bytes:
            asked = call.metadata.get(self._metadata, "")
            wanted = (asked if isinstance(asked, str) else asked.decode("utf-8", "replace")) or wanted
        return self._by_version.of(nodes).get(wanted, ()) if wanted else nodes

    def group_of(self, labels: Mapping[str, str], version: str) -> str:
        """Return a server's version, so that a client's subset has nodes of each version."""
        return version


class Canary:
    """A router that sends a fraction of calls to new versions of a service.

    The remaining calls go to nodes whose version is not listed. If no node has the selected version, the other nodes
    are used, so calls succeed both before and after a rollout. Nodes with a registered weight of 0 are ignored.

    Calls with the same key always get the same version, and keys stay on a new version as its fraction grows. If you
    list several versions, only increase the fraction of the last version. Changing an earlier fraction reassigns keys
    among the versions listed after it.

    Args:
        shares: Exact versions mapped to their fraction of calls. Each is from 0 to 1, and the total is at most 1.
        key: A function that returns a call's key. Calls without a key are distributed randomly.
        rng: The random number generator for calls without a key.

    Example:
        ```python
        options = rpcfw.ClusterOptions(routers=[Canary({"2.0": 0.05}, key=by_metadata("user"))])
        rpcfw.connect(registry, cluster=options)
        ```
    """

    def __init__(
        self, shares: Mapping[str, float], *, key: Key | None = None, rng: random.Random | None = None
    ) -> None:
        check_mapping(shares, "shares", 'Canary({"2.0": 0.05})')
        if key is not None:
            check_function(key, "key", "a call", 'by_metadata("user")')
        for version, share in shares.items():
            check_number(share, f"Canary: the share of {version!r}")
            if not 0 <= share <= 1:
                raise ValueError(
                    f"the traffic share of version {version!r} must be between 0 and 1, got {share!r}"
                )
        # The tolerance allows for floating-point rounding in shares that add up to 1.
        if not shares or sum(shares.values()) > 1 + 1e-9:
            raise ValueError(
                f"shares must be a non-empty mapping whose values add up to at most 1, got {dict(shares)!r}"
            )
        self._shares = dict(shares)
        self._key = key
        self._random = (rng or new_rng()).random
        self._by_version = Derived(self._group)

    def route(self, nodes: Sequence[Node], call: Call) -> Sequence[Node]:
        """Choose a version for the call and return its nodes."""
        by_version = self._by_version.of(nodes)
        key = self._key(call) if self._key is not None else None
        # The shares are consecutive ranges between 0 and 1. Pick a point, and find the range that contains it.
        rest = self._random() if key is None else _unit(key)
        for version, share in self._shares.items():
            rest -= share
            if rest < 0:
                if version in by_version:
                    return by_version[version]
                if call.route is not None:
                    _note(call.route, f"selected version {version}, but no node runs that version")
                break
        if call.route is not None and None not in by_version:
            _note(call.route, "all nodes run a canary version, so the call may go to any node")
        return by_version.get(None, nodes)

    def group_of(self, labels: Mapping[str, str], version: str) -> str | None:
        """Return a canary's version, or `None` for another server, so that a client's subset has nodes of each."""
        return version if version in self._shares else None

    def _group(self, nodes: Sequence[Node]) -> Mapping[str | None, Sequence[Node]]:
        """Group the nodes by version. Versions that are not in `shares` are grouped under `None`."""
        groups: dict[str | None, list[Node]] = {}
        for node in weighted(nodes):
            groups.setdefault(node.version if node.version in self._shares else None, []).append(node)
        return groups


def _note(route: CallRoute, what: str) -> None:
    route.note(asyncio.get_running_loop().time(), "router", f"Canary: {what}")


def _by_prefix(nodes: Sequence[Node]) -> Mapping[str, Sequence[Node]]:
    """Index the nodes by every version prefix. For example, "2.1.7" also appears under "2.1" and "2"."""
    groups: dict[str, list[Node]] = {}
    for node in nodes:
        parts = node.version.split(".", _MAX_PARTS)[:_MAX_PARTS]
        for name in {node.version, *accumulate(parts, "{}.{}".format)}:
            groups.setdefault(name, []).append(node)
    # If all nodes match, return the original list, because balancers cache their state by list identity.
    return {name: nodes if len(found) == len(nodes) else found for name, found in groups.items()}


def _unit(key: bytes) -> float:
    """Hash a routing key to a number between 0 and 1."""
    # `person` makes this hash independent of the one that consistent hashing computes from the same key.
    return int.from_bytes(blake2b(key, digest_size=8, person=b"canary").digest(), "little") / 2**64
