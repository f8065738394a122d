"""Tracks which nodes lack a method, so that its calls go to other nodes during a rolling upgrade.

A native connection rejects such a call before sending it, based on the handshake. A gRPC server sends an error.
"""

from __future__ import annotations

from rpcfw._client.cluster.node import Node
from rpcfw._core.call import Call
from rpcfw.errors import Origin, RpcError
from rpcfw.middleware.repeated_streams import RepeatableSource


class MissingMethods(dict[str, set[str]]):
    """The addresses of the nodes that have rejected each method, by method path."""

    def add(self, path: str, address: str) -> None:
        """Record that a node has rejected a method."""
        self.setdefault(path, set()).add(address)

    def forget(self, address: str) -> None:
        """Discard a node's entries after its connection has ended, because the next server may have other methods."""
        for path, addresses in list(self.items()):
            addresses.discard(address)
            if not addresses:
                del self[path]


class Reroute:
    """Decides whether a failed attempt is resent because its node lacks the method. Implements `MoreAttempts`."""

    __slots__ = ("_call", "_may_resend", "_missing", "_node", "_source")

    def __init__(
        self, missing: MissingMethods, node: Node, call: Call, source: RepeatableSource | None
    ) -> None:
        self._missing = missing
        self._node = node
        self._call = call
        self._source = source
        # A node that is known to lack the method is only selected if there is no other, so resending would not help.
        self._may_resend = node.address not in missing.get(call.method.path, ())

    def wait_s(self, error: RpcError) -> float | None:
        """Record a missing method. Return 0 if the call should be resent, and None otherwise."""
        call, was_stream_read = self._call, self._source is not None and self._source.begun
        if not self._may_resend or not self._node.lacks_method(error):
            return None
        # Resend at most once. `RepeatedReply` also passes the errors of the resent call to this object, but that call
        # has its own `Reroute`.
        self._may_resend = False
        # The request stream may make calls of its own, and one of them may fail because another method is missing. This
        # call's local check runs before the stream is read, so a later local error says nothing about this node.
        if was_stream_read and error.origin is not Origin.REMOTE:
            return None
        self._missing.add(call.method.path, self._node.address)
        if was_stream_read or (call.route is not None and call.route.pinned is not None):
            return None
        if call.route is not None:
            call.route.note(self._node.now(), "cluster", f"{self._node.address} lacks {call.method.path}")
        return 0.0

    def next_call(self) -> Call:
        """Return the call to resend."""
        return self._call
