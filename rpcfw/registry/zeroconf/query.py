"""One-shot multicast DNS queries, which responders answer immediately by unicast.

A responder multicasts its records at most once per second, which would delay a client that starts just after another
client. A query from a port other than 5353 gets an immediate response to that port. Responses are decoded in `network`.

A query that refreshes a registration also goes to the server by unicast, so that it works while multicast is lost. All
processes of a host share port 5353, and only one of them receives a unicast packet. A server therefore also accepts
queries on the source port of its own queries, which it announces. A firewall may only allow 5353, so both are tried.

See RFC 6762, sections 5.1 (one-shot queries), 5.5 (direct unicast queries), 6 (multicast rate limit), 6.7 (legacy
unicast responses) and 7.1 (known answers).
"""

# zeroconf exports its DNS classes at the top level but omits them from __all__, so type checkers report them.
# pyright: reportPrivateImportUsage=false

import asyncio
import collections
import contextlib
import functools
import ipaddress
import itertools
import random
import socket
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any

from zeroconf import (  # type: ignore[attr-defined]  # as above
    DNSOutgoing,
    DNSPointer,
    DNSQuestion,
)

from rpcfw.registry.zeroconf.addresses import IpNetwork, LocalAddress
from rpcfw.registry.zeroconf.records import PORT, RESPONSE_FLAG, TYPE, Destination

_GROUPS = {socket.AF_INET: "224.0.0.251", socket.AF_INET6: "ff02::fb"}
_MULTICAST_OPTIONS = {
    socket.AF_INET: (
        socket.IPPROTO_IP,
        (socket.IP_MULTICAST_IF, socket.IP_MULTICAST_TTL, socket.IP_MULTICAST_LOOP),
    ),
    socket.AF_INET6: (
        socket.IPPROTO_IPV6,
        (socket.IPV6_MULTICAST_IF, socket.IPV6_MULTICAST_HOPS, socket.IPV6_MULTICAST_LOOP),
    ),
}
_TYPE_PTR, _TYPE_ANY, _CLASS_IN = 12, 255, 1
_QUERY_IDS = 1 << 16
_REMEMBERED = 50
"""The number of recent queries whose answers are accepted."""
_MAX_NAMES = 40
"""Maximum questions or known answers that fit in one packet. Responders delay their answer to a multi-packet query."""
_RECEIVE_BUFFER_BYTES = 1 << 20
"""The buffer is large because all servers respond at once."""

Answered = Callable[[bytes, str], None]


class OneShotQuerier:
    """Sends multicast DNS queries that servers answer immediately by unicast, using one socket per interface.

    Args:
        answered: Called with each raw response and the sender's address.
        rng: The random number generator for query IDs.

    Attributes:
        port: The port of the sockets, or 0 before they are first opened. It stays the same when they are reopened.
    """

    def __init__(self, answered: Answered, rng: random.Random) -> None:
        self._answered = answered
        self._rng = rng
        self.port = 0
        self._transports: list[tuple[asyncio.DatagramTransport, IpNetwork]] = []
        self._recent: collections.deque[bytes] = collections.deque(maxlen=_REMEMBERED)

    async def open(self, senders: Iterable[asyncio.BaseTransport], addresses: Iterable[LocalAddress]) -> None:
        """Open a query socket beside each of python-zeroconf's sending sockets. May raise `OSError`."""
        loop = asyncio.get_running_loop()
        networks = {address.ip: address.network for address in addresses}
        try:
            for sender in senders:
                receiver = functools.partial(_Receiver, self, sender.get_protocol())
                sibling = _sibling_socket(sender.get_extra_info("socket"), self.port)
                try:
                    transport, _ = await loop.create_datagram_endpoint(receiver, sock=sibling)
                except BaseException:
                    sibling.close()
                    raise
                host, port, *_ = sibling.getsockname()
                self._transports.append((transport, networks[ipaddress.ip_address(host.partition("%")[0])]))
                self.port = self.port or port
        except BaseException:
            self.close()
            raise

    def close(self) -> None:
        """Close the sockets. Safe to call more than once."""
        while self._transports:
            transport, _ = self._transports.pop()
            transport.close()

    def query(self, known: Mapping[str, float]) -> None:
        """Send a multicast DNS query to discover new servers.

        `known` maps the DNS label of each cached server to its remaining TTL in seconds.
        """
        for query_id, transport, _ in self._new_query():
            _send(transport, _question(query_id, known), None)

    def refresh(self, queries: Mapping[Destination, Sequence[str]]) -> None:
        """Ask each destination for the records of the registrations with the given DNS labels."""
        for query_id, transport, network in self._new_query():
            for destination, labels in queries.items():
                if destination is None or destination[0] in network:
                    for start in range(0, len(labels), _MAX_NAMES):
                        questions = _questions_for(query_id, labels[start : start + _MAX_NAMES])
                        _send(transport, questions, destination)

    def _new_query(self) -> Iterator[tuple[int, asyncio.DatagramTransport, IpNetwork]]:
        """Yield a new query ID for each socket, with the socket and its network."""
        number = self._rng.getrandbits(16)
        self._recent.append(number.to_bytes(2))
        for offset, (transport, network) in enumerate(self._transports):
            # Each interface gets its own ID, because a responder on several of them ignores identical packets.
            yield (number + offset) % _QUERY_IDS, transport, network

    def receive(self, data: bytes, source: tuple[Any, ...]) -> None:
        """Pass a UDP packet to the `answered` callback if it is a response to a recent DNS query."""
        # Responders send from port 5353, and repeat the query ID in the first two bytes.
        if source[1] == PORT and len(data) > 2 and data[2] & RESPONSE_FLAG and self._is_recent(data[:2]):
            self._answered(data, str(source[0]))

    def _is_recent(self, query_id: bytes) -> bool:
        offsets = ((int.from_bytes(query_id) - int.from_bytes(first)) % _QUERY_IDS for first in self._recent)
        return any(offset < max(1, len(self._transports)) for offset in offsets)


