"""The client side of an HTTP/2 connection to a gRPC server, with keepalive that follows the server's ping policy.

A gRPC server disconnects a client that pings too often (gRFC A8). By default, it requires five minutes between pings,
and tolerates two *early* pings that break this rule. It resets both limits whenever it sends headers or data.

The session therefore pings only if calls are waiting and the server is silent. It sends at most one early ping, and
only if a call has started since the last ping. The second early ping is a safety margin for a ping that crosses a
response in transit. The server resets its limits and then counts that ping, but the client receives the response last,
and wrongly assumes that no ping has been counted.

While the session may not ping, it assumes that the server is alive. The URL options in `Keepalive` describe other
policies. An rpcfw server allows pings at any rate (`allows_pings`).
"""

import asyncio
import math
from collections.abc import Callable
from typing import Any, Final, Protocol

from rpcfw._core.limits import ConnectionLimits
from rpcfw._core.runtime.debug_mode import BREAKPOINT_ADVICE, silence_limit_s
from rpcfw._core.runtime.notifier import Notifier
from rpcfw._core.text.logs import get_logger
from rpcfw._core.text.repeats import log_counts
from rpcfw._protocols.calls.connection import DELIVERY_STALL_S, Closing
from rpcfw._protocols.calls.keepalive import Keepalive
from rpcfw._protocols.grpc.http2.link import Http2Link, ResetCode
from rpcfw.transport.outflow import Outflow, PingProgress

logger = get_logger("rpcfw")

# Just over the five minutes that a gRPC server requires between pings by default.
MIN_PING_INTERVAL_S: Final = 301.0
_HEARTBEAT_SILENCE_S: Final = 0.1
"""`beat` only uses one of a server's limited pings after this much silence."""
_PAUSE_S: Final = 0.1
"""If a timer runs this late, the process was paused, and may not have read the response to a ping yet."""
_RECHECK_S: Final = 0.1
"""The time allowed for reading that response after a pause."""
_CHECK_INTERVAL_S: Final = 1.0
_LINGER_S: Final = 5.0
_POLL_S: Final = 0.1


class SessionEvents(Protocol):
    """The callbacks of a `ClientSession`."""

    peer: str

    @property
    def has_one_way_calls(self) -> bool:
        """Whether one-way calls are in progress."""
        ...

    def on_settings(self, max_streams: int) -> None:
        """Handle the server's settings."""

    def on_settings_ack(self) -> None:
        """Handle the server's acknowledgment of settings."""

    def on_one_way_credit(self, size: int) -> None:
        """Handle the server's credit for one-way calls."""

    def on_goaway(self, reason: str, *, is_error: bool) -> None:
        """Handle the server's request not to start more calls."""

    def on_window_leak(self) -> None:
        """Leave further calls to a new connection."""

    def on_closing(self, reason: str) -> bool:
        """Prepare to close the connection. Return True to postpone that until `close` is called again."""
        ...

    def on_lost(self) -> None:
        """Handle the end of the connection."""


