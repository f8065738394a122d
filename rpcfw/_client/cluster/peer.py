"""One endpoint of a cluster: keeps it connected, and watches its heartbeats.

A peer connects by itself, and again after each loss, so a cluster knows what can be reached before there is a call. All
services at the endpoint share the peer. Which calls it gets is decided in `pool`, how they went is kept in `node`.
"""

from __future__ import annotations

import asyncio
import contextvars
import dataclasses
import math
from collections.abc import Callable, Iterable, Mapping
from typing import Any

from rpcfw._client.cluster.events import ClusterEvent, EventKind
from rpcfw._client.cluster.options import ClusterOptions
from rpcfw._client.cluster.silence import LOOK_S, Silence
from rpcfw._core.endpoint import Endpoint
from rpcfw._core.text.logs import get_logger
from rpcfw._protocols.native.client.channel import Channel
from rpcfw._protocols.native.client.connection import ClientConnection
from rpcfw._protocols.native.client.connector import Shared
from rpcfw._protocols.native.datagram import DatagramChannel, channel_to
from rpcfw._protocols.native.wire.liveness import SLOWER
from rpcfw.errors import RpcError
from rpcfw.transport import Transport

logger = get_logger("rpcfw.cluster")

_NUMBERS = ("running", "lag_s", "uptime_s", "ping_s")
_SHORTEST_WAIT_S = 0.001
_MAX_NAMES = 64
"""The number of unhealthy services that are taken from a heartbeat."""


@dataclasses.dataclass(frozen=True, slots=True)
class PeerResources:
    """What the peers of one client share."""

    options: ClusterOptions
    shared: Shared
    transports: Mapping[str, Transport]


