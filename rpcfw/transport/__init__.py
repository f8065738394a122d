"""Byte stream transports (TCP, TLS, Unix sockets, in-memory) and a UDP datagram transport.

Transports only move bytes. Framing is the job of the protocol layer.
"""

from rpcfw._imports import _keeper
from rpcfw.transport.certificates import TLS_LABELS, TlsConfig, peer_subject
from rpcfw.transport.certificates import peer_name as peer_name
from rpcfw.transport.datagram import (
    MAX_DATAGRAM_BYTES,
    DatagramLink,
    DatagramListener,
    DatagramReceiverFactory,
    DatagramTransport,
)
from rpcfw.transport.descriptors import descriptor_limit as descriptor_limit
from rpcfw.transport.descriptors import is_among_last as is_among_last
from rpcfw.transport.descriptors import is_hung_up as is_hung_up
from rpcfw.transport.failure import broken as broken
from rpcfw.transport.failure import unlistenable, unreachable
from rpcfw.transport.link import Link, Listener, Receiver, ReceiverFactory, Transport
from rpcfw.transport.memory import MemoryTransport
from rpcfw.transport.tcp import TcpTransport
from rpcfw.transport.tcp import without_overlap as without_overlap
from rpcfw.transport.tls import TlsTransport
from rpcfw.transport.unix import UnixTransport
from rpcfw.transport.vectored import VectoredWrite, vectored_write

__all__ = [
    "MAX_DATAGRAM_BYTES",
    "TLS_LABELS",
    "DatagramLink",
    "DatagramListener",
    "DatagramReceiverFactory",
    "DatagramTransport",
    "Link",
    "Listener",
    "MemoryTransport",
    "Receiver",
    "ReceiverFactory",
    "TcpTransport",
    "TlsConfig",
    "TlsTransport",
    "Transport",
    "UnixTransport",
    "VectoredWrite",
    "default_transports",
    "peer_subject",
    "unlistenable",
    "unreachable",
    "vectored_write",
]


def default_transports() -> dict[str, Transport]:
    """Return a dict with a new transport for each of the schemes ``tcp``, ``tls``, ``unix`` and ``mem``.

    To use ``mem://`` endpoints, pass the same dict to the client and the server.
    """
    return {"tcp": TcpTransport(), "tls": TlsTransport(), "unix": UnixTransport(), "mem": MemoryTransport()}


# Keep these modules loaded even if a test restores an earlier `sys.modules`.
_keeper.keep(__name__)
