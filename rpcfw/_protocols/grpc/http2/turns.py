"""Lets the transfers of an HTTP/2 connection take turns.

ngh2 always sends the data of the oldest stream first, so on a full link, a newer call would never be answered. Large
messages, and streamed data on a busy link, therefore wait here, and are passed to ngh2 one turn at a time.

Only open streams alternate. A large message keeps its place until it is complete, because messages that alternate would
all finish last, and would all need the receiver's memory at the same time.
"""

from __future__ import annotations

import dataclasses
import itertools
from collections import deque
from collections.abc import Sequence
from typing import Final

import ngh2

_Trailers = Sequence[tuple[bytes, bytes]]

TURN_BYTES: Final = 256 * 1024


@dataclasses.dataclass(slots=True)
class _Transfer:
    """The data of a stream that ngh2 does not have yet, its total size, and the trailers that follow it."""

    parts: deque[bytes | memoryview] = dataclasses.field(default_factory=deque)
    size: int = 0
    trailers: _Trailers | None = None

    @property
    def is_large_message(self) -> bool:
        """Whether this is the rest of the stream, and needs more than one turn."""
        return self.trailers is not None and self.size > TURN_BYTES


class Turns:
    """The data that waits for its turn.

    Attributes:
        waiting: The data of each stream, in the order of the turns.
        stalled: The waiting streams whose window is used up. They are skipped, so that paused readers do not slow
            down every write. Remove a stream when its window may have grown.
    """

    __slots__ = ("_engine", "stalled", "waiting")

    def __init__(self, engine: ngh2.Connection) -> None:
        self._engine = engine
        self.waiting: dict[int, _Transfer] = {}
        self.stalled: set[int] = set()

    def add(self, stream: int, data: bytes, trailers: _Trailers | None) -> None:
        """Queue data behind the stream's earlier data. The stream ends unless `trailers` is None."""
        transfer = self.waiting.setdefault(stream, _Transfer())
        if data:
            transfer.parts.append(data)
        transfer.size += len(data)
        transfer.trailers = trailers

    def discard(self, stream: int) -> None:
        """Drop the data of a stream that has ended."""
        self.waiting.pop(stream, None)
        self.stalled.discard(stream)

    def size_of(self, stream: int) -> int:
        """Return the number of bytes of a stream that wait for a turn."""
        transfer = self.waiting.get(stream)
        return 0 if transfer is None else transfer.size

    def submit_next(self, max_bytes: int) -> int:
        """Pass ngh2 up to `max_bytes` from the streams whose turn it is, and return the size."""
        if len(self.stalled) == len(self.waiting):
            return 0
        # Large messages keep their place, so half of each turn goes to the other data first.
        others = [stream for stream in self._movable() if not self.waiting[stream].is_large_message]
        size = self._submit_from(others, max_bytes // 2)
        return size + self._submit_from(self._movable(), max_bytes - size)

    def _movable(self) -> list[int]:
        return [*itertools.filterfalse(self.stalled.__contains__, self.waiting)]

    def _submit_from(self, streams: list[int], max_bytes: int) -> int:
        size = 0
        for stream in streams:
            if size >= max_bytes:
                break
            try:
                # Skip a stream that has a whole turn unsent, because its window is used up. Waiting until ngh2 has
                # none of its data would cause short frames, after which the peer returns only half of its window.
                if self._engine.queued_body_size(stream) < TURN_BYTES:
                    size += self._submit(stream, max_bytes - size)
                elif self._has_no_window(stream):
                    self.stalled.add(stream)
            except ngh2.NGH2Error:  # the stream has closed
                self.discard(stream)
        return size

    def _has_no_window(self, stream: int) -> bool:
        try:
            return self._engine.stream_remote_window_size(stream) <= 0
        except ngh2.StreamUnavailableError:
            return False  # its headers are still queued, so no window update would release it

    def _submit(self, stream: int, max_bytes: int) -> int:
        """Pass ngh2 up to `max_bytes` of a stream, and return the size."""
        transfer = self.waiting[stream]
        size = 0
        while transfer.parts and size < max_bytes:
            part, room = transfer.parts.popleft(), max_bytes - size
            if len(part) > room:
                view = memoryview(part)
                transfer.parts.appendleft(view[room:])
                part = view[:room]
            size += len(part)
            self._engine.send_data(stream, part)
        transfer.size -= size
        if not transfer.parts:
            del self.waiting[stream]
            self._end(stream, transfer.trailers)
        elif transfer.trailers is None:
            self.waiting[stream] = self.waiting.pop(stream)  # its next turn comes last
        return size

    def _end(self, stream: int, trailers: _Trailers | None) -> None:
        if trailers:
            self._engine.send_trailers(stream, trailers)
        elif trailers is not None:
            self._engine.end_stream(stream)