class Peer:
    """One endpoint.

    Attributes:
        channel: its connections.
        up: it is connected, answers its heartbeats, and does not say that it is shutting down.
        draining: it says that it is shutting down.
        reason: why it is not up, a sentence.
        reported: the numbers of its last heartbeat.
        instance: names the run of the server behind the endpoint; empty while it is not known.
        unhealthy: those of its services that it says are unhealthy.
        uses: how many nodes use it.
        one_way: it carries datagrams, and so only calls that want no reply.
        attempted: whether it can be reached has been tried.
        losses: how often it went down.
        was_silent: it was given up for its silence, and is not back yet. So its failed calls say little about it.
        context: its own, without that of the call that happened to be first.
    """

    def __init__(
        self, endpoint: Endpoint, resources: PeerResources, tell: Callable[[Peer, ClusterEvent | None], None]
    ) -> None:
        self.endpoint = endpoint
        self.address = endpoint.address
        self._options = resources.options
        self._tell = tell
        self.channel = channel_to(endpoint, resources.transports, resources.shared, self._channel_changed)
        self.one_way = self.up = self.attempted = isinstance(self.channel, DatagramChannel)
        self.draining = False
        self.reason = "it carries one-way calls only" if self.one_way else "not connected yet"
        self.reported: Mapping[str, float] = {}
        self.instance = ""
        self.unhealthy: frozenset[str] = frozenset()
        self.uses = 0
        self.losses = 0
        self.was_silent = False
        self.context = contextvars.Context()
        self._silence = Silence()
        self._rng = resources.shared.rng
        self._first_backoff_s = resources.shared.options.first_backoff_s
        self._started_at = -math.inf
        self._woke_at = -math.inf  # when this process went on after a pause
        self._left_because = ""  # why its connection was given up, while the next one has yet to come
        self._wakeup: asyncio.Future[float] | None = None
        self._keeping: asyncio.Task[None] | None = None

    def start(self) -> None:
        """Begin to connect. Once; until `close` or `leave`."""
        if isinstance(self.channel, Channel):
            loop = asyncio.get_running_loop()
            # in a context of its own: it outlives the call that happened to be first
            self._keeping = loop.create_task(
                self._keep_connected(self.channel), name=f"rpcfw peer {self.address}", context=self.context
            )

    def warmth(self, now: float) -> float:
        """The share of its weight that it gets, from 0.1 to 1, as it started a while ago."""
        warm_up_s = self._options.warm_up_s
        if not warm_up_s or self._started_at == -math.inf:
            return 1.0
        return min(1.0, max(0.1, (now - self._started_at) / warm_up_s))

    @property
    def stalled(self) -> bool:
        """Whether it leaves a ping unanswered, though it is connected."""
        return self.up and self._silence.stalled

    def look(self, now: float, late_s: float) -> None:
        """Check how long it has been silent. For `late_s` seconds of that, this process itself did not run."""
        if late_s > LOOK_S:
            self._woke_at = now
        if isinstance(self.channel, Channel) and (connections := self.channel.connections):
            heard_at = max(connection.session.heard_at for connection in connections)
            owes = any(connection.pending for connection in connections)
            if self._silence.look(now, heard_at, late_s, owes=owes):
                least_s = self.reported.get("ping_s", 0.0) * SLOWER
                if self._silence.may_ping(now, least_s):
                    self._ping(connections, now)

    def unlist(self) -> None:
        """The registry lists it no longer, so it will not be connected again."""
        if self._left_because:
            self._went_down("the registry lists it no longer")

    async def leave(self) -> None:
        """Make no new calls; close when those in progress have ended, or at once when this is cancelled."""
        try:
            await self._stop()
            if isinstance(self.channel, Channel):
                await self.channel.drain()
        finally:
            await self.channel.close()

    async def close(self) -> None:
        """Close at once."""
        await self._stop()
        await self.channel.close()

    async def _stop(self) -> None:
        self.up = False
        keeping, self._keeping = self._keeping, None
        if keeping is not None:
            keeping.cancel()
            await asyncio.wait([keeping])

    async def _keep_connected(self, channel: Channel) -> None:
        """Connect and exchange heartbeats, again and again. Wait longer each time where connections end at once."""
        loop, longest_s, short = asyncio.get_running_loop(), self._options.max_backoff_s, 0
        while True:
            try:
                connection = await channel.connected()
                came_at = loop.time()
                self.attempted = True
                if connection.usable:
                    self._came_up()
                await self._exchange_heartbeats(channel, connection)
            except RpcError as error:
                self._went_down(error.message)
                wait_s = min(max(0.0, channel.retry_at - loop.time()), longest_s * 1.2)
            except Exception as error:  # a transport's or a detector's: the peer is not lost for that
                reason, wait_s = f"{type(error).__name__}: {error}", longest_s
                if reason != self.reason:
                    logger.exception("%s cannot be used", self.address)
                for connection in channel.connections:
                    connection.session.abort(reason)
                self._went_down(reason)
            else:
                short = short + 1 if loop.time() - came_at < self._options.attempt_s else 0
                if not short or channel.connections:
                    continue
                if self._left_because and short > 1:
                    self._went_down("and so it did again")
                wait_s = min(longest_s, self._first_backoff_s * 1.6 ** min(short - 1, 64))
                wait_s *= self._rng.uniform(0.8, 1.2)
            await asyncio.sleep(wait_s)

    async def _exchange_heartbeats(self, channel: Channel, connection: ClientConnection) -> None:
        """Exchange heartbeats until the connection takes no more calls. Whatever the server sends is a sign of life."""
        loop, session, detector = asyncio.get_running_loop(), connection.session, self._options.new_detector()
        silence, is_slow = self._silence, False
        longest_s = self._options.heartbeat_s * self._options.max_missed_heartbeats
        detector.heartbeat(max(session.heard_at, self._woke_at))

        def heard() -> None:
            if connection.usable:  # else it is the last heartbeat of a server that is shutting down
                self._heard(session.peer_load)

        session.on_pong = heard
        share = self._rng.uniform(0.5, 1.0)  # of the first interval: not all nodes should beat at once
        try:
            while connection.usable:
                now = loop.time()
                self._ping(channel.connections, now)
                every_s = self._every_s()
                if not is_slow and every_s >= longest_s:  # the server permits too few pings for this detector
                    is_slow, detector = True, self._options.new_detector(every_s)
                following = now + every_s * share
                share = 1.0
                while connection.usable and now < following:
                    # no decision before a wait, however short: a pause of this process is known after one
                    at = max(min(following, detector.deadline()), now + _SHORTEST_WAIT_S)
                    now = await self._until(at, connection)
                    heard_at = silence.heard(session.heard_at)
                    detector.heartbeat(heard_at)
                    if detector.suspicion(now) >= 1.0 or detector.deadline() <= now:
                        self.was_silent = True
                        session.abort(f"no heartbeat for {loop.time() - heard_at:.1f} s")
        finally:
            session.on_pong = None

    def _ping(self, connections: Iterable[ClientConnection], now: float) -> None:
        for connection in connections:  # with a `pool_size` there are several
            connection.session.beat()
        self._silence.pinged(now, self.reported.get("ping_s", 0.0) * SLOWER)

    def _every_s(self) -> float:
        """The interval between heartbeats: as configured, but no shorter than the server permits."""
        return max(self._options.heartbeat_s, self.reported.get("ping_s", 0.0) * SLOWER)

    async def _until(self, at: float, connection: ClientConnection) -> float:
        """Wait until that time, or until the connection takes no more calls. The time it is then.

        A loop may call a timer a little before its time: it counts, or there would be another for the same instant.
        """
        loop = asyncio.get_running_loop()
        while connection.usable and loop.time() < at:
            self._wakeup = wakeup = loop.create_future()
            timer = loop.call_at(at, _wake, wakeup, at)
            try:
                came = await wakeup
            finally:
                self._wakeup = None
                timer.cancel()
            if came == at:
                return max(loop.time(), at)
        return loop.time()

    def _heard(self, load: Mapping[str, Any]) -> None:
        """Take the contents of a heartbeat. What is not of the expected type is ignored."""
        now = asyncio.get_running_loop().time()
        numbers = {name: load[name] for name in _NUMBERS if isinstance(load.get(name), int | float)}
        self.reported = numbers
        said, before = load.get("instance", ""), self.instance
        self.instance = (said[:64] if isinstance(said, str) else "") or before
        uptime_s = numbers.get("uptime_s")
        self._started_at = now - uptime_s if uptime_s is not None else -math.inf
        unhealthy = load.get("unhealthy", ())
        told = frozenset(str(name) for name in unhealthy[:_MAX_NAMES]) if isinstance(unhealthy, list) else ()
        draining = load.get("draining") is True
        changed = frozenset(told) != self.unhealthy
        self.unhealthy = frozenset(told)
        was_draining, self.draining = self.draining, draining
        if before and before != self.instance:
            self._tell_event(EventKind.RESTARTED, f"run {self.instance} of the server, after {before}")
        if draining and not was_draining:
            self.up, self.reason = False, "it is shutting down"
            self._tell_event(EventKind.DRAINING, "its heartbeat says that it is shutting down")
        elif changed:
            names = ", ".join(sorted(told))
            self._tell_event(EventKind.HEALTH, f"unhealthy: {names}" if names else "all services are healthy")
        self._came_up()

    def _channel_changed(self) -> None:
        """A connection has come, or takes no more calls."""
        wakeup = self._wakeup
        if wakeup is not None:
            _wake(wakeup, -math.inf)
        channel = self.channel
        assert isinstance(channel, Channel)
        if channel.connections:
            if self._keeping is not None:
                self._came_up()
        elif self.up and channel.is_lost:
            self._went_down(channel.last_end or "the connection was lost")
        elif self.up:
            # idle, old, or its server shuts down: whether that is there is known when it has been connected to again
            self.up, self.reason = False, channel.last_end
            self._left_because = channel.last_end or "the connection was given up"
            self._tell(self, None)
        else:
            self.draining = False  # the one that said so is gone

    def _came_up(self) -> None:
        if not self.up and not self.draining:
            left_because, self._left_because = self._left_because, ""
            self.up, self.reason = True, ""
            if left_because:
                self._tell(self, None)
            else:
                self._tell_event(EventKind.UP, "connected")
            self.was_silent = False

    def _went_down(self, reason: str) -> None:
        left_because, self._left_because = self._left_because, ""
        reason = f"{left_because}; {reason}" if left_because else reason
        was, self.up, self.draining, self.reason = self.up or bool(left_because), False, False, reason
        self._silence = Silence()
        tried, self.attempted = self.attempted, True
        self.losses += was
        if was or not tried:
            self._tell_event(EventKind.DOWN, reason)

    def _tell_event(self, kind: EventKind, reason: str) -> None:
        now = asyncio.get_running_loop().time()
        self._tell(self, ClusterEvent(now, kind, self.address, "", reason))


def _wake(future: asyncio.Future[float], at: float) -> None:
    if not future.done():
        future.set_result(at)
