"""The observer interface, used for metrics, tracing and access logs.

Pass observers to a client or server with ``observers=[...]``. Without observers, none of this code runs. The modules
`observation`, `client` and `server` deliver the notifications. Modelled on gRPC's stats handlers and stream tracers.
"""

import abc
import dataclasses
import enum
from collections.abc import Collection
from typing import Any

import msgspec

from rpcfw._core.call import Call
from rpcfw._core.interface import MethodSpec
from rpcfw._core.metadata import Metadata, pack_metadata, unpack_metadata
from rpcfw._core.speedups import CallCounts, plain
from rpcfw._core.speedups.plain import state_of
from rpcfw.errors import Code


class Side(enum.Enum):
    """The scope of an observation: a client call, a single attempt of that call, or a server call."""

    CLIENT = "client"
    """A whole call on the client, including all of its attempts."""
    ATTEMPT = "attempt"
    """A single attempt on the client. A call that is retried or hedged has several."""
    SERVER = "server"
    """A call being handled by the server."""


class ObservedCall(msgspec.Struct, eq=False):
    """The information about a call or attempt that is passed to an `Observer`.

    Attributes:
        call: The call, including its deadline and metadata. On a client, use `send_metadata` in `Observer.begin` to add
            metadata.
        side: Whether this is a client call, a client attempt or a server call.
        began_at: The start time, in seconds on the event loop's clock.
        ended_at: The end time on the same clock, or 0 while the call is in progress.
        peer: The remote address. On a client, this is the last node tried, and is known once an attempt ends.
        number: The attempt number, starting at 1, or 0 if this is not an attempt.
        request_bytes: The encoded size of the arguments, including streams. 0 if they were never encoded.
        reply_bytes: The encoded size of the result, including streams.
        items_sent: The number of stream items that this side has sent.
        items_received: The number of stream items that this side has received.
        code: The error code, or None if the call succeeded or is still in progress.
        error: The exception that the handler raised or that the caller received, or None on success.
        refused: Whether the call was rejected before the handler ran, because of invalid arguments, a limit, an unknown
            method or middleware.
    """

    call: Call
    side: Side
    began_at: float
    ended_at: float = 0.0
    peer: str = ""
    number: int = 0
    request_bytes: int = 0
    reply_bytes: int = 0
    items_sent: int = 0
    items_received: int = 0
    code: Code | None = None
    error: BaseException | None = None
    refused: bool = False

    @property
    def duration_s(self) -> float:
        """The duration of the call in seconds, or 0 while it is in progress."""
        return max(0.0, self.ended_at - self.began_at) if self.ended_at else 0.0

    def send_metadata(self, metadata: Metadata) -> None:
        """Add metadata to the outgoing call. Only has an effect in `Observer.begin` on a client."""
        self.send_packed(pack_metadata(metadata))

    def send_packed(self, metadata: bytes) -> None:
        """Add metadata that is already encoded as a msgpack map. This is very fast if the call has no metadata yet."""
        call = self.call
        if call.metadata_bytes:
            metadata = pack_metadata({**call.metadata, **unpack_metadata(metadata)})
        self.call = msgspec.structs.replace(call, metadata_bytes=metadata)


@dataclasses.dataclass(frozen=True, slots=True)
class RefusedRequest:
    """A request that the server rejected early, because of an unknown method, invalid arguments or a size limit.

    Attributes:
        path: The requested method, such as ``shop.Orders/get``. For an unknown method, this is the peer's raw input.
        peer: The caller's address.
        code: The error code sent to the caller.
        message: The error message sent to the caller.
        known: Whether the method exists. Do not use unknown paths as metric labels, because any client could then
            exhaust the server's memory.
    """

    path: str
    peer: str
    code: Code
    message: str
    known: bool


QUICK_S = 0.005
"""The default threshold in seconds below which `CallCounter` aggregates calls instead of recording each one."""


class CallCounter(CallCounts, abc.ABC):
    """Counts the unary calls of one method.

    The client or server updates the attributes directly, which is faster than calling `succeeded` for every call.

    Attributes:
        begun: The number of calls started.
        quick: The number of calls that succeeded within `quick_limit_s`, which defaults to `QUICK_S`.
        quick_s: The total duration of the quick calls.
        request_bytes: The total size of the arguments of all calls.
        reply_bytes: The total size of the results of all calls.
    """

    __slots__ = ()

    def __init__(self) -> None:
        self.begun = self.quick = self.request_bytes = self.reply_bytes = 0
        self.quick_s, self.quick_limit_s = 0.0, QUICK_S

    def __getstate__(self) -> tuple[Any, dict[str, Any]]:
        return state_of(self, plain.CallCounts)

    @abc.abstractmethod
    def succeeded(self, took_s: float) -> None:
        """Record a successful call that took longer than `quick_limit_s`."""

    @abc.abstractmethod
    def failed(self, took_s: float, code: Code, error: BaseException, *, refused: bool) -> None:
        """Record a failed call. See `ObservedCall` for the meaning of the arguments."""


class Observer:
    """Base class for monitoring the calls of a client or server. Override the methods that you need.

    All methods run on the event loop. If one raises an exception, it is logged and the call continues.

    Attributes:
        sides: The sides to observe. Defaults to all. A side that has no observers adds no overhead.

    Example:
        ```python
        class SlowCalls(rpcfw.Observer):
            def end(self, seen, token):
                if seen.duration_s > 1:
                    print(seen.call.method.path, seen.duration_s)

        server = rpcfw.serve(Shop(), observers=[SlowCalls()])
        ```
    """

    sides: Collection[Side] = frozenset(Side)
    _creates_spans = False
    """Whether the observer creates OpenTelemetry server spans."""
    _is_default = False
    """Whether `opentelemetry-instrument` has added the observer."""

    def attach(self, owner: Any) -> Observer:
        """Return the observer to use for a new `Server` or `Client`, usually `self`."""
        return self

    def counter(self, method: MethodSpec) -> CallCounter | None:
        """Return a `CallCounter` for a method's unary calls, or None to be notified of every call.

        This is called once per method. Override it if you only need to count calls, because a counter is about ten
        times cheaper than `begin` and `end`. Those two methods are still called for some calls, such as streaming calls
        and calls with large messages, so you must implement them too.
        """
        return None

    def skip(self, call: Call) -> Call | None:
        """Decide whether to ignore a call. This method is called before `begin`.

        Return None to observe the call, which is the default. To ignore the call and all of its attempts, return the
        `Call` object or a copy with modified metadata.

        On a server, this method runs in the handler's context.
        """
        return None

    def begin(self, seen: ObservedCall) -> Any:
        """Handle the start of a call. The return value is passed to `item` and `end` as `token`.

        Context variables that you set here are visible in `end`. On a server, they are also visible in the handler. On
        a client, they are visible in `begin` for the call's attempts, but not to the caller.
        """

    def item(self, seen: ObservedCall, token: Any, *, sent: bool) -> None:
        """Handle a stream item that was sent or received."""

    def end(self, seen: ObservedCall, token: Any) -> None:
        """Handle the end of a call, whether it succeeded or failed. This runs in the same context as `begin`."""

    def refuse(self, refused: RefusedRequest) -> None:
        """Handle a request that the server rejected before creating a `Call`."""
