"""Plain requests run by the compiled core, and what it leaves to Python: calls that are looked at, wait, or fail."""

from __future__ import annotations

import math
from contextvars import Context
from typing import TYPE_CHECKING, Any

from rpcfw._core.call import Call
from rpcfw._core.codec import Encoded, size_of
from rpcfw._core.observers.observation import Observation, exact_clock
from rpcfw._core.observers.observer import CallCounter, Side
from rpcfw._core.observers.server import ServerObservers
from rpcfw._core.speedups import choice
from rpcfw._protocols.dispatcher import ServedMethod
from rpcfw._protocols.dispatcher.tasks import may_nest
from rpcfw._protocols.native.server.exchange import ServerExchange
from rpcfw._protocols.native.wire.frames import TICKS_PER_S

if TYPE_CHECKING:
    from rpcfw._protocols.native.server.connection import ServerConnection


def compiled_requests(connection: ServerConnection, looking: ServerObservers | None = None) -> Any:
    """The handler of a connection's REQUEST frames that runs plain calls in the core; None where there is none.

    A simulated loop starts handlers in its own way.

    Args:
        connection: leaves them to it.
        looking: those who count its calls, if anybody does.
    """
    if choice.compiled is None or hasattr(connection._loop, "start_task") or may_nest():
        return None
    return choice.compiled.Requests(
        connection=connection,
        unusual=_Unusual(connection, looking),
        fallback=connection._request,
        session=connection.session,
        exchanges=connection._exchanges,
        methods=connection._table.compiled,
        loop=connection._loop,
        counts=connection._dispatcher,
        max_streams=connection._max_streams,
        looking=looking,
        counters=looking.counters if looking is not None and looking.counts else None,
        skips_served=None if looking is None else looking.skips_served,
        max_metadata=connection.session.settings.max_metadata_bytes,
        clock=exact_clock(connection._loop) if looking is not None and looking.times else None,
    )


class _Unusual:
    """What the core calls."""

    __slots__ = ("_connection", "_looking")

    def __init__(self, connection: ServerConnection, looking: ServerObservers | None) -> None:
        self._connection = connection
        self._looking = looking

    def call_of(
        self,
        entry: ServedMethod,
        stream: int,
        arguments: tuple[Any, ...],
        metadata: bytes,
        ticks: int,
        heard_at: float,
    ) -> Call:  # six, as a call has them
        """A call as others see it: somebody asks for it."""
        deadline = heard_at + ticks / TICKS_PER_S if ticks else math.inf
        exchange = ServerExchange(self._connection, entry.codec, stream, deadline=deadline)
        return Call(entry.spec, arguments, deadline, metadata, None, exchange)

    def tell(self, call: Call, size: int, context: Context) -> None:
        """Tell observers that a call begins. This runs in the context of its handler, and `conclude` will, too."""
        looking = self._looking
        assert looking is not None
        exchange, peer = _exchange_of(call), self._connection.session.peer_name
        exchange.context = context
        exchange.observation = seen = Observation(
            call, Side.SERVER, looking.clock(), 0.0, peer, 0, size, observers=looking.told
        )
        seen.begin()

    def goes_on(self, call: Call, task: Any) -> None:
        """The handler waits for something: from now on its call is among those that may be cancelled."""
        connection = self._connection
        exchange: ServerExchange = call.server_context  # type: ignore[assignment]  # of `call_of`
        exchange.task = task
        connection._exchanges[exchange.stream] = exchange
        if call.deadline < connection._deadlines.next_look:
            connection._deadlines.watch(call.deadline)
        if connection.session.closed:  # by the handler
            connection._silence(exchange)
            exchange.orphaned = True
            connection._loop.call_soon(connection._cancel, exchange)

    def conclude(
        self,
        entry: ServedMethod,
        call: Call,
        result: Any,
        body: Encoded | None,
        error: BaseException | None,
        begun: tuple[float, int],
    ) -> None:  # six, as the core has them
        """The handler has ended, and more is to be done than to send a small result.

        `body` is the result as it is sent, None where it could not be encoded. `begun` is when the call began, if
        somebody wants to know, and the size of its arguments.
        """
        connection, exchange = self._connection, _exchange_of(call)
        if exchange.context is not None:
            context, exchange.context = exchange.context, None
            try:
                context.run(self.conclude, entry, call, result, body, error, begun)
            finally:
                error = None  # as below
            return
        if exchange.stream not in connection._exchanges:  # it has not waited
            self.goes_on(call, False)
        exchange.task = False
        counter = self._looking.counters.get(entry) if self._looking is not None else None
        try:
            if error is not None:
                raise error
            if body is None:
                body = entry.encoded(result)
            if not exchange.silent:
                connection.replies.send(exchange, body)
            if exchange.observation is not None:
                exchange.observation.reply_bytes = size_of(body)
            if self._looking is not None and counter is not None:
                self._looking.replied(counter, size_of(body), begun[0])
        except BaseException as problem:
            if self._failed(entry, call, problem, counter, begun):
                connection._start_task(_raised(problem), loop=connection._loop, name=entry.path)
        finally:
            error = None  # whose traceback has this frame: a reference cycle
        if exchange.held:
            sending = connection._start_task(
                self._until_sent(exchange), loop=connection._loop, name=entry.path
            )
            if exchange.task is not None:  # else it has ended already
                exchange.task = sending
        else:
            connection._dispatcher.finish(exchange)

    def _failed(
        self,
        entry: ServedMethod,
        call: Call,
        error: BaseException,
        counter: CallCounter | None,
        begun: tuple[float, int],
    ) -> bool:
        """Tell the caller, and who looks at its calls. Returns whether the error is to be raised further."""
        connection, exchange, looking = self._connection, _exchange_of(call), self._looking
        if looking is None or not looking.times:
            return connection._dispatcher.failed(exchange, entry, error)
        seen, (began, size) = exchange.observation, begun
        if seen is None:  # it learns how the call has failed
            peer = connection.session.peer_name
            seen = Observation(call, Side.SERVER, began, 0.0, peer, 0, size, observers=looking.told)
            exchange.observation = seen
            if looking.tells_failures:
                seen.begin()
        is_to_be_raised = connection._dispatcher.failed(exchange, entry, error)
        if seen.code is not None and counter is not None:
            looking.failed(counter, looking.clock() - began, seen.code, error, refused=seen.refused)
        del seen  # which has the error, whose traceback has this frame: a reference cycle
        return is_to_be_raised

    async def _until_sent(self, exchange: ServerExchange) -> None:
        try:
            await exchange.until_sent()
        finally:
            self._connection._dispatcher.finish(exchange)


def _exchange_of(call: Call) -> ServerExchange:
    exchange = call.server_context
    assert isinstance(exchange, ServerExchange)
    return exchange


async def _raised(error: BaseException) -> None:
    """An error that is nobody's business but the loop's, as that of a task."""
    raise error
