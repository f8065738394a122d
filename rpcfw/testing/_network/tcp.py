"""Simulated TCP: sockets with sequence numbers, windows and retransmission, and the stack of one host.

`SimLink` reads and writes through a socket, and `Medium` may drop or delay its segments. It follows RFC 9293, with the
timer from RFC 6298 and without congestion control.
"""

import asyncio
import dataclasses
import errno
import math
import os
from collections import deque
from collections.abc import Callable

from rpcfw.testing._network.byte_queue import ByteQueue, Data
from rpcfw.testing._network.medium import Address, Medium, NetHost, Parcel
from rpcfw.testing._network.ports import Ports

Accept = Callable[["TcpSocket"], None]
"""Accepts a connection that a client has opened."""

SEND_BUFFER_BYTES = RECEIVE_BUFFER_BYTES = 262_144
PATIENCE_S = 30.0
"""The time in seconds without an acknowledgement after which a connection times out."""
# The timeout for connecting. With its default of six SYN retransmissions, Linux takes about as long.
CONNECT_PATIENCE_S = 130.0
_FIRST_RTO_S, _LEAST_RTO_S = 1.0, 0.2
_LONGEST_RTO_S, _LONGEST_CONNECT_RTO_S = 3.0, 64.0
"""The maximum retransmission timeouts for open and connecting sockets, in seconds.

Linux makes about as many retransmissions, but waits up to 120 seconds between them and 15 minutes in total.
"""
_ACK_DELAY_S, _ACK_BYTES = 0.04, 32_768
"""An acknowledgement is delayed for this long, or until this many bytes arrive (RFC 9293, 3.8.6.3)."""
_FIN_WAIT_S = 60.0
"""How long the host waits for the peer's FIN after the process has closed the socket and all data has arrived."""


@dataclasses.dataclass(slots=True)
class Segment:
    """A TCP segment.

    Attributes:
        number: the sequence number of the first byte. SYN and FIN each use one number.
        ack: the next sequence number that this segment's sender expects to receive.
        window: how many bytes this segment's sender can accept, starting at `ack`.
        probe: whether this is an empty segment that requests an acknowledgement.
    """

    number: int
    ack: int = 0
    window: int = 0
    data: Data = b""
    syn: bool = False
    fin: bool = False
    rst: bool = False
    probe: bool = False

    @property
    def end(self) -> int:
        """The sequence number that follows the segment's last byte."""
        return self.number + len(self.data) + self.syn + self.fin

    def __str__(self) -> str:
        marks = [name.upper() for name in ("syn", "fin", "rst", "probe") if getattr(self, name)]
        return " ".join([*marks, *([f"{len(self.data)} B"] if self.data else [])])


@dataclasses.dataclass(slots=True)
class _SentSegment:
    """A segment that has been sent but not yet acknowledged."""

    segment: Segment
    end: int
    departs: float
    was_retransmitted: bool = False


class RoundTrips:
    """Estimates a TCP connection's round-trip time and its variance, to compute the retransmission timeout."""

    __slots__ = ("_mean_s", "_variance_s")

    def __init__(self) -> None:
        # NaN means that there is no sample yet. The factors 2, 4 and 8 in this class are from RFC 6298, section 2.
        self._mean_s = self._variance_s = math.nan

    def add(self, round_trip_s: float) -> None:
        """Add a round-trip time sample. The sample must come from a segment that was not retransmitted."""
        if math.isnan(self._mean_s):
            self._mean_s, self._variance_s = round_trip_s, round_trip_s / 2
        else:
            self._variance_s += (abs(round_trip_s - self._mean_s) - self._variance_s) / 4
            self._mean_s += (round_trip_s - self._mean_s) / 8

    def timeout_s(self, attempts: int, longest_s: float) -> float:
        """Return the retransmission timeout, which doubles with each failed attempt up to `longest_s`."""
        if math.isnan(self._mean_s):
            first_s = _FIRST_RTO_S
        else:
            first_s = max(_LEAST_RTO_S, self._mean_s + 4 * self._variance_s)
        if not attempts:
            return first_s
        # 16 doublings exceed every `longest_s`, so that cap only prevents an overflow. The result is never below
        # `first_s`, which can exceed `longest_s` on a slow network.
        return min(first_s * 2.0 ** min(attempts, 16), max(longest_s, first_s))


