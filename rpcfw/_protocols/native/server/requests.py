"""How a server's connection runs calls: from a request to its handler, and from the result to a reply.

Plain requests are run here, or by the compiled core. Others are opened by `_open_unusual`, and run by the dispatcher.
What is over a limit is refused before any work is done. Handlers count until they have really ended, and not until
their stream was reset (the HTTP/2 rapid reset).
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Callable
from typing import Any

from msgspec.structs import astuple

from rpcfw._core.call import Call, enter_call
from rpcfw._core.codec import Encoded
from rpcfw._core.method_codec import codec_of
from rpcfw._core.reflection import DESCRIBE
from rpcfw._core.runtime.deadlines import Deadlines
from rpcfw._core.speedups.plain import PLAIN_REPLY, pack_reply
from rpcfw._protocols.dispatcher import Dispatcher, ServedMethod
from rpcfw._protocols.dispatcher.result_error import result_error
from rpcfw._protocols.dispatcher.tasks import STARTS_AT_ONCE, task_starter
from rpcfw._protocols.native.frame_writer import COPIED_BYTES
from rpcfw._protocols.native.server.exchange import MethodTable, ServerExchange
from rpcfw._protocols.native.server.refusals import asked_name, out_of_memory, too_many_calls, undecodable
from rpcfw._protocols.native.server.replies import ReplySender
from rpcfw._protocols.native.server.streams import ServerStreams
from rpcfw._protocols.native.session import Session
from rpcfw._protocols.native.streams import HELD_BYTES
from rpcfw._protocols.native.wire.frames import (
    END,
    END_METADATA,
    ERROR,
    METADATA,
    ONEWAY,
    PARTED,
    REFUSED,
    REPLY,
    RESET,
    TICKS_PER_S,
    UNALLOCATED,
    UNKEPT,
    pack_error,
    split_metadata,
)
from rpcfw.errors import Code, ProtocolError, RpcError

logger = logging.getLogger("rpcfw")

_FOREVER = math.inf
_KNOWN_METADATA_BYTES = 256
"""A connection remembers the last metadata up to this size, as the next call often has the same."""


class ServerRequests:
    """The calls of one client's connection."""

    def __init__(
        self,
        session: Session,
        table: MethodTable,
        dispatcher: Dispatcher,
        on_closed: Callable[[], None],
    ) -> None:
        """Begin without calls.

        Args:
            session: carries the frames.
            table: what is served.
            dispatcher: runs the calls, those of the server's other connections as well.
            on_closed: called once when the link is gone and no handler of it runs any more.
        """
        self.session = session
        self._loop = asyncio.get_running_loop()
        self._start_task = task_starter(self._loop)
        self._table = table
        self._entries = table.entries
        self._plain = table.plain
        self._dispatcher = dispatcher
        self._on_closed = on_closed
        self._exchanges: dict[int, ServerExchange] = {}
        self._deadlines = Deadlines(self._loop, self._deadlines_of_calls, self._expire)
        self._rested_at = self._loop.time()
        self._metadata = b""  # the last that came
        self._head = b""  # how a body with it begins; empty before the first
        self._max_streams = session.settings.max_streams
        self._silent = 0  # handlers of calls that want no reply
        self._streams = ServerStreams(session, self._exchanges)
        self.replies = ReplySender(session, dispatcher)
        self._compiled: Any = None  # what runs plain requests in the compiled core

    @property
    def running(self) -> int:
        """Handlers of this connection that have not ended."""
        return len(self._exchanges)

    @property
    def idle_since(self) -> float:
        """When the last call ended. Has no meaning while one runs."""
        return self._rested_at if self._compiled is None else max(self._compiled.last, self._rested_at)

    def expect_late(self) -> None:
        """Start the next handlers a turn of the loop later, since nothing has come for a while.

        What comes next may have been delayed by the network, with the RESET of a caller who has given up right behind
        its call. The handler of such a call then does not run at all.
        """
        self._start_task = self._start_later
        if self._compiled is not None:
            self._compiled.paused = True

    def _start_later(self, run: Any, **options: Any) -> asyncio.Task[Any]:
        self._loop.call_soon(self._start_at_once)
        return task_starter(self._loop, late=True)(run, **options)

    def _start_at_once(self) -> None:
        self._start_task = task_starter(self._loop)
        if self._compiled is not None:
            self._compiled.paused = False

    # requests

    def _request(self, flags: int, method: int, stream: int, extra: int, body: bytes | memoryview) -> None:
        exchanges, load, size = self._exchanges, self._dispatcher, len(body)
        if stream in exchanges:
            raise ProtocolError(f"stream {stream} is in use; stream ids only go up")
        entry, metadata = self._plain.get(method), None
        if (
            entry is not None
            and load.running < load.max_running
            and len(exchanges) < self._max_streams
            and size < HELD_BYTES
        ):
            if flags == END:
                metadata = b""
            elif flags == END_METADATA:
                head = self._head
                if head and type(body) is bytes and body.startswith(head):
                    metadata, body = self._metadata, body[len(head) :]
        if metadata is None or entry is None:
            opened = self._open_unusual(flags, method, stream, extra, body)
            if opened is None:
                return
            exchange, entry, call = opened
            deadline, run = call.deadline, load.run(exchange, entry, call)
        else:
            decode = entry.decode_record
            try:
                arguments = astuple(decode(body))
            except Exception as error:
                self._refuse(flags, stream, undecodable(entry.codec, error, body), entry, metadata)
                return
            deadline = self.session.heard_at + extra / TICKS_PER_S if extra else _FOREVER
            exchange = ServerExchange(self, entry.codec, stream, deadline=deadline)
            call = Call(entry.spec, arguments, deadline, metadata, None, exchange)
            run = self._run(exchange, entry, call, size)
        exchanges[stream] = exchange
        load.running += 1
        if deadline < self._deadlines.next_look:
            self._deadlines.watch(deadline)
        start = self._start_task
        task = start(run, loop=self._loop, name=entry.path)
        if exchange.task is not None:  # else it has ended already
            exchange.task = task
        if self._compiled is not None and not STARTS_AT_ONCE and not self._compiled.paused:
            # for this turn of the loop, as that handler has not begun, and calls keep their order
            self._compiled.paused = True
            self._loop.call_soon(self._start_at_once)

    def _open_unusual(
        self, flags: int, method: int, stream: int, extra: int, body: bytes | memoryview
    ) -> tuple[ServerExchange, ServedMethod, Call] | None:
        """Open any other call: with other metadata, streams or large arguments, by name, one-way, or over a limit.

        None when it is refused.
        """
        dispatcher, metadata, exchange, name = self._dispatcher, b"", None, ""
        entry = self._entries[method] if method < len(self._entries) else None
        try:
            if flags & UNKEPT:
                raise self._out_of_memory() if body == UNALLOCATED else dispatcher.no_memory()
            if flags & METADATA:
                whole = body
                metadata, body = split_metadata(body, self.session.settings.max_metadata_bytes)
                if len(metadata) <= _KNOWN_METADATA_BYTES:
                    self._metadata, self._head = metadata, bytes(whole[: len(whole) - len(body)])
            if entry is None:
                name = asked_name(method, metadata)
                entry = dispatcher.methods.get(name)
            if entry is None:
                raise RpcError(Code.UNIMPLEMENTED, f"there is no method {name!r} here", executed=False)
            if dispatcher.running >= dispatcher.max_running:
                raise dispatcher.overload()
            if self._is_full(flags):
                raise too_many_calls(self._max_streams)
            codec = entry.codec
            deadline = self.session.heard_at + extra / TICKS_PER_S if extra else _FOREVER
            exchange = ServerExchange(self, codec, stream, deadline=deadline)
            if len(body) >= HELD_BYTES:
                dispatcher.hold(exchange, len(body))
            try:
                if flags & PARTED:
                    arguments = codec.arguments.decode_parts(self.session.head, memoryview(body))
                else:
                    arguments = codec.arguments.decode(body)
            except MemoryError:
                raise self._out_of_memory() from None
            except Exception as error:
                raise undecodable(codec, error, self.session.head + body) from None
        except RpcError as error:
            if exchange is not None and exchange.held:
                dispatcher.budget.give(exchange.held)
            self._refuse(flags, stream, error, name if entry is None else entry, metadata)
            return None
        if not codec.is_unary:
            arguments = self._streams.open(exchange, stream, flags, arguments)
        call = Call(codec.spec, arguments, deadline, metadata, None, exchange)
        if dispatcher.observers:
            exchange.request_bytes = len(body) + (len(self.session.head) if flags & PARTED else 0)
            dispatcher.observe(exchange, call)
            for end in (exchange.receiver, exchange.sender):
                if end is not None:
                    end.traffic = exchange.observation
        if flags & ONEWAY:
            self._silence(exchange)
        return exchange, entry, call

    def _refuse(
        self, flags: int, stream: int, error: RpcError, asked: ServedMethod | str, metadata: bytes
    ) -> None:
        """Refuse a request for a method, or for the name of none."""
        if flags & ONEWAY:
            is_known = not isinstance(asked, str)
            path = asked if isinstance(asked, str) else asked.codec.path
            self._dispatcher.refuse(path, self.session.peer_name, error, known=is_known)
            return

        def send(error: RpcError) -> None:
            if not self.session.closed:
                self.session.writer.send(REPLY, END | ERROR | REFUSED, 0, stream, 0, pack_error(error))

        context = ServerExchange(self, codec_of(DESCRIBE), stream)
        self._dispatcher.explain(context, asked, metadata, error, send)

    def _silence(self, exchange: ServerExchange) -> None:
        """The client wants no reply, or no longer."""
        self._silent += not exchange.silent
        exchange.silent = True

    def _is_full(self, flags: int) -> bool:
        """Whether the client has as many calls in progress as it may when another one comes, with these flags.

        It does not count those that want no reply, since it cannot know when their handlers end. So up to the same
        number of them may run besides.
        """
        most, silent = self._max_streams, self._silent
        return len(self._exchanges) - min(silent, most) >= most or (bool(flags & ONEWAY) and silent >= most)

    def _out_of_memory(self) -> RpcError:
        error = out_of_memory()
        logger.warning("refused a call of %s: %s", self.session.peer_name, error.message)
        return error

    # handlers

    async def _run(self, exchange: ServerExchange, entry: ServedMethod, call: Call, size: int) -> None:
        """A plain call's task: as `Dispatcher.run`, in fewer instructions. `size` is that of the body that came."""
        enter_call(call)
        try:
            function = entry.function
            result = await (function(*call.arguments) if function is not None else entry.handler(call))
            try:
                encode = entry.encode
                body = encode(result)
            except Exception as error:
                raise result_error(entry.codec, entry.written, error, result) from None
        except BaseException as error:
            if await self._end_failed(exchange, entry, error):
                raise
            return
        if (
            type(body) is not bytes
            or len(body) >= COPIED_BYTES
            or exchange.reply_metadata is not None
            or exchange.silent
        ):
            await self._end_unusual(exchange, entry, body)
            return
        try:
            # as `FrameWriter.reply`, without the call
            writer = self.session.writer
            queue = writer.queue
            queue.append(pack_reply(len(body), PLAIN_REPLY, exchange.stream))
            queue.append(body)
            if len(queue) >= writer.batch:
                writer.flush()
            elif not writer.scheduled:
                writer.schedule()
        finally:  # as `Dispatcher.finish`, in fewer instructions
            dispatcher = self._dispatcher
            exchange.task = None
            dispatcher.running -= 1
            dispatcher.served += 1
            del self._exchanges[exchange.stream]
            if not self._exchanges:
                self._rest()

    async def _end_failed(self, exchange: ServerExchange, entry: ServedMethod, error: BaseException) -> bool:
        """A plain call has no result: tell its caller. Returns whether the error is to be raised further."""
        try:
            is_to_be_raised = self._dispatcher.failed(exchange, entry, error)
            if exchange.held and not is_to_be_raised:
                await self.replies.until_sent(exchange)
            return is_to_be_raised
        finally:
            self._dispatcher.finish(exchange)

    async def _end_unusual(self, exchange: ServerExchange, entry: ServedMethod, body: Encoded) -> None:
        """A plain call has a result that is large, has metadata with it, or is not wanted any more."""
        try:
            if not exchange.silent:
                self.replies.send(exchange, body)
        except BaseException as error:
            if await self._end_failed(exchange, entry, error):
                raise
            return
        try:
            if exchange.held:
                await self.replies.until_sent(exchange)
        finally:
            self._dispatcher.finish(exchange)

    def forget(self, exchange: ServerExchange) -> None:
        """A call has ended, and its handler."""
        del self._exchanges[exchange.stream]
        if exchange.silent:
            self._silent -= 1
        if exchange.receiver is not None:
            exchange.receiver.drop()
        if not self._exchanges:
            self._rest()

    def _rest(self) -> None:
        """No handler runs any more."""
        self._rested_at = self._loop.time()
        if self.session.closed:
            self._end()

    # calls that end early

    def _reset(self, flags: int, method: int, stream: int, extra: int, body: bytes | memoryview) -> None:
        exchange = self._exchanges.get(stream)
        if exchange is not None and exchange.sender is not None:
            exchange.sender.stop()
        if self.session.writer.drop(stream):
            self.session.writer.send(RESET, 0, 0, stream, int(Code.CANCELLED))
        if exchange is not None:
            self._silence(exchange)
            self._cancel(exchange)

    def _cancel(self, exchange: ServerExchange, *, insist: bool = False) -> None:
        self._dispatcher.cancel(exchange, insist=insist)

    def _deadlines_of_calls(self) -> list[tuple[int, float]]:
        return [(s, exchange.deadline) for s, exchange in self._exchanges.items() if not exchange.cancelled]

    def _expire(self, stream: int) -> None:
        self._cancel(self._exchanges[stream])

    def _end(self) -> None:
        self._deadlines.close()
        self._on_closed()