class ClientSession(Http2Link):
    """An HTTP/2 connection to a gRPC server, with the methods that a cluster uses for heartbeats.

    Attributes:
        may_ping_at: The loop time from which the server's ping policy allows another ping. `calls.py` sets it to 0
            when headers or data arrive, so 0 also means that the server has reset its limits since the last ping.
        last_written_stream: The highest stream ID whose request may have been written to the transport.
        must_write: Whether a streaming or one-way request is queued. Such a request is written before the next read is
            parsed, because a GOAWAY frame would discard it, and the pool only resends ordinary unary calls.
        unread: The streams of the one-way calls that the server may not have read yet.
        peer_load: Always empty, because gRPC servers do not report their load in heartbeats.
    """

    def __init__(
        self, events: SessionEvents, limits: ConnectionLimits, buffer: memoryview, keepalive: Keepalive
    ) -> None:
        super().__init__(limits, buffer, is_client=True)
        self.peer_load: dict[str, Any] = {}
        # The cluster sets this callback to receive load reports. gRPC has none, so it is never called.
        self.on_pong: Callable[[], None] | None = None
        self.may_ping_at = 0.0
        # `GrpcConnection` stores the newest stream ID in `last_stream`. `_pinged_stream` is its value at the last
        # ping.
        self.last_written_stream = self.last_stream = self._pinged_stream = 0
        self.must_write = self._may_ping_early = False
        self.ping_progress = PingProgress()
        self._outflow: Outflow
        self._events = events
        self._keepalive = keepalive
        self._min_interval_s = keepalive.interval_s or MIN_PING_INTERVAL_S
        self._assumed_alive_at = self._pinged_at = -math.inf
        self._awaits_ping_ack = self._has_settings = False
        self._timer: asyncio.TimerHandle | None = None
        self._changed = Notifier()
        self.unread: set[int] = set()
        self._ahead_of_ping: set[int] = set()  # the part of `unread` that the answer to the ping confirms
        self._closing: Closing | None = None

    @property
    def heard_at(self) -> float:
        """The last time at which the server was known or assumed to be alive."""
        return max(self.read_at, self._assumed_alive_at)

    def beat(self) -> None:
        """Ping the server if its policy allows a ping."""
        if not self._ping_if_silent(0.0 if self.allows_pings else _HEARTBEAT_SILENCE_S):
            # No ping was sent, so the cluster's failure detector must not count the silence against the server.
            self._assumed_alive_at = self.loop.time()

    def keep_alive(self, interval_s: float | None, timeout_s: float) -> None:
        """Ping the server after `interval_s` seconds of silence, and disconnect if it does not respond."""
        if interval_s := self._keepalive.interval_s or interval_s:
            self._check(interval_s, self._keepalive.timeout_s or timeout_s, self.loop.time())

    def _check(self, interval_s: float, timeout_s: float, due: float) -> None:
        """Send a keepalive ping or abort the connection if necessary, and schedule the next check.

        `due` is the time for which this check was scheduled.
        """
        if self.closed:
            return
        now = self.loop.time()
        next_at = ping_at = self.read_at + interval_s
        is_unanswered = self._ping_if_silent(interval_s)
        if is_unanswered:
            # An rpcfw server also gets heartbeats from `beat`, long before keepalive would ping it. A missed heartbeat
            # must not close the connection sooner, so its timeout starts no earlier than `ping_at`.
            earliest_start = ping_at if self.allows_pings else self.read_at
            next_at = abort_at = max(self._pinged_at, earliest_start, self.ping_progress.moved_at) + timeout_s
            if now >= abort_at:
                was_paused = now - due >= _PAUSE_S
                is_recheck = due > abort_at
                if is_recheck or not was_paused:
                    reason = f"the server did not respond to a ping within {timeout_s:g} s"
                    self.abort(f"{reason} (keepalive_timeout_s); {BREAKPOINT_ADVICE}")
                    return
                next_at = now + _RECHECK_S
        due = now + min(interval_s, timeout_s, _CHECK_INTERVAL_S if self.streams else math.inf)
        due = min(due, next_at) if next_at > now else due
        self._timer = self.loop.call_at(due, self._check, interval_s, timeout_s, due, context=self.context)

    def _ping_if_silent(self, silence_s: float) -> bool:
        """Send a ping if one is needed and allowed. Return whether a ping is unanswered."""
        now = self.loop.time()
        is_wanted = self.streams or self.allows_pings or self._keepalive.without_calls
        if not is_wanted or self._awaits_ping_ack or now < self.read_at + silence_s:
            return self._awaits_ping_ack
        if now >= self.may_ping_at or self.allows_pings:
            has_reset_limits = self.may_ping_at == 0
            if has_reset_limits:
                self._may_ping_early = True
        elif self._may_ping_early and self.last_stream > self._pinged_stream:
            self._may_ping_early = False
        else:
            return False
        self._awaits_ping_ack = True
        self._pinged_at = now
        self.may_ping_at = now + self._min_interval_s
        self._pinged_stream = self.last_stream
        # Write the requests first. A ping would overtake them, and a server that has no calls allows no pings.
        self.flush()
        self._ahead_of_ping = {stream for stream in self.unread if not self.unsent(stream)}
        self.ping_progress.start(self._outflow)
        self.send_ping()
        return True

    def flush(self) -> None:
        self.last_written_stream = self.last_stream
        if not self.write_paused:
            self.must_write = False
        super().flush()

    async def deliver(self) -> bool:
        """Wait until the server has read the one-way calls so far. If it does not, log that and return False."""
        if self.closed or not self.unread:
            return True
        self.flush()
        awaited = set(self.unread)
        last_remaining = give_up_at = math.inf
        while awaited := awaited & self.unread:
            if self.closed:
                return False  # `on_lost` has logged the calls
            now = self.loop.time()
            unsent = sum(map(self.unsent, awaited))
            remaining = len(awaited) + unsent + self._outflow.undelivered()
            if remaining < last_remaining:
                give_up_at = now + silence_limit_s(DELIVERY_STALL_S)
            last_remaining = remaining
            if now >= give_up_at:
                self.unread -= awaited
                self._warn_of_loss(len(awaited), f"it has not answered for {DELIVERY_STALL_S:g} s")
                return False
            if not unsent and not self._ping_if_silent(0.0):
                break  # the server's policy allows no ping
            await self._changed.changes_before(now + _POLL_S)
        # Only an rpcfw server lets a handler continue after its client has disconnected.
        leave_at = self.loop.time() + _LINGER_S
        while not self.allows_pings and self._events.has_one_way_calls and self.loop.time() < leave_at:
            await self._changed.changes_before(self.loop.time() + _POLL_S)
        return True

    def _warn_of_loss(self, count: int, reason: str) -> None:
        logger.warning("%d one-way call(s) to %s may be lost: %s", count, self._events.peer, reason)

    def close(self, reason: str = "the connection was closed") -> None:
        """Close the connection. One-way calls are delivered first, because closing could discard them."""
        if self.closed:
            return
        if not self._events.on_closing(reason):
            super().close(reason)
            self._linger()
        elif self._closing is None:
            if self._timer is not None:
                self._timer.cancel()
            self._closing = Closing(
                lambda: self._close_later(reason), lambda: self.abort(reason), self.context
            )

    async def _close_later(self, reason: str) -> None:
        if await self.deliver() and self.allows_pings:
            self._linger()  # the calls get a few seconds to finish, so that the client can log their rejection
            self.close(reason)
        elif not self.closed:
            self.abort(reason)

    def _linger(self) -> None:
        """Abort the connection if it has not closed within `_LINGER_S` seconds."""
        if self._timer is not None:
            self._timer.cancel()
        if not self._is_lost:
            self._timer = self.loop.call_later(_LINGER_S, self.abort, context=self.context)

    async def wait_closed(self) -> None:
        """Wait until the transport has closed."""
        # `link` only exists once the connection has been made.
        while not self._is_lost and hasattr(self, "link"):
            await self._changed.next_change()

    def connection_made(self, transport: Any) -> None:
        self._outflow = Outflow(transport)
        super().connection_made(transport)

    def buffer_updated(self, nbytes: int) -> None:
        if not self._has_settings and bytes(self._buffer[: min(nbytes, 6)]) == b"HTTP/1":
            self.abort("the server only supports HTTP/1; if it is an rpcfw server, start it with --grpc")
        if self.must_write:
            self.flush()
            if self.must_write:
                self.must_write = False
                self.write_headers()
        super().buffer_updated(nbytes)

    def connection_lost(self, exc: BaseException | None) -> None:
        super().connection_lost(exc)
        if self._timer is not None:
            self._timer.cancel()
        self._changed.notify()

    def on_settings(self, max_streams: int, max_header_bytes: int) -> None:
        self._has_settings = True
        self.max_header_bytes = max_header_bytes
        self._events.on_settings(max_streams)

    def on_settings_ack(self) -> None:
        self._events.on_settings_ack()

    def on_one_way_credit(self, size: int) -> None:
        self._events.on_one_way_credit(size)

    def on_ping_ack(self, data: bytes) -> None:
        self._awaits_ping_ack = False
        self.ping_progress.stop()
        self.unread -= self._ahead_of_ping
        self._changed.notify()
        if self.may_ping_at:  # the server counts from the arrival of the ping
            self.may_ping_at = self.read_at + self._min_interval_s

    def on_goaway(self, code: int, text: str) -> None:
        if code == ResetCode.ENHANCE_YOUR_CALM and text == "too_many_pings":
            # Double the interval, as in gRFC A8. Another connection may have raised the shared value further.
            self._keepalive.interval_s = slower_s = max(
                2 * self._min_interval_s, self._keepalive.interval_s or 0
            )
            message = (
                "%s sent too_many_pings; using keepalive_s=%g from now on. Check the server's ping policy"
            )
            logger.warning(message, self._events.peer, slower_s)
        default_reason = f"HTTP/2 error code {code}" if code else "the server is closing the connection"
        self._events.on_goaway(text or default_reason, is_error=code != ResetCode.NO_ERROR)

    def on_window_leak(self) -> None:
        self._events.on_window_leak()

    def on_finished(self) -> None:
        super().on_finished()
        self._linger()

    def on_lost(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self.ping_progress.stop()
        self._events.on_lost()
        if self.unread:
            self._warn_of_loss(len(self.unread), self.reason)
        if self._closing is not None:
            log_counts()  # of the lost one-way calls, because the program may exit next
        self._changed.notify()
