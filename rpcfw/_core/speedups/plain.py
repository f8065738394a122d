"""Pure Python versions of the performance-critical classes that the C extension implements.

Most classes here are base classes: `Splitter` of `FrameReader`, `WriteBatcher` of `FrameWriter`, `Counts` of
`Dispatcher`, `Receiver` of `Session`, and `PollPause` of `BusyPoller`. The subclass handles all other cases.
"""

import functools
import math
import struct
from collections.abc import Callable
from types import MemberDescriptorType
from typing import Any, Final, Protocol

# Frame constants. See rpcfw/_protocols/native/wire/frames.py.
HEADER: Final = struct.Struct("<IBBHII")
REPLY: Final = 2
CHUNK: Final = 9
END: Final = 0x01

DIRECT_BYTES = 4096
"""An incomplete frame of at least this size is read directly into its own buffer."""
MAX_BATCH = 32
"""The maximum number of frames in one batch."""
PARTS = 2
"""The number of queue entries per frame: header and body. Joining them only at write time is faster."""
_pack = HEADER.pack
# This has the same 16 bytes as `HEADER`. The second "I" covers the type, flags and method ID, and "Q" covers the stream
# ID and extra field. The method ID and extra field are the high bytes of these numbers, and so are zero.
pack_reply = struct.Struct("<IIQ").pack
"""Packs a reply header from three numbers, which is faster than six: length, type with flags, and stream ID."""
PLAIN_REPLY = REPLY | END << 8

Header = tuple[int, int, int, int, int, int]
"""The length, type, flags, method ID, stream ID and extra field of a frame."""
OnFrame = Callable[[int, int, int, int, bytes | memoryview], None]
"""A frame handler. Takes the flags, method ID, stream ID, extra field and body."""


class OnFrames(Protocol):
    """The frame handlers, indexed by frame type. Usually a list of 256 functions."""

    def __getitem__(self, kind: int, /) -> OnFrame: ...


class Counts:
    """Tracks the number of running and finished handlers, and holds the concurrency limit."""

    __slots__ = ("max_running", "running", "served", "stopped", "wants_slots")

    running: int
    served: int
    max_running: int
    stopped: bool
    """Whether the dispatcher has cancelled its running calls to shut down."""
    wants_slots: bool
    """Whether one-way requests are waiting for a running call to end."""


class CallCounts:
    """The counters for a method's unary calls. See `CallCounter` for details.

    Attributes:
        quick_limit_s: the maximum duration of a quick call. Slower calls are recorded individually.
    """

    __slots__ = ("begun", "quick", "quick_limit_s", "quick_s", "reply_bytes", "request_bytes")

    begun: int
    quick: int
    quick_s: float
    quick_limit_s: float
    request_bytes: int
    reply_bytes: int

    def replied(self, took_s: float, size: int, /) -> bool:
        """Record a successful call whose result has `size` bytes.

        Return False if the call was slower than `quick_limit_s`, in which case the caller must record its duration.
        """
        self.reply_bytes += size
        if took_s > self.quick_limit_s:
            return False
        self.quick += 1
        self.quick_s += took_s
        return True


class Splitter:
    """Splits received bytes into frames."""

    _rest: bytes
    """The start of a frame that the last read did not complete."""
    _assemblies: dict[int, Any]
    """The chunked messages that are being received, by stream ID."""
    _scratch: memoryview
    """The buffer that the transport normally reads into."""
    _peek: memoryview
    """The beginning of `_scratch`."""
    _body: memoryview | None
    """The separate buffer of a large body that is being received, or None."""
    _after_large: bool
    """Whether a large message has just ended, so that the next read is limited to `_peek`.

    If another large message follows, most of its body can then be read into its own buffer instead of being copied.
    """
    _closed: bool
    _greeted: bool
    """Whether `_greet` has accepted the first bytes of the connection."""
    max_frame_bytes: int

    def _split(self, data: bytes, handlers: OnFrames) -> int:
        """Pass each complete frame to its handler and buffer the rest. Returns the number of frames."""
        position, frames, unpack = 0, 0, HEADER.unpack_from
        size, limit, assemblies = len(data), self.max_frame_bytes, self._assemblies
        header_bytes = HEADER.size
        last_header_at = size - header_bytes
        # If the whole read is within the limit, so is each complete frame in it. Otherwise, check every frame.
        check_beyond = size if size <= limit else 0
        if not self._greeted:
            self._greet(data)
        while True:
            # Testing here takes one instruction, while a loop condition would take two.
            if position > last_header_at:
                break
            length, kind, flags, method, stream, extra = unpack(data, position)
            start = position + header_bytes
            position = start + length
            if position > check_beyond:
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
            if self._closed:  # closed by a handler
                return frames
        self._rest = data[position:]
        return frames

    def _greet(self, data: bytes) -> None:
        """Validate the first bytes that the peer sends on a new connection."""
        raise NotImplementedError

    def _too_long(self, length: int) -> None:
        """Reject an oversized frame."""
        raise NotImplementedError

    def _begin_direct(self, header: Header, first: memoryview) -> None:
        """Start reading the rest of a frame directly into its final buffer."""
        raise NotImplementedError

    def _within(self, header: Header, body: bytes, handlers: OnFrames) -> int:
        """Handle a chunk, or any frame that arrives while a chunked message is being received."""
        raise NotImplementedError


