"""Makes sure that a server has read the one-way calls of a connection before that connection closes.

If anything arrives at a closed socket, the kernel resets the connection, which discards the requests in transit. A
server handles frames in order, so its answer to a ping confirms all earlier requests.
"""

from __future__ import annotations

import asyncio
import math

from rpcfw._core.text.logs import get_logger
from rpcfw._protocols.calls.connection import DELIVERY_STALL_S, Closing, PooledConnection
from rpcfw._protocols.native.client.requests import ClientRequests
from rpcfw.errors import Code

logger = get_logger("rpcfw")

_IDLE_S = 5.0
"""After this time without a one-way call, a client counts as idle even if it has not heard from its server."""
_CROSSING_S = 0.25
"""A GOAWAY frame that is read this soon after a one-way call may have been sent before that call arrived."""


class OneWayDelivery(ClientRequests):
    """The part of a client connection that delays closing for its one-way calls."""

    _closing: Closing | None = None
    _crossed_at = -math.inf  # when a GOAWAY frame was read while a request may have been on its way

    @property
    def has_undelivered_calls(self) -> bool:
        """Whether closing now could discard one-way calls, apart from those on references."""
        if self.session.closed or self._is_confirmed():
            return False
        # An idle client does not wait. Its server has received all data, and has no reason to send any.
        is_recent = self._loop.time() - self._one_way_sent_at < _IDLE_S
        return bool(is_recent or self.farewell or self._pending or self.session.has_undelivered_data)

    def _is_confirmed(self) -> bool:
        """Return whether the server has answered a request or a ping that followed the latest one-way call."""
        if not self._unconfirmed_streams:
            return True
        later_replies = self.next_stream - self._unconfirmed_streams - len(self._pending)
        return later_replies > 0 or self.session.confirmed_at > self._one_way_sent_at

    def give_up(self, stream: int, code: Code, error: Exception | None = None) -> None:
        if self._unconfirmed_streams and stream in self._pending:
            self._unconfirmed_streams += 1  # it ends without a reply
        super().give_up(stream, code, error)

    async def deliver(self) -> bool:
        """Wait until the server has read the one-way calls that were sent. Return False if it has stopped reading."""
        is_read = not self.has_undelivered_calls or await self._confirm()
        for tunnel in self._undelivered_tunnels():
            is_read = is_read and await tunnel.deliver()
        return is_read

    async def _confirm(self) -> bool:
        next_stream = self.next_stream
        is_read = await self.session.is_read_by_peer(DELIVERY_STALL_S)
        if not is_read and not self.session.closed:
            self._warn_of_loss(f"it has not answered for {DELIVERY_STALL_S:g} s")
        if self.next_stream == next_stream:
            self._unconfirmed_streams = 0
        return is_read

    def _undelivered_tunnels(self) -> list[PooledConnection]:
        references = self.session.references
        if references is None or self.session.is_tunnel:
            return []
        return references.undelivered_tunnels()

    def _delay_closing(self, reason: str) -> bool:
        """Return False if the session can close now. Otherwise, close it after `deliver`."""
        if self._closing is None:
            if not self.has_undelivered_calls and not self._undelivered_tunnels():
                return False
            self._stop_accepting()
            session = self.session
            self._closing = Closing(
                lambda: self._close_later(reason), lambda: session.abort(reason), session.context
            )
        return self._closing.task is not asyncio.current_task()

    async def _close_later(self, reason: str) -> None:
        if await self.deliver():
            self.session.close(reason)
        else:
            self.session.abort(reason)

    def _note_goaway(self) -> None:
        """Ask for a confirmation if a GOAWAY frame may have crossed a one-way request."""
        if self._is_confirmed():
            return
        session = self.session
        # TCP's acknowledgment is no proof, because a proxy or a TLS server that has closed discards what it receives.
        is_recent = session.heard_at - self._one_way_sent_at < _CROSSING_S
        if is_recent or not session.is_acknowledged:
            self._crossed_at = session.heard_at
            session.beat()

    def _end_delivery(self, reason: str, error: BaseException | None) -> None:
        """Log the one-way calls that the end of the connection may have discarded."""
        self._cancel_exit_hook()
        self._closing = None  # it refers to this connection
        if self._is_confirmed():
            return
        # Unread data causes a reset. But the end looks clean if a request arrives after the server has closed.
        if self.farewell:  # only pings have followed it, and those may cross the end
            has_crossed = self.session.confirmed_at < self._crossed_at
        else:
            has_crossed = self.session.has_crossed_close
        if error is not None or has_crossed:
            self._warn_of_loss(reason)

    def _warn_of_loss(self, reason: str) -> None:
        logger.warning("the latest one-way calls to %s may be lost: %s", self.peer, reason)