class TcpSocket:
    """One end of a simulated TCP connection. `TcpStack` passes incoming segments to its `arrive` method.

    Attributes:
        local: the local address.
        remote: the remote address.
        changed: a callback that runs when the socket opens, fails or may have data to read. If `wants_room` is true, it
            also runs when the socket becomes writable.
        open: whether the handshake is complete.
        broken: the error that ended the connection, if any.
        gone: whether the connection has ended. New data is dropped, but buffered data can still be read.
    """

    # `changed` runs in the network's context.

    def __init__(self, wire: _SegmentPath, local: Address, remote: Address, *, dials: bool) -> None:
        """Create a socket. `dials` is True for the end that initiates the connection."""
        self.local, self.remote = local, remote
        self.changed: Callable[[], None] = _nothing
        self.wants_room = False
        self.open = self.gone = False
        self.broken: OSError | None = None
        self._wire = wire
        self._medium = wire.medium
        self._dials = dials
        self._closed_by_process = False
        self._unsent = ByteQueue()
        self._in_flight: deque[_SentSegment] = deque()
        self._send_next = self._send_acked = 0  # sequence numbers: SND.NXT and SND.UNA in RFC 9293
        self._peer_window_end = 1  # at first, there is only room for the SYN
        self._fin_requested = self._fin_sent = False
        self._receive_next = 0  # RCV.NXT, which is 0 until the peer's SYN arrives
        self._out_of_order: dict[int, Segment] = {}
        self._inbox = ByteQueue()
        self._advertised_window_end = 0
        self._fin_received = False
        self._bytes_to_acknowledge = 0
        self._ack_timer: asyncio.TimerHandle | None = None
        self._timer: asyncio.TimerHandle | None = None
        # `_due` is the time of the next retransmission or probe, and `_timer_at` is when `_timer` fires. If `_due`
        # moves later, the timer is left to fire early, and `_on_timeout` sets it again.
        self._due = self._timer_at = 0.0
        self._progress_at = 0.0  # the connection's timeout is measured from this time
        self._attempts = 0
        # An acknowledgement below this sequence number shows that the following segment was lost too.
        self._send_next_at_timeout = 0
        self._round_trips = RoundTrips()
        self._fin_wait_timer: asyncio.TimerHandle | None = None

    def begin(self) -> None:
        """Start the handshake by sending a SYN segment."""
        self._send_new(Segment(self._send_next, syn=True), "SYN")

    # --------------------------------------------------------------------------------------- the process

    @property
    def room(self) -> int:
        """The number of bytes that `write` can currently accept."""
        # `write` discards data once the connection has ended, so a writer must not wait for space.
        if self.gone:
            return SEND_BUFFER_BYTES
        return max(0, SEND_BUFFER_BYTES - self._unsent.size - (self._send_next - self._send_acked))

    def write(self, data: Data) -> None:
        """Send data, which must not be larger than `room`."""
        if not self.gone:
            self._unsent.append(data)
            self._send_pending()

    def shut(self) -> None:
        """Close the write side by sending a FIN after all pending data."""
        self._fin_requested = True
        self._send_pending()

    @property
    def readable(self) -> int:
        """The number of bytes available to read."""
        return self._inbox.size

    @property
    def at_end(self) -> bool:
        """Whether the peer has sent a FIN and all received data has been read."""
        return self._fin_received and not self._inbox.size

    def read_into(self, buffer: memoryview) -> int:
        """Move received data into the buffer, and return the number of bytes moved."""
        data = self._inbox.take(buffer.nbytes)
        filled = len(data)
        buffer[:filled] = data
        # Send a window update once reading has freed half of the buffer, because the peer may be waiting for space.
        if not self.gone and self._window_end() - self._advertised_window_end >= RECEIVE_BUFFER_BYTES // 2:
            self._acknowledge()
        return filled

    def close(self) -> None:
        """Close the socket after pending data is delivered. If there is unread data, send a reset, as Linux does."""
        self._closed_by_process, self.changed = True, _nothing
        if self._inbox.size or not self.open:
            self.reset()
        else:
            self.shut()
            self._finish_closing()

    def reset(self) -> None:
        """Abort the connection, discarding undelivered data."""
        # As in RFC 9293, no reset is sent before the peer's SYN has arrived.
        if not self.gone and self._receive_next:
            self._wire.send(Segment(self._send_next, self._receive_next, rst=True), "RST")
        self._terminate(None)

    def vanish(self) -> None:
        """Drop the connection silently, after the host has lost power."""
        self.changed = _nothing
        self._terminate(None)

    # ---------------------------------------------------------------------------------------- the system

    def arrive(self, segment: Segment) -> None:
        """Handle an incoming segment."""
        if self.gone:
            return
        if segment.rst:
            self._handle_reset()
            return
        if not self._receive_next and not segment.syn:
            return  # the segment belongs to an earlier connection with the same addresses
        self._handle_ack(segment)
        if segment.data or segment.syn or segment.fin or segment.probe:
            self._receive(segment)
        if self._unsent.size or self._fin_requested:
            self._send_pending()
        if self._closed_by_process:
            self._finish_closing()

    def _handle_ack(self, segment: Segment) -> None:
        self._peer_window_end = max(self._peer_window_end, segment.ack + segment.window)
        now = self._medium.now()
        if segment.ack > self._send_acked:
            self._send_acked = segment.ack
            self._drop_acknowledged(now)
            self._attempts = 0
            self._progress_at = now
            if self._in_flight:
                self._due = max(now, self._in_flight[0].departs) + self._rto_s()
                if self._send_acked < self._send_next_at_timeout:
                    self._retransmit()
                self._arm()
            if self.wants_room:
                self.changed()
        elif not self._in_flight:
            self._progress_at = now  # the peer answers probes, so it is alive but not reading
        if not self.open:
            self._check_open()

    def _drop_acknowledged(self, now: float) -> None:
        """Remove acknowledged segments from the retransmission queue, and update the round-trip time estimate."""
        any_retransmitted = False
        round_trip_s = math.nan
        while self._in_flight and self._in_flight[0].end <= self._send_acked:
            sent = self._in_flight.popleft()
            any_retransmitted |= sent.was_retransmitted
            round_trip_s = now - sent.departs
        # After a retransmission, it is unknown which copy was acknowledged, so there is no sample (Karn's algorithm).
        if not any_retransmitted:
            self._round_trips.add(round_trip_s)

    def _receive(self, segment: Segment) -> None:
        # A segment that fills a gap does not count as in order, so that it is acknowledged without delay.
        in_order = segment.number == self._receive_next and not self._out_of_order
        has_advanced = in_order
        if in_order:
            self._append(segment)
        elif segment.number >= self._receive_next:
            self._out_of_order[segment.number] = segment
            while (following := self._out_of_order.pop(self._receive_next, None)) is not None:
                self._append(following)
                has_advanced = True
        if self._closed_by_process and self._inbox.size:
            self.reset()  # the process has closed the socket and will never read the data
            return
        if segment.syn or segment.fin or segment.probe:
            self._acknowledge()
        else:
            self._schedule_ack(len(segment.data), in_order)
        if not self.open:
            self._check_open()
        if has_advanced:
            self.changed()

    def _append(self, segment: Segment) -> None:
        """Add the data of an in-order TCP segment to the receive buffer, and record whether its FIN flag is set."""
        data = segment.data
        self._receive_next = segment.number + len(data) + segment.syn + segment.fin
        if data:
            self._inbox.append(data)
        if segment.fin:
            self._fin_received = True

    def _schedule_ack(self, size: int, in_order: bool) -> None:
        """Schedule a TCP acknowledgement for the data received so far."""
        # It is sent without the usual delay if a segment arrived out of order or the peer may be waiting for window
        # space.
        was_below_limit = self._bytes_to_acknowledge < _ACK_BYTES
        self._bytes_to_acknowledge += size
        reaches_limit = was_below_limit and self._bytes_to_acknowledge >= _ACK_BYTES
        if not in_order or reaches_limit:
            self._medium.soon(self._flush_ack)
        elif self._ack_timer is None:
            self._ack_timer = self._medium.later(_ACK_DELAY_S, self._on_ack_timer)

    def _on_ack_timer(self) -> None:
        self._ack_timer = None
        self._flush_ack()

    def _check_open(self) -> None:
        # The handshake is complete once the peer's SYN has arrived and this socket's SYN has been acknowledged.
        if self._receive_next and self._send_acked:
            self.open = True
            self.changed()

    def _handle_reset(self) -> None:
        if self._fin_received and self._fin_sent:
            self._terminate(None)  # both sides have closed it, and the peer has removed it already
        elif self._dials and not self.open:
            self._terminate(ConnectionRefusedError(errno.ECONNREFUSED, os.strerror(errno.ECONNREFUSED)))
        else:
            self._terminate(ConnectionResetError(errno.ECONNRESET, os.strerror(errno.ECONNRESET)))

    def _finish_closing(self) -> None:
        """Remove the connection from the TCP stack if the socket is closed and both sides have sent a FIN."""
        if not self._closed_by_process or self.gone or not self._fin_sent or self._in_flight:
            return
        if self._fin_received:
            self._terminate(None)
        elif self._fin_wait_timer is None:
            self._fin_wait_timer = self._medium.later(_FIN_WAIT_S, self._terminate, None)

    def _terminate(self, error: OSError | None) -> None:
        if self.gone:
            return
        self.gone, self.broken = True, error
        for timer in (self._timer, self._fin_wait_timer, self._ack_timer):
            if timer is not None:
                timer.cancel()
        self._timer = self._fin_wait_timer = self._ack_timer = None
        self._unsent.clear()
        self._in_flight.clear()
        self._out_of_order.clear()
        self._wire.forget()
        self.changed()

    # ------------------------------------------------------------------------------------------- sending

    def _send_pending(self) -> None:
        """Send as much data as the peer's window allows."""
        if self.gone or not self.open:
            return
        if self._unsent.size and self._send_next < self._peer_window_end:
            most = self._wire.segment_bytes
            while self._unsent.size and self._send_next < self._peer_window_end:
                data = self._unsent.take(min(most, self._peer_window_end - self._send_next))
                # The zeros are `ack` and `window`, which `_emit` fills in.
                self._send_new(Segment(self._send_next, 0, 0, data), f"{len(data)} B")
        if self._fin_requested and not self._fin_sent and not self._unsent.size:
            self._fin_sent = True
            self._send_new(Segment(self._send_next, fin=True), "FIN")
        if self._unsent.size and not self._in_flight and self._timer is None:
            self._progress_at = self._medium.now()
            self._due = self._progress_at + self._rto_s()
            self._arm()  # a probe, in case the window update gets lost

    def _send_new(self, segment: Segment, text: str) -> None:
        now = self._medium.now()
        self._send_next = segment.end
        departs = self._emit(segment, text)  # the peer gets this object, so retransmissions send a copy
        if not self._in_flight:
            self._progress_at = now
            self._due = departs + self._rto_s()
        self._in_flight.append(_SentSegment(segment, self._send_next, departs))
        self._arm()

    def _retransmit(self) -> None:
        """Retransmit the oldest unacknowledged segment, unless it is still queued for sending."""
        sent = self._in_flight[0]
        if sent.departs <= self._medium.now():
            sent.was_retransmitted = True
            sent.departs = self._emit(dataclasses.replace(sent.segment), f"{sent.segment} again")
        self._due = sent.departs + self._rto_s()

    def _flush_ack(self) -> None:
        if self._bytes_to_acknowledge and not self.gone:
            self._acknowledge()

    def _acknowledge(self) -> None:
        self._emit(Segment(self._send_next), "")

    def _emit(self, segment: Segment, text: str) -> float:
        """Send a segment with the current acknowledgement number and window size."""
        self._bytes_to_acknowledge = 0
        self._advertised_window_end = self._window_end()
        segment.ack = self._receive_next
        segment.window = self._advertised_window_end - self._receive_next
        return self._wire.send(segment, text)

    def _window_end(self) -> int:
        return self._receive_next + RECEIVE_BUFFER_BYTES - self._inbox.size

    # --------------------------------------------------------------------------------------------- timer

    def _rto_s(self) -> float:
        """Return the current retransmission timeout."""
        longest_s = _LONGEST_RTO_S if self.open or not self._dials else _LONGEST_CONNECT_RTO_S
        return self._round_trips.timeout_s(self._attempts, longest_s)

    def _arm(self) -> None:
        """Make sure that the socket's timer fires in time for the next timeout."""
        if self._timer is not None:
            if self._timer_at <= self._due:
                return
            self._timer.cancel()
        self._timer_at = self._due
        self._timer = self._medium.later(max(0.0, self._due - self._medium.now()), self._on_timeout)

    def _on_timeout(self) -> None:
        self._timer = None
        if not self._in_flight and not self._unsent.size:
            return
        now = self._medium.now()
        patience_s = CONNECT_PATIENCE_S if self._dials and not self.open else PATIENCE_S
        times_out_at = self._progress_at + patience_s
        if now >= self._due:
            if now >= times_out_at:
                self._terminate(TimeoutError(errno.ETIMEDOUT, os.strerror(errno.ETIMEDOUT)))
                return
            self._attempts += 1
            if self._in_flight:
                self._send_next_at_timeout = self._send_next
                self._retransmit()
            else:
                departs = self._emit(Segment(self._send_next, probe=True), "probe")
                self._due = departs + self._rto_s()
            # Shorten the last wait, so that the backoff does not delay the connection's timeout. The segment that was
            # just sent still gets `_LEAST_RTO_S` to be acknowledged.
            self._due = min(self._due, max(times_out_at, now + _LEAST_RTO_S))
        self._arm()


