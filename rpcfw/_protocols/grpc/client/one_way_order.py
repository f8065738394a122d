"""Keeps a one-way call from overtaking an earlier one that has already returned to its caller.

Such a call returns while the last part of a large request may still wait for its stream's window. A request that fits
into its own window would arrive first. Waiting before that request is sent would cost its caller a round trip, so only
its end waits. A server starts a handler when its request has ended.
"""

from __future__ import annotations

from collections import deque

from rpcfw._protocols.grpc.http2.link import Http2Link, RawHeaders


class OneWayOrder:
    """The one-way requests of a connection that must end in order.

    Attributes:
        queue: Their streams. The first one has unsent data, or had some at the last write.
    """

    __slots__ = ("_unended", "queue")

    def __init__(self) -> None:
        self.queue: deque[int] = deque()
        self._unended: set[int] = set()  # the streams whose end waits

    def request(self, link: Http2Link, headers: RawHeaders, data: bytes) -> int:
        """Send a one-way request, and return its stream like `Http2Link.request`."""
        if not self.queue or len(data) > link.peer_window_bytes:
            return link.request(headers, data, is_last=True, keeps_order=True)
        stream = link.request(headers, data, is_last=False)
        if stream:
            self.queue.append(stream)
            self._unended.add(stream)
        return stream

    def on_return(self, link: Http2Link, stream: int) -> None:
        """Make later requests wait for the rest of a large one, whose call is about to return."""
        if link.unsent(stream) and stream not in self._unended:
            self.queue.append(stream)

    def is_held(self, stream: int) -> bool:
        """Return whether the end of a request waits for earlier requests."""
        return stream in self._unended

    def advance(self, link: Http2Link) -> None:
        """End the requests whose predecessors have been written. Call this after each write."""
        while self.queue and not link.unsent(self.queue[0]):
            self.queue.popleft()
            if self.queue and self.queue[0] in self._unended:
                self._unended.remove(self.queue[0])
                link.send_last(self.queue[0])