def _question(query_id: int, known: Mapping[str, float]) -> DNSOutgoing:
    # 0 means no header flags. With `multicast=True`, the library would send 0 instead of the query ID.
    question = DNSOutgoing(0, multicast=False, id_=query_id)
    question.add_question(DNSQuestion(TYPE, _TYPE_PTR, _CLASS_IN))
    for label, left_s in itertools.islice(known.items(), _MAX_NAMES):
        pointer = DNSPointer(TYPE, _TYPE_PTR, _CLASS_IN, max(0, round(left_s)), f"{label}.{TYPE}")
        # A time of 0 makes the library send the TTL as it is, without checking for expiry.
        question.add_answer_at_time(pointer, 0)
    return question


def _questions_for(query_id: int, labels: Iterable[str]) -> DNSOutgoing:
    questions = DNSOutgoing(0, multicast=False, id_=query_id)
    for label in labels:
        questions.add_question(DNSQuestion(f"{label}.{TYPE}", _TYPE_ANY, _CLASS_IN))
    return questions


def _send(transport: asyncio.DatagramTransport, query: DNSOutgoing, destination: Destination) -> None:
    host, port = destination or (_GROUPS[transport.get_extra_info("socket").family], PORT)
    # An IPv6 socket address also has a flow info and a scope ID.
    scope = transport.get_extra_info("sockname")[2:]
    for packet in query.packets():
        with contextlib.suppress(OSError):  # treat as packet loss
            transport.sendto(packet, (str(host), port, *scope))


class _Receiver(asyncio.DatagramProtocol):
    """Receives responses and unicast queries. Socket errors are ignored, and so treated as packet loss."""

    def __init__(self, querier: OneShotQuerier, responder: Any) -> None:
        self._querier = querier
        self._responder = responder

    def datagram_received(self, data: bytes, addr: tuple[Any, ...]) -> None:
        """Forward a query to the protocol of port 5353 on this interface, and any other packet to the querier."""
        if len(data) > 2 and not data[2] & RESPONSE_FLAG:
            self._responder.datagram_received(data, addr)
        else:
            self._querier.receive(data, addr)


def _sibling_socket(sender: socket.socket, port: int) -> socket.socket:
    """Create a socket with the same address and interface as `sender`, on `port` if it is free."""
    address = sender.getsockname()
    level, options = _MULTICAST_OPTIONS[socket.AddressFamily(sender.family)]
    made = socket.socket(sender.family, socket.SOCK_DGRAM)
    try:
        made.setblocking(False)
        made.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, _RECEIVE_BUFFER_BYTES)
        for option in options:
            # Copy the option as raw bytes. Each is an integer or an IPv4 address, so four are enough.
            made.setsockopt(level, option, sender.getsockopt(level, option, 4))
        try:
            made.bind((address[0], port, *address[2:]))
        except OSError:
            made.bind((address[0], 0, *address[2:]))
    except BaseException:
        made.close()
        raise
    return made