def _nothing() -> None:
    """Do nothing. This is the placeholder callback for a socket that no process owns."""


class TcpStack:
    """The connections and listeners of one host. It also answers segments that belong to no connection."""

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
        address = self._host.source_address(remote[0])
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
        # A socket's `changed` callback refers to its transport, and so keeps it alive until `Host` discards it.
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
            # Only a plain SYN opens a connection. A SYN-ACK here answers an abandoned attempt, and gets a reset below.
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
        # Process the peer's SYN first, so that the SYN that `begin` sends also acknowledges it.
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
    """Delivers TCP segments to the peer. Any segment may be lost, but only bare acknowledgements are reordered."""

    def __init__(self, stack: TcpStack, local: Address, remote: Address) -> None:
        self.medium = stack._medium
        self._stack = stack
        self._local, self._remote = local, remote
        self._target: NetHost | None = None
        self._last_arrival = 0.0
        self._label = f"tcp {local[1]}>{remote[1]}"

    @property
    def segment_bytes(self) -> int:
        """The maximum payload size of one segment, in bytes."""
        host = self._stack._host
        target = self._target
        if target is None:
            target = self._target = self.medium.at(host, self._remote[0])
        return self.medium.way(host, target).segment_bytes

    def send(self, segment: Segment, text: str) -> float:
        """Send a segment to the peer, and return the time at which it leaves the host."""
        label = f"{self._label} {text}" if text else ""
        # Bare acknowledgements have no text. They are not traced, and need not wait for earlier segments.
        not_before = self._last_arrival if text else 0.0
        size = len(segment.data)
        is_datagram, is_exempt_from_loss = False, segment.rst
        parcel = Parcel(
            self._stack._host, self._remote[0], label, size, not_before, is_datagram, is_exempt_from_loss
        )
        trip = self.medium.carry(parcel, lambda host: self._deliver(host, segment))
        if trip.arrives > self._last_arrival:
            self._last_arrival = trip.arrives
        return trip.departs

    def forget(self) -> None:
        """Remove the connection from the TCP stack. Any further segments from the peer trigger a TCP reset."""
        self._stack.sockets.pop((self._local, self._remote), None)

    def _deliver(self, host: NetHost, segment: Segment) -> None:
        self._stack._stacks[host.name].receive(segment, self._remote, self._local)