class PollPause:
    """Counts the socket writes that remain before busy polling may resume."""

    # left: the number of writes remaining before the poller checks whether to resume polling.

    __slots__ = ("left",)

    left: int


class Receiver:
    """The receiving side of an `asyncio.BufferedProtocol`.

    Attributes:
        heard_at: the loop time at which data was last received.
        closed: whether the session has closed. Further data is ignored.
        writer: the connection's frame writer.
    """

    __slots__ = ("_frame_bytes", "_handlers", "_loop", "_poller", "_reader", "_resources", "closed", "heard_at",
                 "writer")  # fmt: skip

    _frame_bytes: int
    """The average frame size of the last read, used to estimate the number of frames in the next."""
    _handlers: list[OnFrame]
    _loop: Any
    _poller: Any
    _reader: Any
    _resources: Any
    closed: bool
    heard_at: float
    writer: Any

    def get_buffer(self, sizehint: int) -> memoryview:
        """Return the buffer for the next read."""
        target: memoryview = self._reader.target()
        return target

    def buffer_updated(self, nbytes: int) -> None:
        """Process `nbytes` bytes that were read into the buffer."""
        if self.closed:  # TLS still delivers while it shuts down
            return
        self.heard_at = self._loop.time()
        self._poller.heard()
        # The writer sizes its batches by the number of incoming frames. `links` counts the open connections.
        self.writer.expect(nbytes // self._frame_bytes, alone=self._resources.links == 1)
        frames = self._reader.received(nbytes, self._handlers)
        if frames:
            # Adding 1 keeps this divisor above zero.
            self._frame_bytes = nbytes // frames + 1
        if not frames or self.writer.congested:
            self._look_after_read()

    def _look_after_read(self) -> None:
        """Check for protocol errors and backpressure after a read.

        This is called if the read contained no complete frame, or if the write buffer is full.
        """
        raise NotImplementedError


class WriteBatcher:
    """Batches frames into as few writes as possible.

    Attributes:
        queue: the header and body of each frame waiting to be written.
        batch: the queue length that triggers a write.
        scheduled: whether a write is scheduled for the end of this loop iteration.
        congested: whether the transport's write buffer is full.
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
    """The number of frames written since the last read. `FrameWriter.expect` resets it."""
    _vectored: bool
    """Whether `FrameWriter` has queued a large body, so that the buffers must be written without joining them."""
    _closed: bool
    _loop: Any
    _context: Any
    _link: Any
    _pacer: Any
    _poller: Any
    _write_parts: Any

    def send_small(self, kind: int, flags: int, method: int, stream: int, extra: int, body: bytes) -> None:
        """Queue a frame. The body must be smaller than `COPIED_BYTES`."""
        queue = self.queue
        queue.append(_pack(len(body), kind, flags, method, stream, extra))
        queue.append(body)
        if len(queue) >= self.batch:
            self.flush()
        elif not self.scheduled:
            self.schedule()

    def reply(self, stream: int, body: bytes) -> None:
        """Queue a unary result smaller than `COPIED_BYTES`. This is a faster special case of `send_small`."""
        queue = self.queue
        queue.append(pack_reply(len(body), PLAIN_REPLY, stream))
        queue.append(body)
        if len(queue) >= self.batch:
            self.flush()
        elif not self.scheduled:
            self.schedule()

    def flush(self) -> None:
        """Write the queued frames, unless the transport's write buffer is full."""
        if self.congested or not self.queue:
            return
        self._sent += len(self.queue) // PARTS
        # `FrameWriter.expect` only adjusts the batch size on a read. After many frames without one, use full batches.
        if self._sent > MAX_BATCH:
            self.batch = MAX_BATCH * PARTS
        if self._closed:
            self.queue.clear()
            return
        self._poller.expect()  # may start busy polling for the peer's response
        queue, self.queue = self.queue, []
        if self._vectored:
            self._vectored = False
            # Omit empty bodies. Some versions of asyncio hang on them; see `transport/vectored.py`.
            self._write_parts([part for part in queue if part])
        else:
            self._link.write(b"".join(queue))

    def schedule(self) -> None:
        """Schedule a write for the end of this loop iteration."""
        self.scheduled = True
        self._loop.call_soon(self._end_turn, context=self._context)

    def _end_turn(self) -> None:
        self.scheduled = False
        self.flush()


class PendingDeposits:
    """The base class of `RetryBudget`, with a call counter that the C extension can increment directly."""

    # untold: the number of calls that have not been credited to the retry budget yet.

    __slots__ = ("untold",)

    untold: int


class Pool:
    """The base class of the `Channel` connection pool, with the attributes that the C extension reads."""

    # sole: the pool's only connection. Set only if the pool size is 1 and the connection accepts calls.

    __slots__ = ("sole",)

    sole: Any


class NodeLoad:
    """The load statistics of a server, which the load balancer uses on every call.

    The subclass `rpcfw.balancer.statistics.Statistics` documents the attributes.
    """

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


def pair_of(nodes: Any, drawn: int) -> tuple[Any, Any, Any, Any]:
    """Choose two different nodes, and return them followed by their statistics. `drawn` is 30 random bits."""
    count = len(nodes)
    # Each half of `drawn` is a fraction of 2**15, which is scaled to an index.
    first = (drawn >> 15) * count >> 15
    # Pick one of the remaining nodes. A negative index counts from the end.
    second = first - 1 - ((drawn & 0x7FFF) * (count - 1) >> 15)
    one, two = nodes[first], nodes[second]
    return one, two, one.statistics, two.statistics


def better_of(pair: tuple[Any, Any, NodeLoad, NodeLoad], same_s: float) -> Any:
    """Return the less loaded of two servers, or None if a more detailed comparison is needed."""
    # `pair` holds the two nodes followed by their statistics. This covers the common case under load, in which the
    # nodes differ only in latency and calls in progress. Latencies measured within `same_s` seconds of each other are
    # compared without decay.
    first, second, first_load, second_load = pair
    # A latency of 0 means that the server has not been measured yet.
    first_s, second_s = first_load.peak_s, second_load.peak_s
    if (
        first_s
        and second_s
        and first.weight == second.weight > 0
        and not first_load.consecutive_failures
        and not second_load.consecutive_failures
        and -same_s < second_load.seen_at - first_load.seen_at < same_s
    ):
        if second_s * (second_load.in_flight + 1) < first_s * (first_load.in_flight + 1):
            return second
        return first
    return None


_MAX_DOUBLINGS = 10


def load_of(node: Any, now: float, unknown_s: float) -> float:
    """Return a server's load as `PowerOfTwo` defines it. If its latency is unknown, use `unknown_s`."""
    weight: float = node.weight
    if weight <= 0:
        return math.inf
    statistics, in_flight = node.statistics, node.in_flight
    # Each consecutive failure doubles the load.
    load: int = (in_flight + 1) << min(statistics.consecutive_failures, _MAX_DOUBLINGS)
    latency_s: float = statistics.latency_s(now)
    if in_flight and latency_s and statistics.picked_at > statistics.seen_at:
        # No call has finished since the last pick. The estimate decays over time, so a stalled server would appear ever
        # faster. Use the estimate without decay, or the time since the pick if that is longer.
        latency_s = max(statistics.peak_s, now - statistics.picked_at)
    if latency_s:
        return latency_s * load / weight
    # An idle server without failures is preferred, so that its latency gets measured.
    return 0.0 if load == 1 else unknown_s * load / weight


def record_success(statistics: Any, now: float, latency_s: float) -> None:
    """Decrement a server's count of in-flight calls, and record the latency of a successful call."""
    statistics.in_flight -= 1
    statistics.succeeded(now, latency_s)


class Stub:
    """The base class of client proxies for a service, with the attributes that are read on every call.

    The subclass in `_protocols/calls/stub.py` sets the attributes.
    """

    __slots__ = ("_client", "_default_timeout_s", "_handler", "_loop", "_metadata", "_naming",
                 "_reply_metadata", "_route", "_timeout_s")  # fmt: skip

    _client: Any
    _default_timeout_s: Any
    _handler: Any
    _loop: Any
    _metadata: Any
    _naming: Any
    _reply_metadata: Any
    _route: Any
    _timeout_s: Any


class Caller:
    """The base class of a client connection, with the state needed to send a request from the C extension."""

    _idle_since: float
    """The time at which the last call ended."""
    _encoded: Any
    """The body of a call that `begin` encoded but did not send."""
    _small_bytes: int
    """The largest request that `begin` copies. The C extension also sends single frames under 64 KiB."""
    _quiet_s: float
    """If the peer has been silent for this long, the C extension checks that the connection is still open."""

    def begin(self, call: Any, now: float) -> Any:
        """Send a small unary request and return a future for its reply.

        Return None if the call must be sent by the Python code instead. Only the C extension implements this method.
        """
        raise NotImplementedError


def state_of(thing: Any, plain: type) -> tuple[dict[str, Any] | None, dict[str, Any]]:
    """Return an object's `__dict__` and slot values, for use in `__getstate__`."""
    # `plain` is the pure Python version of the object's base class. It supplies the names of the base's attributes,
    # because the C version has no `__slots__` in which `copy` and `pickle` could find them.
    cls: Any = type(thing)
    slots = {name: getattr(thing, name) for name in slots_of(cls, plain) if hasattr(thing, name)}
    return getattr(thing, "__dict__", None), slots


@functools.lru_cache(maxsize=1024)
def slots_of(cls: type, plain: type) -> tuple[str, ...]:
    """Return the names of the slots of a class whose pure Python base class is `plain`."""
    classes = [vars(each) for each in (*cls.__mro__, plain) if "__slots__" in vars(each)]
    return tuple({name: None for own in classes for name in own if type(own[name]) is MemberDescriptorType})


def append_pair(pairs: list[Any], *pair: object) -> None:
    """Append the two other arguments to a list, as a tuple. The HTTP parser calls this for each header."""
    pairs.append(pair)
