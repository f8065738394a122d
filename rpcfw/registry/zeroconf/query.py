"""One-shot queries of multicast DNS, which are sent to all and answered at once, to the sender alone.

A responder multicasts its records at most once a second, so a client that starts right after another would wait. A
query from a port other than 5353 is answered at once, to that port. The answers are decoded in `network`.
Source: RFC 6762, sections 5.1 (one-shot queries), 6 (a second between multicasts), 6.7 (legacy unicast responses) and
7.1 (known answers).
"""

# zeroconf has its DNS classes at the top, but not in its __all__, which type checkers go by.
# pyright: reportPrivateImportUsage=false

from __future__ import annotations

import asyncio
import collections
import contextlib
import itertools
import random
import socket
from collections.abc import Callable, Iterable, Mapping
from typing import Any

from zeroconf import (  # type: ignore[attr-defined]  # as above
    DNSOutgoing,
    DNSPointer,
    DNSQuestion,
)

from rpcfw.registry.zeroconf.records import TYPE

PORT = 5353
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
_TYPE_PTR, _CLASS_IN = 12, 1
_REMEMBERED = 8
"""The number of recent queries whose answers are accepted."""
_MAX_KNOWN = 40
"""Labels that fit into one packet with the query. After a second packet, responders would wait for a third."""
_RECEIVE_BUFFER_BYTES = 1 << 20
"""Large, since all servers answer at once."""

Answered = Callable[[bytes, str], None]


class OneShotQuerier:
    """Sends one-shot queries, from one socket for each interface.

    Args:
        answered: called with each answer, undecoded, and its sender's address.
        rng: makes the IDs of queries, which their answers repeat.
    """

    def __init__(self, answered: Answered, rng: random.Random) -> None:
        self._answered = answered
        self._rng = rng
        self._transports: list[asyncio.DatagramTransport] = []
        self._recent: collections.deque[bytes] = collections.deque(maxlen=_REMEMBERED)

    async def open(self, senders: Iterable[socket.socket]) -> None:
        """Open a socket for the interface of each of the given sockets. Raises OSError."""
        loop = asyncio.get_running_loop()
        try:
            for sender in senders:
                beside = _beside(sender)
                try:
                    transport, _ = await loop.create_datagram_endpoint(
                        lambda: _AnswerReceiver(self), sock=beside
                    )
                except BaseException:
                    beside.close()
                    raise
                self._transports.append(transport)
        except BaseException:
            self.close()
            raise

    def close(self) -> None:
        """Close the sockets. May be called again."""
        while self._transports:
            self._transports.pop().close()

    def query(self, known: Mapping[str, float]) -> None:
        """Query for servers other than the known ones, given by their labels with the seconds until each expires."""
        number = self._rng.getrandbits(16)
        question = DNSOutgoing(0, multicast=False, id_=number)
        question.add_question(DNSQuestion(TYPE, _TYPE_PTR, _CLASS_IN))
        for label, left_s in itertools.islice(known.items(), _MAX_KNOWN):
            pointer = DNSPointer(TYPE, _TYPE_PTR, _CLASS_IN, max(0, round(left_s)), f"{label}.{TYPE}")
            question.add_answer_at_time(pointer, 0)
        self._recent.append(number.to_bytes(2))
        for transport in self._transports:
            group = _GROUPS[transport.get_extra_info("socket").family]
            for packet in question.packets():
                with contextlib.suppress(OSError):  # a lost packet is noticed by its missing answer
                    transport.sendto(packet, _to(group, transport.get_extra_info("sockname")))

    def receive(self, data: bytes, source: tuple[Any, ...]) -> None:
        """Pass on a packet if it is the answer to a recent query."""
        if source[1] == PORT and len(data) > 2 and data[2] & 0x80 and data[:2] in self._recent:
            self._answered(data, str(source[0]))


class _AnswerReceiver(asyncio.DatagramProtocol):
    def __init__(self, querier: OneShotQuerier) -> None:
        self._querier = querier

    def datagram_received(self, data: bytes, addr: tuple[Any, ...]) -> None:
        """One packet."""
        self._querier.receive(data, addr)

    def error_received(self, exc: Exception) -> None:
        """Ignore it: a lost packet is noticed by its missing answer."""


def _beside(sender: socket.socket) -> socket.socket:
    """A socket like another one, with the same address and interface but its own port."""
    address = sender.getsockname()
    level, options = _MULTICAST_OPTIONS[socket.AddressFamily(sender.family)]
    made = socket.socket(sender.family, socket.SOCK_DGRAM)
    try:
        made.setblocking(False)
        made.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, _RECEIVE_BUFFER_BYTES)
        for option in options:
            made.setsockopt(level, option, sender.getsockopt(level, option, 4))
        made.bind((address[0], 0, *address[2:]))
    except BaseException:
        made.close()
        raise
    return made


def _to(group: str, name: tuple[Any, ...]) -> tuple[Any, ...]:
    return (group, PORT, *name[2:])
