"""The per-call hot path in pure Python. The compiled core implements the same classes for the common cases.

Most classes here are base classes: `Splitter` of `FrameReader`, `WriteBatcher` of `FrameWriter`, `Counts` of
`Dispatcher`, `Receiver` of `Session`, and `PollPause` of `BusyPoller`. The subclass handles all other cases.
"""

from __future__ import annotations

import functools
import struct
from collections.abc import Callable
from types import MemberDescriptorType
from typing import Any, Final, Protocol

# of the frames, which rpcfw/_protocols/native/wire/frames.py describes
HEADER: Final = struct.Struct("<IBBHII")
REPLY: Final = 2
CHUNK: Final = 9
END: Final = 0x01

DIRECT_BYTES = 4096
"""An incomplete frame of at least this size is read straight into a buffer of its own."""
MAX_BATCH = 32
"""The largest number of frames that wait for one write."""
PARTS = 2
"""A frame waits as a header and a body: to join all parts of a write takes less time than to join these two first."""
_pack = HEADER.pack
pack_reply = struct.Struct("<IIQ").pack
"""The same header in three numbers, which take less time than six: length, type with flags, stream."""
PLAIN_REPLY = REPLY | END << 8

Header = tuple[int, int, int, int, int, int]
OnFrame = Callable[[int, int, int, int, bytes | memoryview], None]
"""Takes flags, method id, stream id, the last header field and the body of one frame."""


class OnFrames(Protocol):
    """Who takes the frames of each type: a list of 256 functions, one for each value of the type's byte."""

    def __getitem__(self, kind: int, /) -> OnFrame: ...


class Counts:
    """Handlers: how many run, have ended, and may run."""

    __slots__ = ("max_running", "running", "served")

    running: int
    served: int
    max_running: int


class CallCounts:
    """What is counted of a method's plain calls; `CallCounter` has the details.

    Attributes:
        quick_limit_s: a call that takes longer is more than counted.
    """

    __slots__ = ("begun", "quick", "quick_limit_s", "quick_s", "reply_bytes", "request_bytes")

    begun: int
    quick: int
    quick_s: float
    quick_limit_s: float
    request_bytes: int
    reply_bytes: int

    def replied(self, took_s: float, size: int, /) -> bool:
        """Count a result of this size. Returns False if the call was not quick: only its size is counted then."""
        self.reply_bytes += size
        if took_s > self.quick_limit_s:
            return False
        self.quick += 1
        self.quick_s += took_s
        return True


class Splitter:
    """Splits what was read into frames."""

    _rest: bytes
    _assemblies: dict[int, Any]
    _scratch: memoryview
    _peek: memoryview
    """The beginning of `_scratch`."""
    _body: memoryview | None
    _after_large: bool
    """Whether a large message has just ended, as another one may follow: then only its beginning is read to `_peek`."""
    _closed: bool
    _greeted: bool
    max_frame_bytes: int

    def _split(self, data: bytes, handlers: OnFrames) -> int:
        """Give each whole frame to its handler, and keep the rest. Returns how many there were."""
        position, frames, unpack = 0, 0, HEADER.unpack_from
        size, limit, assemblies = len(data), self.max_frame_bytes, self._assemblies
        header_bytes = HEADER.size
        last = size - header_bytes
        surely_fine = size if size <= limit else 0  # a frame that ends before this is whole, and not too long
        if not self._greeted:
            self._greet(data)
        while True:
            # a comparison and a jump: one instruction here, two at the end of a loop
            if position > last:
                break
            length, kind, flags, method, stream, extra = unpack(data, position)
            start = position + header_bytes
            position = start + length
            if position > surely_fine:
                if length > limit:
                    self._too_long(length)
                if position > size:
                    if length >= DIRECT_BYTES:
                        header = length, kind, flags, method, stream, extra
                        self._begin_direct(header, memoryview(data)[start:])
                    else:
                        self._rest = data[start - header_bytes :]
                    return frames
            if assemblies or kind == CHUNK:
                frames += self._within(
                    (length, kind, flags, method, stream, extra), data[start:position], handlers
                )
            else:
                handlers[kind](flags, method, stream, extra, data[start:position])
                frames += 1
            if self._closed:  # by a handler
                return frames
        self._rest = data[position:]
        return frames

    def _greet(self, data: bytes) -> None:
        """Check the first bytes."""
        raise NotImplementedError

    def _too_long(self, length: int) -> None:
        """Refuse a frame."""
        raise NotImplementedError

    def _begin_direct(self, header: Header, first: memoryview) -> None:
        """Have the rest of a frame read to where its body belongs."""
        raise NotImplementedError

    def _within(self, header: Header, body: bytes, handlers: OnFrames) -> int:
        """Take a whole frame that is a chunk, or comes while messages arrive in chunks."""
        raise NotImplementedError


