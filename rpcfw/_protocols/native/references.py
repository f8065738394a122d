"""Sends and receives messages that contain references, and the REFERENCE frames that keep track of them.

A reference lets its holder call an object that stays with its owner, at the other end of the connection. The owner
keeps the object until the holder releases it, so a reference in a message that is never decoded would leak.

The receiver decodes such a message as soon as it arrives, or never. After the message, the sender lists its references
in a SETTLE frame. The receiver releases the ones that it has not seen, such as those in the reply to a cancelled call.
"""

import asyncio
import copy
import enum
import functools
import struct
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from typing import Any, Final, Protocol

import msgspec

from rpcfw._core.codec import MessageError, Plan
from rpcfw._core.method_codec import MethodCodec
from rpcfw._core.references import UNSENDABLE_REFERENCE, current_scope
from rpcfw._protocols.calls.connection import PooledConnection
from rpcfw._protocols.native.frame_writer import COPIED_BYTES, FrameWriter
from rpcfw._protocols.native.wire.frames import REFERENCE
from rpcfw.errors import InterfaceError, ProtocolError

Sent = list[tuple[int, Any]]
"""The references in a message: each new ID, or 0 if the receiver owns the object, and the object."""

_ID: Final = struct.Struct("<Q")
# One ID fewer keeps the body below `COPIED_BYTES`, so that it is sent as a small frame.
_IDS_PER_FRAME: Final = COPIED_BYTES // _ID.size - 1


class Action(enum.IntEnum):
    """The meaning of a REFERENCE frame, which is in its flags."""

    SETTLE = 0  # the owner lists the IDs that it has created for earlier messages
    RELEASE = 1  # the holder lists the IDs that it no longer needs
    TO_OWNER = 2  # bytes of a tunnel, which is the nested connection that carries calls on references
    TO_HOLDER = 3  # bytes of a tunnel, in the other direction
    ENDING = 4  # the server is shutting down


class ReferenceTable(Protocol):
    """The references that the two ends of a connection hold, as the native protocol uses them."""

    returned: list[int]
    """The IDs of this end's own objects that the peer has passed back in the most recently decoded message."""

    @property
    def is_in_use(self) -> bool:
        """Whether the connection must stay open for its references."""
        ...

    def export(self, target: Any, interface: type) -> tuple[str, int]:
        """Return the token for an object, and its new ID or 0 if the peer owns the object."""
        ...

    def sent_back(self, proxy: Any) -> None:
        """Allow a proxy to be released again, because the message that returns it to its owner has been written."""

    def keep(self, numbers: Sequence[int]) -> Callable[[float], None]:
        """Delay the cleanup of exported objects. Return a function that ends the delay after a number of seconds."""
        ...

    def keep_returned(self, kept: dict[int, Callable[[float], None]]) -> None:
        """Delay the cleanup of the objects in `returned` that have cleanup hooks.

        `kept` belongs to one call. Each object that is not in it yet is added, with the function that ends its delay.
        """

    def resolve(self, token: str, interface: type) -> Any:
        """Return the proxy or the local object for a token."""

    def on_frame(self, action: int, number: int, body: bytes) -> None:
        """Handle a REFERENCE frame. `number` is its stream field."""

    def on_congestion(self, is_congested: bool) -> None:
        """Pause or resume the calls on references."""

    @property
    def backlog(self) -> int:
        """The number of bytes that the tunnels have queued."""
        ...

    def is_stalled(self, timeout_s: float) -> bool:
        """Return whether an incoming message in a tunnel has made no progress for `timeout_s` seconds."""
        ...

    def undelivered_tunnels(self) -> list[PooledConnection]:
        """Return the connections in tunnels whose one-way calls the peer may not have read."""
        ...

    def shut_down(self) -> None:
        """Ask the client to disconnect once its calls have finished, even if it holds references."""

    def close(self, reason: str) -> None:
        """Release all references, because the connection has closed."""


def send_ids(writer: FrameWriter, action: Action, ids: Sequence[int]) -> None:
    """Send a list of reference IDs in as many frames as necessary."""
    for start in range(0, len(ids), _IDS_PER_FRAME):
        writer.send(REFERENCE, action, 0, 0, 0, b"".join(map(_ID.pack, ids[start : start + _IDS_PER_FRAME])))


