"""gRPC's standard health checking and server reflection services."""

from __future__ import annotations

from collections.abc import Sequence

from rpcfw._protocols.dispatcher import ServedMethod
from rpcfw._protocols.dispatcher.host import Host
from rpcfw._protocols.grpc.server.calls import GrpcCall
from rpcfw._protocols.protobuf.method import ProtoMethod

Route = tuple[ServedMethod, ProtoMethod, type[GrpcCall]]
"""The method that the dispatcher runs for a gRPC path, its codec, and the class of its calls."""


def standard_routes(host: Host, codecs: Sequence[ProtoMethod], *, reflection: bool) -> dict[str, Route]:
    """Return the routes of the standard services by gRPC path. `codecs` are those of the user's methods."""
    return {}
