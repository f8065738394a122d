"""The lowest layer of the simulated network, which decides when each packet arrives or whether it is lost."""

# It only deals with hosts, the conditions between them, and packets. Ports, connections and payloads are in the layers
# above. All times are global, unaffected by clock drift.

import asyncio
import dataclasses
import itertools
import math
import random
from collections.abc import Callable
from contextvars import Context
from typing import Protocol

from rpcfw.testing._loop.trace import LOST, RECEIVE, SEND, Detail, Trace
from rpcfw.testing._network.conditions import LOOPBACK, Conditions

Address = tuple[str, int]

LOOPBACK_ADDRESS = "127.0.0.1"
MAX_QUEUE_S = 1.0
"""The maximum time in seconds that a datagram is queued for bandwidth. Datagrams that would wait longer are dropped."""


class Recorder(Protocol):
    """Receives network events. `rpcfw.testing._loop.trace.Trace` implements this."""

    def record(self, kind: str, host: str, text: str = "", **details: Detail) -> None:
        """Record an event on a host. An empty `host` indicates a network-wide event."""


class NoTrace:
    """A recorder that ignores all events."""

    def record(self, kind: str, host: str, text: str = "", **details: Detail) -> None:
        """Ignore the event."""


@dataclasses.dataclass(eq=False, slots=True)
class NetHost:
    """A host on the simulated network.

    Attributes:
        name: the name that `getaddrinfo` resolves.
        address: an address such as 10.0.0.1. Each host also reaches itself at 127.0.0.1.
        alive: whether the host has power. Packets to a host without power are lost.
        slowness: a factor applied to the latency of all packets from and to the host.
    """

    name: str
    address: str
    alive: bool = True
    slowness: float = 1.0

    def source_address(self, target: str) -> str:
        """Return the source address that this host uses to reach a target."""
        return LOOPBACK_ADDRESS if target.startswith("127.") else self.address


@dataclasses.dataclass(slots=True)
class Parcel:
    """A packet sent from a host to an address.

    Attributes:
        text: a description of the packet for the trace. It is empty for TCP acknowledgements without data, which are
            not traced and use no bandwidth.
        size: the size in bytes, without headers.
        not_before: the earliest arrival time, which keeps TCP segments in order.
        datagram: whether the packet can also be duplicated, reordered or dropped by a full queue.
        certain: whether the packet is exempt from random loss. TCP resets are exempt because they are never
            retransmitted. Use `Network.cut` or `Network.partition` to create half-open connections.
    """

    source: NetHost
    address: str
    text: str
    size: int
    not_before: float = 0.0
    datagram: bool = False
    certain: bool = False


@dataclasses.dataclass(slots=True)
class Trip:
    """The times at which a packet leaves its sender and reaches its receiver, on the simulation's clock."""

    departs: float
    arrives: float


Arrive = Callable[[NetHost], None]
"""A callback that runs in a new context each time a packet reaches its destination."""