def ids_in(body: bytes) -> Iterable[int]:
    """Return the reference IDs in a frame. Raises ProtocolError if the frame is invalid."""
    if len(body) % _ID.size:
        raise ProtocolError(
            f"the size of a list of references must be a multiple of {_ID.size}, got {len(body)}"
        )
    return (number for (number,) in _ID.iter_unpack(body))


class _Encoding:
    """The `ReferenceScope` of one outgoing message."""

    def __init__(self, table: ReferenceTable, sent: Sent) -> None:
        self._table, self._sent = table, sent
        self._objects: dict[str, Any] = {}
        self._failure: Exception | None = None

    def encode(self, plan: Plan, value: Any) -> Any:
        """Encode a message. Raises MessageError, or one of `UNSENDABLE_REFERENCE`."""
        try:
            encoded = _in_scope(self, plan.encode, value)
        except Exception as error:
            references = {id(target) for _, target in self._sent}
            raise self._failure or plan.encoding_error(error, value, references) from None
        else:
            if self._failure is not None:
                raise self._failure
            return encoded
        finally:
            self._failure = None  # its traceback refers to this object

    def export(self, target: Any, interface: type) -> str:
        if self._failure is not None and (token := _placeholder(target)) in self._objects:
            return token  # the export of this object has already failed
        try:
            token, number = self._table.export(target, interface)
        except (InterfaceError, *UNSENDABLE_REFERENCE) as error:
            # Do not raise yet. An object's cleanup hooks only run if it is exported and then released, so the encoder
            # must reach the remaining objects. `encode` raises the first failure afterwards.
            token = _placeholder(target)
            if self._failure is None:
                self._failure = MessageError(str(error)) if isinstance(error, InterfaceError) else error
        else:
            self._sent.append((number, target))
        self._objects[token] = target
        return token

    def resolve(self, token: str, interface: type) -> Any:
        if token not in self._objects:  # the sender decodes some messages itself, to validate them
            raise ValueError(f"expected an object that implements {interface.__name__}")
        return self._objects[token]


