"""A server's connection whose observers need not be told of every call: plain ones are counted, or passed over."""

from __future__ import annotations

from rpcfw._core.call import Call, enter_call
from rpcfw._core.codec import Encoded, size_of
from rpcfw._core.observers.observation import Observation
from rpcfw._core.observers.observer import Side
from rpcfw._core.observers.server import ServerObservers
from rpcfw._protocols.dispatcher import ServedMethod
from rpcfw._protocols.dispatcher.result_error import result_error
from rpcfw._protocols.native.frame_writer import COPIED_BYTES
from rpcfw._protocols.native.server.compiled_requests import compiled_requests
from rpcfw._protocols.native.server.connection import ServerConnection
from rpcfw._protocols.native.server.exchange import ServerExchange
from rpcfw._protocols.native.wire.frames import METADATA_HEAD_BYTES, REQUEST


class CountedConnection(ServerConnection):
    """As `ServerConnection`, with a quick look at each plain call.

    Attributes:
        looking: who looks; see `look`.
    """

    looking: ServerObservers

    def look(self, looking: ServerObservers) -> None:
        """Have these look at the calls. Once, before the first."""
        self.looking = looking
        if looking.skip is None or looking.skips_served is not None:
            self._compiled = compiled_requests(self, looking)
            if self._compiled is not None:
                self.session.replace_handler(REQUEST, self._compiled)

    async def _run(self, exchange: ServerExchange, entry: ServedMethod, call: Call, size: int) -> None:
        """As `ServerConnection._run`, and count it."""
        looking, counter, began = self.looking, None, 0.0
        if looking.counts:
            counter = looking.counters.get(entry) or looking.counter(entry)
            if counter is None:
                exchange.request_bytes = _of_arguments(call, size)
                self._dispatcher.observe(exchange, call)
                return await self._dispatcher.run(exchange, entry, call)
        enter_call(call)
        dispatcher = self._dispatcher
        if looking.times:
            began = looking.clock()
        if counter is not None:
            counter.begun += 1
            counter.request_bytes += _of_arguments(call, size) if call.metadata_bytes else size
        if looking.skip is not None:
            try:
                skipped = looking.skip(call)
            except Exception:  # it is logged when the observer is told of the call, and fails again
                skipped = None
            if skipped is None:
                exchange.observation = self._observed(call, size, looking.clock())
                exchange.observation.begin()
        body: Encoded
        try:
            try:
                function, encode = entry.function, entry.encode
                result = await (function(*call.arguments) if function is not None else entry.handler(call))
                try:
                    body = encode(result)
                except Exception as error:
                    raise result_error(entry.codec, entry.written, error, result) from None
                small = body if type(body) is bytes and len(body) < COPIED_BYTES else None
                if exchange.silent:
                    pass
                elif small is not None and exchange.reply_metadata is None:
                    self.session.writer.reply(exchange.stream, small)
                else:
                    self.replies.send(exchange, body)
                if counter is not None:
                    looking.replied(counter, size_of(body) if small is None else len(small), began)
                if exchange.observation is not None:
                    exchange.observation.reply_bytes = size_of(body)
            except BaseException as error:
                seen = exchange.observation
                if seen is None and looking.times:  # it learns how the call has failed
                    exchange.observation = seen = self._observed(call, size, began)
                    if looking.tells_failures:
                        seen.begin()
                is_to_be_raised = dispatcher.failed(exchange, entry, error)
                if counter is not None and seen is not None and seen.code is not None:
                    took_s = looking.clock() - began
                    looking.failed(counter, took_s, seen.code, error, refused=seen.refused)
                del seen  # which has the error, whose traceback has this frame: a reference cycle
                if is_to_be_raised:
                    raise
            if exchange.held:
                await self.replies.until_sent(exchange)
        finally:
            if exchange.observation is not None or exchange.held or exchange.silent:
                dispatcher.finish(exchange)
            else:  # the same in fewer instructions
                exchange.task = None
                dispatcher.running -= 1
                dispatcher.served += 1
                del self._exchanges[exchange.stream]
                if not self._exchanges:
                    self._rest()

    def _observed(self, call: Call, size: int, began: float) -> Observation:
        looking = self.looking
        peer = self.session.peer_name
        size = _of_arguments(call, size)
        return Observation(call, Side.SERVER, began, 0.0, peer, 0, size, observers=looking.told)


def _of_arguments(call: Call, size: int) -> int:
    """How many bytes of a request's body are arguments."""
    return size - len(call.metadata_bytes) - METADATA_HEAD_BYTES if call.metadata_bytes else size