class Medium:
    """Delivers packets between simulated hosts, applying latency, loss and partitions."""

    def __init__(self, rng: random.Random, trace: Recorder, default: Conditions) -> None:
        self.rng = rng
        self.trace = trace
        self._record_packet = trace.carried if isinstance(trace, Trace) else _recorded_by(trace)
        self.default = default
        self.extra_loss = 0.0
        """The network-wide probability of packet loss, applied in addition to `Conditions.loss`."""
        self.hosts: dict[str, NetHost] = {}
        self._by_address: dict[str, NetHost] = {}
        self._conditions: dict[tuple[str, str], Conditions] = {}
        self._blocked: set[tuple[str, str]] = set()
        # For each (source, target) with limited bandwidth, the time at which all queued packets have been sent.
        self._free_at: dict[tuple[str, str], float] = {}
        self._messages = itertools.count()
        self._loop: asyncio.AbstractEventLoop | None = None
        self._call_at: Callable[..., asyncio.TimerHandle]
        self.now: Callable[[], float] = self._first_now
        """Returns the global time in seconds."""

    # --------------------------------------------------------------------------------------------- hosts

    def add(self, name: str) -> NetHost:
        """Create a host with the next free address."""
        number = len(self.hosts) + 1
        host = NetHost(name, f"10.{number >> 16}.{number >> 8 & 255}.{number & 255}")
        self.hosts[name] = self._by_address[host.address] = host
        return host

    def at(self, source: NetHost, address: str) -> NetHost | None:
        """Return the host with the given address, or None. Loopback addresses resolve to `source`."""
        return source if address.startswith("127.") else self._by_address.get(address)

    def set_way(self, source: str, target: str, conditions: Conditions) -> None:
        """Set the network conditions for traffic from one host to another."""
        self._conditions[source, target] = conditions

    def way(self, source: NetHost, target: NetHost | None) -> Conditions:
        """Return the network conditions for traffic from one host to another."""
        if target is None:
            return self.default
        usual = LOOPBACK if source is target else self.default
        return self._conditions.get((source.name, target.name), usual) if self._conditions else usual

    def block(self, source: str, target: str) -> None:
        """Block traffic from one host to another. A host can always reach itself."""
        if source != target:
            self._blocked.add((source, target))

    def unblock(self, source: str | None = None, target: str | None = None) -> None:
        """Unblock traffic from one host to another, or between all hosts."""
        if source is None or target is None:
            self._blocked.clear()
        else:
            self._blocked.discard((source, target))

    # ---------------------------------------------------------------------------------------------- time

    @property
    def loop(self) -> asyncio.AbstractEventLoop:
        """The event loop that was running when this network was first used."""
        return self._loop or self._bind_to_loop()

    def _bind_to_loop(self) -> asyncio.AbstractEventLoop:
        loop = self._loop = asyncio.get_running_loop()
        # The fallbacks are for a regular asyncio loop, which has only one clock.
        self.now = getattr(loop, "global_time", loop.time)
        self._call_at = getattr(loop, "call_at_global", None) or _call_at_in(loop)
        return loop

    def _first_now(self) -> float:
        """Bind to the running loop, which replaces `now`, and return the time. `__init__` may run without a loop."""
        self._bind_to_loop()
        return self.now()

    def later(self, delay_s: float, callback: Callable[..., object], *args: object) -> asyncio.TimerHandle:
        """Schedule a callback after a delay on the simulation's clock. Host crashes do not affect it."""
        when_s = self.now() + delay_s  # the first call to `now` sets `_call_at`
        return self._call_at(when_s, callback, *args)

    def soon(self, callback: Callable[[], object]) -> None:
        """Schedule a callback for the next event loop iteration. Host crashes do not affect it."""
        self.loop.call_soon(callback, context=Context())

    # --------------------------------------------------------------------------------------------- trips

    def carry(self, parcel: Parcel, arrive: Arrive) -> Trip:
        """Send a packet, and return its departure and arrival times. Nothing is sent if the source host is down."""
        now = self.now()
        source = parcel.source
        if not source.alive:
            return Trip(now, now)
        target = self.at(source, parcel.address)
        message = next(self._messages)
        if parcel.text:
            peer = target.name if target else parcel.address
            self._record_packet(SEND, source.name, parcel.text, message, peer)
        if target is None:
            self._lose(message, parcel, target, "no such host")
            return Trip(now, now)
        conditions = self.way(source, target)
        slowness = source.slowness * target.slowness
        departs = now
        if conditions.bandwidth_bytes_s is not None and parcel.text:
            departs = self._depart(parcel, target, conditions.bandwidth_bytes_s, slowness)
        # Skip the checks in `_drop_reason` in the usual case, in which nothing can drop the packet.
        if self._blocked or self.extra_loss or conditions.loss or departs == math.inf:
            why = self._drop_reason(parcel, target, conditions, departs)
            if why:
                self._lose(message, parcel, target, why)
                return Trip(departs, departs)
        if parcel.datagram:
            latencies = self._datagram_latencies(conditions, slowness)
        else:
            latencies = [conditions.draw_latency(self.rng) * slowness]
        arrives = departs
        for trip_s in latencies:
            arrives = max(departs + trip_s, parcel.not_before)
            self._call_at(arrives, self._arrive, message, parcel, target, arrive)
        return Trip(departs, arrives)

    def _datagram_latencies(self, conditions: Conditions, slowness: float) -> list[float]:
        """Return the latency of each copy of a datagram, which may be duplicated and reordered."""
        is_duplicated = conditions.duplicate and self.rng.random() < conditions.duplicate
        latencies = []
        for _ in range(2 if is_duplicated else 1):
            latency_s = conditions.draw_latency(self.rng) * slowness
            if conditions.reorder_s:
                latency_s += self.rng.uniform(0, conditions.reorder_s)
            latencies.append(latency_s)
        return latencies

    def _depart(self, parcel: Parcel, target: NetHost, bytes_s: float, slowness: float) -> float:
        """Return the time at which the packet's last byte leaves its host, or `math.inf` if the queue is full."""
        now = self.now()
        way = parcel.source.name, target.name
        begins = max(now, self._free_at.get(way, now))
        if parcel.datagram and begins - now > MAX_QUEUE_S:
            return math.inf
        self._free_at[way] = begins + parcel.size * slowness / bytes_s
        return self._free_at[way]

    def _drop_reason(self, parcel: Parcel, target: NetHost, conditions: Conditions, departs: float) -> str:
        """Decide whether a packet is dropped as it is sent. Return the reason, or an empty string if it is not."""
        if (parcel.source.name, target.name) in self._blocked:
            return "partition"
        if departs == math.inf:
            return "queue full"
        loss = conditions.loss
        if self.extra_loss and parcel.source is not target:
            loss = 1 - (1 - loss) * (1 - self.extra_loss)
        if loss and not parcel.certain and self.rng.random() < loss:
            return "loss"
        return ""

    def _arrive(self, message: int, parcel: Parcel, target: NetHost, arrive: Arrive) -> None:
        if not target.alive:
            self._lose(message, parcel, target, "host down")
        elif self._blocked and (parcel.source.name, target.name) in self._blocked:
            self._lose(message, parcel, target, "partition")
        else:
            if parcel.text:
                self._record_packet(RECEIVE, target.name, parcel.text, message, parcel.source.name)
            arrive(target)

    def _lose(self, message: int, parcel: Parcel, target: NetHost | None, why: str) -> None:
        if parcel.text:
            peer = target.name if target else parcel.address
            self._record_packet(LOST, parcel.source.name, why, message, peer)


def _call_at_in(loop: asyncio.AbstractEventLoop) -> Callable[..., asyncio.TimerHandle]:
    def call_at(when_s: float, callback: Callable[..., object], *args: object) -> asyncio.TimerHandle:
        # use a new context for each callback, since a context that is in use cannot be entered again
        return loop.call_at(when_s, callback, *args, context=Context())

    return call_at


def _recorded_by(trace: Recorder) -> Callable[[str, str, str, int, str], None]:
    def carried(kind: str, host: str, text: str, message: int, peer: str) -> None:
        trace.record(kind, host, text, message=message, peer=peer)

    return carried