class LinkedCodecs:
    """Creates the codecs that can send and receive references over one session."""

    def __init__(self, table: ReferenceTable, writer: FrameWriter) -> None:
        self._table, self._writer = table, writer
        self._loop = asyncio.get_running_loop()
        self._last_exported: list[int] = []
        self.last_encoded: set[int] = set()  # the `id()` of each object in the latest message or item

    def keep_last(self) -> Callable[[float], None]:
        """Delay the cleanup of the objects in the arguments that were just encoded, so that a retry can send them.

        Return a function that ends the delay after a number of seconds.
        """
        return self._table.keep(self._last_exported)

    def keep_last_after(self, reply: asyncio.Future[Any], delay_s: Callable[[Any], float]) -> None:
        """Delay the cleanup of the objects in the arguments that were just encoded, once a streamed reply ends.

        If the stream fails, a retry may send the same objects again, so their cleanup hooks must not have run yet.

        Args:
            reply: completes when the stream ends.
            delay_s: receives the stream's error or None, and returns the delay, which is 0 if no retry can follow.
        """
        # Bind the IDs now, because the next message replaces `_last_exported`.
        keep = functools.partial(self._table.keep, self._last_exported)

        def on_end(done: asyncio.Future[Any]) -> None:
            # A cancelled call is not retried, and `exception()` would raise CancelledError.
            if not done.cancelled():
                release_after = keep()
                release_after(delay_s(done.exception()))

        reply.add_done_callback(on_end)

    def skip_arguments(self) -> None:
        """Prepare for a call whose arguments are only decoded after authentication.

        The table's `returned` still lists the objects of the previous message, because decoding has not reset it.
        Clear the list, or `keep_received` would keep those unrelated objects alive during this call.
        """
        self._table.returned.clear()

    def keep_received(self, items: Plan | None) -> tuple[Plan | None, Callable[[], None]]:
        """Delay the cleanup of this end's objects in the arguments that were just decoded, and in the call's stream.

        Return the plan that decodes the stream, and a function to call when the call has ended.
        """
        # Even without objects, `keep` marks the table as in use. The connection then stays open during the call, whose
        # result may have references. The key is 0 because no object has that key.
        kept = {0: self._table.keep(())}
        self._table.keep_returned(kept)

        def decode(plan: Plan, data: Any) -> Any:
            batch = plan.decode(data)
            self._table.keep_returned(kept)
            return batch

        def release() -> None:
            for release_after in kept.values():
                release_after(0.0)

        return items and msgspec.structs.replace(items, decode=functools.partial(decode, items)), release

    def link(self, codec: MethodCodec) -> MethodCodec:
        """Return a copy of a method's codec for this session."""
        linked = copy.copy(codec)
        linked.is_plain = False
        linked.arguments, linked.result = self._plan(codec.arguments), self._plan(codec.result)
        linked.decode_result = linked.decode_small = linked.result.decode
        linked.encode_call = (
            linked.arguments.encode if codec.stream_index is None else linked.encode_without_stream
        )
        linked.items_in = codec.items_in and self._items(codec.items_in)
        linked.items_out = codec.items_out and self._items(codec.items_out)
        return linked

    def _plan[P: Plan](self, plan: P) -> P:
        decoders = [name for name in ("decode", "decode_small", "decode_record") if hasattr(plan, name)]
        changes: dict[str, Any] = {
            name: functools.partial(self._decode, getattr(plan, name)) for name in decoders
        }
        return msgspec.structs.replace(plan, encode=functools.partial(self._encode_message, plan), **changes)

    def _items(self, plan: Plan) -> Plan:
        return msgspec.structs.replace(
            self._plan(plan), open_stream=functools.partial(self._open_stream, plan)
        )

    def _decode(self, decode: Callable[[Any], Any], data: Any) -> Any:
        self._table.returned.clear()
        return _in_scope(self._table, decode, data)

    def _encode_message(self, plan: Plan, value: Any) -> Any:
        """Encode arguments or a result. The caller passes the message to the writer, or drops it, without waiting."""
        sent: Sent = []
        try:
            return _Encoding(self._table, sent).encode(plan, value)
        finally:
            self._last_exported = [number for number, _ in sent if number]
            self.last_encoded = {id(target) for _, target in sent}
            if sent:
                self._loop.call_soon(self._settle, sent)

    def _open_stream(self, plan: Plan) -> tuple[Callable[[Any], Any], Callable[[int | None], None]]:
        """Return an item encoder for a new stream, and a function to call with the number of items sent or dropped."""
        unsent: deque[Sent] = deque()

        def encode_item(item: Any) -> Any:
            unsent.append([])
            try:
                return _Encoding(self._table, unsent[-1]).encode(plan, item)
            finally:
                self.last_encoded = {id(target) for _, target in unsent[-1]}

        def on_sent(count: int | None) -> None:
            # Settle the references in the oldest `count` items. None means all items, because the stream has ended.
            self._settle(
                [each for _ in range(len(unsent) if count is None else count) for each in unsent.popleft()]
            )

        return encode_item, on_sent

    def _settle(self, sent: Sent, streams: list[int] | None = None) -> None:
        """Send SETTLE for a message's references, and allow the proxies that it sent back to be released.

        SETTLE and RELEASE must not overtake the message, which may still be being written in chunks. This method
        therefore waits for each stream that is sending now, and is called again with the remaining `streams`.
        """
        streams = self._writer.sending() if streams is None else streams
        while sent and streams:
            if self._writer.is_sending(stream := streams.pop()):
                self._writer.when_sent(stream, functools.partial(self._settle, sent, streams))
                return
        send_ids(self._writer, Action.SETTLE, [number for number, _ in sent if number])
        for number, target in sent:
            # 0 marks a proxy that was sent back to its owner.
            if not number:
                self._table.sent_back(target)


def _placeholder(target: object) -> str:
    """Return the token for an object that could not be exported. A message with such a token is never sent."""
    return f"{id(target)}!"


def _in_scope(scope: Any, function: Callable[[Any], Any], argument: Any) -> Any:
    reset = current_scope.set(scope)
    try:
        return function(argument)
    finally:
        current_scope.reset(reset)
