"""The interface of observers, which are told of calls: metrics, traces and access logs.

Clients and servers take them as ``observers=[...]``. Without observers none of this runs. How they are told is in
`observation`, `client` and `server`. After gRPC's stats handlers and stream tracers.
"""

from __future__ import annotations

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
    """Which view of a call an observer gets."""

    CLIENT = "client"
    """The whole call, as the code that made it sees it, with all attempts."""
    ATTEMPT = "attempt"
    """One attempt of a client. A call that is retried or hedged has several."""
    SERVER = "server"
    """The call being served."""


class ObservedCall(msgspec.Struct, eq=False):
    """One call, or one attempt at it, from its beginning to its end.

    Attributes:
        call: what is called, with its deadline and metadata. On a client, `send_metadata` in `Observer.begin` changes
            what is sent.
        side: the view that this is.
        began_at: seconds of the loop's clock.
        ended_at: the same; 0 while it is in progress.
        peer: the address of the other side. On the client it is that of the node which took the call last, and known
            when an attempt ends.
        number: of the attempt, from 1; 0 for what is no attempt.
        request_bytes: of the encoded arguments, streams included; 0 where they were never encoded.
        reply_bytes: of the encoded result, streams included.
        items_sent: items this side has sent on the call's stream.
        items_received: items it has received.
        code: how it ended; None while it is in progress, and for success.
        error: what the handler raised, or what the caller is given; None for success.
        refused: no handler ran: bad arguments, a limit, an unknown method or a middleware.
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
        """How long it took; 0 while it is in progress."""
        return max(0.0, self.ended_at - self.began_at) if self.ended_at else 0.0

    def send_metadata(self, metadata: Metadata) -> None:
        """Send these with the call. Works in `Observer.begin` on the client's sides; a server has none to send."""
        self.send_packed(pack_metadata(metadata))

    def send_packed(self, metadata: bytes) -> None:
        """`send_metadata` for what is a msgpack map already: nearly free for a call that has no metadata yet."""
        call = self.call
        if call.metadata_bytes:
            metadata = pack_metadata({**call.metadata, **unpack_metadata(metadata)})
        self.call = msgspec.structs.replace(call, metadata_bytes=metadata)


@dataclasses.dataclass(frozen=True, slots=True)
class RefusedRequest:
    """A request that no method could be found for, or whose arguments or size did not fit: there is no `Call`.

    Attributes:
        path: the method that was asked for, ``shop.Orders/get``; as the peer wrote it where there is no such method.
        peer: who asked.
        code: what it was told.
        message: the same in words.
        known: whether the server has that method; a label made of an unknown one would let strangers fill the memory.
    """

    path: str
    peer: str
    code: Code
    message: str
    known: bool


QUICK_S = 0.005
"""Calls that take less than this number of seconds are only counted; see `CallCounter`."""


class CallCounter(CallCounts, abc.ABC):
    """Counts the plain calls of one method: those without streams.

    The client or server adds to the attributes directly, since calling `succeeded` each time would cost more.

    Attributes:
        begun: calls that have begun.
        quick: calls that had a result within `quick_limit_s`, which is `QUICK_S` by default.
        quick_s: the sum of their durations.
        request_bytes: the size of the arguments of all calls.
        reply_bytes: the size of their results.
    """

    __slots__ = ()

    def __init__(self) -> None:
        self.begun = self.quick = self.request_bytes = self.reply_bytes = 0
        self.quick_s, self.quick_limit_s = 0.0, QUICK_S

    def __getstate__(self) -> tuple[Any, dict[str, Any]]:
        return state_of(self, plain.CallCounts)

    @abc.abstractmethod
    def succeeded(self, took_s: float) -> None:
        """A call had a result, after more than `quick_limit_s`."""

    @abc.abstractmethod
    def failed(self, took_s: float, code: Code, error: BaseException, *, refused: bool) -> None:
        """A call failed. `ObservedCall` describes the arguments."""


class Observer:
    """Sees the calls of a client or a server. Derive from it, and define the methods that you need.

    All of them run on the event loop. An exception that one raises is logged, and the call goes on.

    Attributes:
        sides: the views it wants; all by default. A view that no observer wants costs nothing.
    """

    sides: Collection[Side] = frozenset(Side)

    def attach(self, owner: Any) -> Observer:
        """Called when a `Server` or `Client` is made with it. Returns the observer for that one, usually `self`."""
        return self

    def counter(self, method: MethodSpec) -> CallCounter | None:
        """A counter for the plain calls of a method, for observers that only count. Asked for once for each method.

        Counting costs a tenth of what `begin` and `end` cost. None, the default, has these called for every call.
        Define them in any case: they are told of calls with streams, large messages and other extras.
        """
        return None

    def skip(self, call: Call) -> Call | None:
        """Whether this observer skips a call. Called before `begin`; None, the default, means that it does not.

        To skip the call and its attempts, return the call to make: the same, or one with other metadata. On a server
        this runs in the context of the handler.
        """
        return None

    def begin(self, seen: ObservedCall) -> Any:
        """A call begins. What this returns is given to the others as `token`.

        Context variables that are set here are seen by `end`. On the server the handler sees them, too; on the client
        they are seen by `begin` of the call's attempts, and not by the caller.
        """

    def item(self, seen: ObservedCall, token: Any, *, sent: bool) -> None:
        """An item of a stream was sent, or received."""

    def end(self, seen: ObservedCall, token: Any) -> None:
        """The call has ended, whatever came of it. It runs in the context of `begin`."""

    def refuse(self, refused: RefusedRequest) -> None:
        """A server refused a request before there was a call."""