class PollPause:
    """The part of a `BusyPoller` that each write and read passes while it does not poll.

    Attributes:
        left: the number of writes until it considers polling again.
    """

    __slots__ = ("left",)

    left: int


class Receiver:
    """Takes what the link brings, as an `asyncio.BufferedProtocol`.

    Attributes:
        heard_at: when the peer last said anything, by the loop's clock.
        closed: nothing is taken any more.
        writer: sends what follows from it.
    """

    __slots__ = ("_frame_bytes", "_handlers", "_loop", "_poller", "_reader", "_resources", "closed", "heard_at",
                 "writer")  # fmt: skip

    _frame_bytes: int
    """As the last read brought them: tells how many frames the next one brings."""
    _handlers: list[OnFrame]
    _loop: Any
    _poller: Any
    _reader: Any
    _resources: Any
    closed: bool
    heard_at: float
    writer: Any

    def get_buffer(self, sizehint: int) -> memoryview:
        """Where the link writes what comes next."""
        target: memoryview = self._reader.target()
        return target

    def buffer_updated(self, nbytes: int) -> None:
        """It has written this number of bytes there."""
        if self.closed:  # TLS still delivers while it shuts down
            return
        self.heard_at = self._loop.time()
        self._poller.heard()
        self.writer.expect(nbytes // self._frame_bytes, alone=self._resources.links == 1)
        frames = self._reader.received(nbytes, self._handlers)
        if frames:
            self._frame_bytes = nbytes // frames + 1
        if not frames or self.writer.congested:
            self._look_after_read()

    def _look_after_read(self) -> None:
        """No frame is whole yet, or the peer has broken a rule, or reads too slowly."""
        raise NotImplementedError


class WriteBatcher:
    """Joins frames into few writes.

    Attributes:
        queue: what waits to be written: of each frame its header, then its body.
        batch: it is written when it has this number of parts,
        scheduled: and at the end of the turn, if that was arranged.
        congested: the link's buffer is full.
    """

    __slots__ = (
        "_closed",
        "_context",
        "_link",
        "_loop",
        "_pacer",
        "_poller",
        "_sent",
        "_vectored",
        "_write_parts",
        "batch",
        "congested",
        "queue",
        "scheduled",
    )  # fmt: skip

    queue: list[Any]
    batch: int
    scheduled: bool
    congested: bool
    _sent: int
    _vectored: bool
    _closed: bool
    _loop: Any
    _context: Any
    _link: Any
    _pacer: Any
    _poller: Any
    _write_parts: Any

    def send_small(self, kind: int, flags: int, method: int, stream: int, extra: int, body: bytes) -> None:
        """The same for who knows that the body has less than `COPIED_BYTES`."""
        queue = self.queue
        queue.append(_pack(len(body), kind, flags, method, stream, extra))
        queue.append(body)
        if len(queue) >= self.batch:
            self.flush()
        elif not self.scheduled:
            self.schedule()

    def reply(self, stream: int, body: bytes) -> None:
        """Queue a plain result of less than `COPIED_BYTES`: `send_small` for what servers send most."""
        queue = self.queue
        queue.append(pack_reply(len(body), PLAIN_REPLY, stream))
        queue.append(body)
        if len(queue) >= self.batch:
            self.flush()
        elif not self.scheduled:
            self.schedule()

    def flush(self) -> None:
        """Write what is queued, unless the link has asked to wait."""
        if self.congested or not self.queue:
            return
        self._sent += len(self.queue) // PARTS
        if self._sent > MAX_BATCH:
            self.batch = MAX_BATCH * PARTS
        if self._closed:
            self.queue.clear()
            return
        self._poller.expect()
        queue, self.queue = self.queue, []
        if self._vectored:
            self._vectored = False
            self._write_parts([part for part in queue if part])
        else:
            self._link.write(b"".join(queue))

    def schedule(self) -> None:
        """Write at the end of the turn."""
        self.scheduled = True
        self._loop.call_soon(self._end_turn, context=self._context)

    def _end_turn(self) -> None:
        self.scheduled = False
        self.flush()


class PendingDeposits:
    """The part of a `RetryBudget` that every call changes, so that the compiled core can do it.

    Attributes:
        untold: calls that are not deposited yet.
    """

    __slots__ = ("untold",)

    untold: int


class Pool:
    """The connections to an endpoint.

    Attributes:
        sole: the connection of a pool of one, while it takes calls.
    """

    __slots__ = ("sole",)

    sole: Any


class NodeLoad:
    """The part of a node's `Statistics` that each call reads or changes."""

    __slots__ = ("_bucket_ends", "consecutive_failures", "decay_s", "in_flight", "peak_s", "seen_at", "successes",
                 "total_s")  # fmt: skip

    _bucket_ends: float
    consecutive_failures: int
    decay_s: float
    in_flight: int
    peak_s: float
    seen_at: float
    successes: int
    total_s: float


def better_of(pair: tuple[Any, Any, NodeLoad, NodeLoad], same_s: float) -> Any:
    """The better one of two nodes, which stand before their statistics; None where it takes more to find that out.

    As usual with many calls, they differ only in latency and calls in progress. Latencies that were measured within
    `same_s` seconds are compared as they are.
    """
    better, worse, one, two = pair
    load, other = one.peak_s, two.peak_s
    if (
        load
        and other
        and better.weight == worse.weight > 0
        and not one.consecutive_failures
        and not two.consecutive_failures
        and -same_s < two.seen_at - one.seen_at < same_s
    ):
        return worse if other * (two.in_flight + 1) < load * (one.in_flight + 1) else better
    return None


def record_success(statistics: Any, now: float, latency_s: float) -> None:
    """A call in progress has succeeded: see `Statistics.succeeded`."""
    statistics.in_flight -= 1
    statistics.succeeded(now, latency_s)


class Stub:
    """What a stub knows of its calls."""

    __slots__ = ("_client", "_default_timeout_s", "_handler", "_loop", "_metadata", "_named_calls",
                 "_reply_metadata", "_route", "_thread", "_timeout_s")  # fmt: skip

    _client: Any
    _default_timeout_s: Any
    _handler: Any
    _loop: Any
    _metadata: Any
    _named_calls: int
    _reply_metadata: Any
    _route: Any
    _thread: Any
    _timeout_s: Any


class Caller:
    """A client's connection, as far as every call passes it. The plain form of that is `ClientRequests.begin`."""

    _idle_since: float
    """When the last call has ended."""
    _encoded: Any
    """What `begin` has encoded of a call that it has not begun."""
    _quiet_s: float
    """It leaves a call to Python where the peer has said nothing for this long."""

    def begin(self, call: Any, now: float) -> Any:
        """Begin a plain call, in the compiled form alone: its future, or None if there is more to it."""
        raise NotImplementedError


def state_of(thing: Any, plain: type) -> tuple[dict[str, Any] | None, dict[str, Any]]:
    """What ``__getstate__`` returns: the object's dictionary, and its slots. `plain` is its base class in Python."""
    cls: Any = type(thing)
    slots = {name: getattr(thing, name) for name in _slots(cls, plain) if hasattr(thing, name)}
    return getattr(thing, "__dict__", None), slots


@functools.lru_cache(maxsize=1024)
def _slots(cls: type, plain: type) -> tuple[str, ...]:
    classes = [vars(each) for each in (*cls.__mro__, plain) if "__slots__" in vars(each)]
    return tuple({name: None for own in classes for name in own if type(own[name]) is MemberDescriptorType})
