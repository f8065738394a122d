"""`TcpStack`, which manages the connections and listeners of one simulated host."""

# It also answers segments that belong to no connection. Higher layers read and write through a `TcpSocket`.

from __future__ import annotations

import errno
from collections.abc import Callable

from rpcfw.testing._network.medium import Medium, NetHost, Parcel
from rpcfw.testing._network.ports import Ports
from rpcfw.testing._network.segment import Segment
from rpcfw.testing._network.tcp import Address, TcpSocket

Accept = Callable[[TcpSocket], None]
"""Accepts a connection that a client has opened."""
LOOPBACK_ADDRESS = "127.0.0.1"


class TcpStack:
    """The TCP stack of one host."""

    def __init__(self, medium: Medium, host: NetHost, stacks: dict[str, TcpStack]) -> None:
        """Create a stack. `stacks` maps all host names to their stacks, for delivering segments."""
        self.ports: Ports[Accept] = Ports()
        self.sockets: dict[tuple[Address, Address], TcpSocket] = {}
        self._medium = medium
        self._host = host
        self._stacks = stacks

    def dial(self, remote: Address, local_port: int = 0) -> TcpSocket:
        """Start opening a connection. Raises `OSError` if the host is down or has no free port."""
        if not self._host.alive:
            raise OSError(errno.ENETDOWN, f"the simulated host {self._host.name!r} is down")
        address = source_address(self._host, remote[0])
        port = local_port or self.ports.free_port(lambda port: ((address, port), remote) not in self.sockets)
        if ((address, port), remote) in self.sockets:
            raise OSError(
                errno.EADDRINUSE, f"port {port} already has a connection to {remote[0]}:{remote[1]}"
            )
        socket = self._make((address, port), remote, dials=True)
        socket.begin()
        return socket

    def power_off(self) -> list[object]:
        """Drop the TCP connections and listeners of a crashed host, and return the objects that owned them."""
        # The owners are not notified.
        sockets = list(self.sockets.values())
        owners: list[object] = [*(socket.changed for socket in sockets), *self.ports.clear()]
        for socket in sockets:
            socket.vanish()
        return owners

    def receive(self, segment: Segment, local: Address, remote: Address) -> None:
        """Handle a TCP segment that arrives at this host's address `local` from the address `remote`."""
        socket = self.sockets.get((local, remote))
        if socket is not None:
            socket.arrive(segment)
        elif segment.syn and not segment.ack:
            self._accept_syn(segment, local, remote)
        elif not segment.rst:
            self._refuse(segment, local, remote)

    def _accept_syn(self, segment: Segment, local: Address, remote: Address) -> None:
        listening = self.ports.find(*local)
        if not listening:
            self._refuse(segment, local, remote)
            return
        accept = listening[0] if len(listening) == 1 else self._medium.rng.choice(listening)
        socket = self._make(local, remote, dials=False)
        socket.changed = lambda: accept(socket) if socket.open and not socket.gone else None
        socket.arrive(segment)
        socket.begin()

    def _refuse(self, segment: Segment, local: Address, remote: Address) -> None:
        answer = Segment(segment.ack, segment.end, rst=True)
        _SegmentPath(self, local, remote).send(answer, "RST")

    def _make(self, local: Address, remote: Address, *, dials: bool) -> TcpSocket:
        wire = _SegmentPath(self, local, remote)
        socket = self.sockets[local, remote] = TcpSocket(wire, local, remote, dials=dials)
        return socket


class _SegmentPath:
    """Delivers the segments of a TCP connection to the peer. Segments may be lost, but are never reordered."""

    def __init__(self, stack: TcpStack, local: Address, remote: Address) -> None:
        self.medium = stack._medium
        self._stack = stack
        self._local, self._remote = local, remote
        self._target: NetHost | None = None
        self._arrives = 0.0
        self._label = f"tcp {local[1]}>{remote[1]}"

    @property
    def segment_bytes(self) -> int:
        host = self._stack._host
        target = self._target
        if target is None:
            target = self._target = self.medium.at(host, self._remote[0])
        return self.medium.way(host, target).segment_bytes

    def send(self, segment: Segment, text: str) -> float:
        label = f"{self._label} {text}" if text else ""
        not_before = self._arrives if text else 0.0
        size = len(segment.data)
        parcel = Parcel(self._stack._host, self._remote[0], label, size, not_before, False, segment.rst)
        trip = self.medium.carry(parcel, lambda host: self._deliver(host, segment))
        if trip.arrives > self._arrives:
            self._arrives = trip.arrives
        return trip.departs

    def forget(self) -> None:
        self._stack.sockets.pop((self._local, self._remote), None)

    def _deliver(self, host: NetHost, segment: Segment) -> None:
        self._stack._stacks[host.name].receive(segment, self._remote, self._local)


def source_address(host: NetHost, target: str) -> str:
    """Return the source address that a host uses to reach a target."""
    return LOOPBACK_ADDRESS if target.startswith("127.") else host.address
