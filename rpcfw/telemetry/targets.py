"""OpenTelemetry attributes that describe the server and the peer of a call."""

import functools
from collections.abc import Mapping

from rpcfw._client.client import Client
from rpcfw._client.cluster.node import Node

Attributes = Mapping[str, str | int]


def target_of(client: Client) -> Attributes | None:
    """Return the address attributes of the server that a client connects to.

    Returns `None` if the client uses a registry or several servers.
    """
    nodes = client.nodes
    # Only a cluster has `Node` objects, and it may have just one at the moment.
    if len(nodes) != 1 or isinstance(nodes[0], Node):
        return None
    endpoint = nodes[0].endpoint
    address = endpoint.path or endpoint.host
    return _named("server", address, endpoint.port)


def service_of(path: str) -> Attributes:
    """Return span or metric attributes that use the service name as `server.address`.

    These attributes are used for clients that connect to more than one server.
    """
    return {"server.address": path.rpartition("/")[0]}


@functools.lru_cache(maxsize=1000)
def peer_of(peer: str) -> Attributes:
    """Convert a peer address to OpenTelemetry attributes.

    The address looks like `tcp://10.0.0.1:7000` on a client and `10.0.0.1:5000` on a server.
    """
    scheme, found, rest = peer.partition("://")
    place = (rest if found else peer).partition(" ")[0]  # drop the certificate subject
    host, colon, port = place.rpartition(":")
    if scheme in ("unix", "mem") or not colon or not port.isdigit():
        return _named("network.peer", place, 0) if place else {}
    return _named("network.peer", host.strip("[]"), int(port))


def _named(what: str, address: str, port: int) -> Attributes:
    return {f"{what}.address": address, f"{what}.port": port} if port else {f"{what}.address": address}
