"""Counts the cancelled streams that a proxy may still count toward its limit on concurrent streams.

nginx counts such a stream until it has written its queued frames. It would refuse a call that takes the stream's place,
and that call could not be resent. The client therefore sends empty settings, whose acknowledgment follows those frames.
Unlike pings, settings are not limited by a gRPC server's policy.
"""

import asyncio
from collections.abc import Callable
from typing import Final

from rpcfw._protocols.grpc.http2.link import Http2Link

_MAX_WAIT_S: Final = 5.0
"""After this time, the streams are not counted any more. Keepalive only detects a dead peer if calls can start."""


class CancelledStreams:
    """The cancelled streams of one connection.

    Args:
        link: The connection.
        on_change: Called when `count` has changed.

    Attributes:
        count: The number of streams that new calls must not use yet.
    """

    def __init__(self, link: Http2Link, on_change: Callable[[], None]) -> None:
        self.count = 0
        self._link = link
        self._on_change = on_change
        self._awaits_ack = True  # at first, that of the settings in the handshake
        self._confirmed_by_ack = 0  # the part of `count` that was cancelled before those settings were sent
        self._timer: asyncio.TimerHandle | None = None

    def add(self) -> None:
        """Count a stream that has just been reset."""
        self.count += 1
        self._update()

    def on_settings_ack(self) -> None:
        """Free the streams that were cancelled before the acknowledged settings."""
        self._awaits_ack = False
        self.stop_timer()
        if self.count:
            self.count -= self._confirmed_by_ack
            self._update()

    def stop_timer(self) -> None:
        """Cancel the timeout. Call this when the connection is lost."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _update(self) -> None:
        if self.count and not self._awaits_ack:
            self._awaits_ack = True
            self._confirmed_by_ack = self.count
            self._link.send_empty_settings()
        if self.count and self._timer is None:
            self._timer = self._link.loop.call_later(_MAX_WAIT_S, self._give_up, context=self._link.context)
        self._on_change()

    def _give_up(self) -> None:
        self._timer = None
        self.count = self._confirmed_by_ack = 0
        self._on_change()
