"""Tells observers of calls, in a way that an observer's error never breaks a call.

On a client two handlers do that: the outermost one of the stack for whole calls, and one below all middleware for
attempts. On a server the dispatcher does. The interface is in `observer`.
"""

from __future__ import annotations

import asyncio
import contextvars
import functools
import time
from collections.abc import Callable, Sequence
from typing import Any

import msgspec

from rpcfw._core.call import Call, Handler, Recover, RetryableHandler
from rpcfw._core.checks.arguments import check_instance, check_objects, shown
from rpcfw._core.items import WatchedItems, through
from rpcfw._core.observers.observer import ObservedCall, Observer, RefusedRequest, Side
from rpcfw._core.text.logs import get_logger
from rpcfw.errors import Code, RpcError

logger = get_logger("rpcfw")

_LOGGED_EVERY_S = 60.0
"""The errors of one observer are logged at most once in this number of seconds."""


class Observers:
    """The observers of one side of a client's or a server's calls.

    Attributes:
        each: the observers that want to see that side.
        clock: the loop's time, to the microsecond.
        counts_items: an observer wants to be told of each item of a stream.
    """

    __slots__ = ("_logged", "clock", "counts_items", "each", "side")

    def __init__(self, observers: Sequence[Observer], side: Side) -> None:
        self.each = tuple(observer for observer in observers if side in observer.sides)
        self.side = side
        self.counts_items = any(type(observer).item is not Observer.item for observer in self.each)
        self._logged: dict[Observer | None, float] = {}
        self.clock: Callable[[], float] = self._find_clock

    def __bool__(self) -> bool:
        return bool(self.each)

    def refuse(self, path: str, peer: str, error: RpcError, *, known: bool) -> None:
        """A request was refused before there was a call."""
        refused = RefusedRequest(path, peer, error.code, error.message, known)
        for observer in self.each:
            try:
                observer.refuse(refused)
            except Exception as problem:
                self.log(observer, problem)

    def log(self, observer: Observer | None, error: Exception) -> None:
        """An observer has raised this."""
        now = self.clock()
        if now - self._logged.get(observer, -_LOGGED_EVERY_S) >= _LOGGED_EVERY_S:
            self._logged[observer] = now
            logger.error("the observer %s failed, and the call goes on", shown(observer), exc_info=error)

    def _find_clock(self) -> float:
        self.clock = exact_clock(asyncio.get_running_loop())
        return self.clock()


_NOBODY = Observers((), Side.SERVER)


def check_observers(observers: Sequence[Observer]) -> None:
    """Refuse what is not a sequence of observers. Raises TypeError."""
    check_objects(observers, "observers", "begin", "Metrics()")
    for index, observer in enumerate(observers):
        check_instance(observer, f"observers[{index}]", Observer, "a class that derives from rpcfw.Observer")


def attached(observers: Sequence[Observer], owner: object) -> list[Observer]:
    """What the observers make of themselves for a server or client. Raises TypeError when one makes nothing."""
    made = [observer.attach(owner) for observer in observers]
    for observer, own in zip(observers, made, strict=True):
        if not isinstance(own, Observer):
            name = type(observer).__name__
            raise TypeError(f"{name}.attach() returned {own!r}: return the observer to tell, mostly `self`")
    return made


class Observation(ObservedCall):
    """A call together with those who look at it: the `Traffic` of the connection that serves it.

    Attributes:
        observers: are told.
        begun: those of them that know of it, each with its token; none before it begins, and after its end.
    """

    observers: Observers = _NOBODY
    begun: Sequence[tuple[Observer, Any]] = ()

    def begin(self, only: Sequence[Observer] = ()) -> None:
        """Notify all observers, or `only` these, that the call begins, and of the items that arrived before."""
        observers = self.observers
        self.begun = begun = []
        for observer in only or observers.each:
            try:
                begun.append((observer, observer.begin(self)))
            except Exception as error:
                observers.log(observer, error)
        if self.items_received and observers.counts_items:
            self._tell_items(self.items_received, is_sent=False)

    def replied(self) -> None:
        """Note that a large reply is queued. The call ends when the reply has been sent."""

    def end(self, error: BaseException | None = None) -> None:
        """Tell that it has ended, once."""
        if self.ended_at:
            return
        observers = self.observers
        self.ended_at = observers.clock()
        if error is not None and self.code is None:
            self.fail(error, code_of(error), refused=isinstance(error, RpcError) and error.executed is False)
        begun, self.begun = self.begun, ()
        for observer, token in begun:
            try:
                observer.end(self, token)
            except Exception as problem:
                observers.log(observer, problem)

    def fail(self, error: BaseException, code: Code, *, refused: bool) -> None:
        """It has failed, and is about to end."""
        self.error, self.code, self.refused = error, code, refused
        if not self.peer and isinstance(error, RpcError):
            self.peer = error.endpoint

    # what the connection tells

    def request(self, peer: str, size: int) -> None:
        """The arguments go to this address."""
        self.peer, self.request_bytes = peer, size

    def reply(self, peer: str, size: int) -> None:
        """This address has answered."""
        self.peer = peer
        self.reply_bytes += size

    def items(self, count: int, size: int, *, is_sent: bool) -> None:
        """Items of a stream went out or came in."""
        if is_sent:
            self.items_sent += count
        else:
            self.items_received += count
        if is_sent is (self.side is Side.SERVER):
            self.reply_bytes += size
        else:
            self.request_bytes += size
        if self.begun and self.observers.counts_items:
            self._tell_items(count, is_sent=is_sent)

    def _tell_items(self, count: int, *, is_sent: bool) -> None:
        for _ in range(count):
            for observer, token in self.begun:
                try:
                    observer.item(self, token, sent=is_sent)
                except Exception as error:
                    self.observers.log(observer, error)


class MadeCall(Observation):
    """A call of a client, or an attempt at one.

    Attributes:
        context: in which observers begin and end.
        whole: the whole call, for an attempt.
        attempts: how many there were.
    """

    context: contextvars.Context | None = None
    whole: MadeCall | None = None
    attempts: int = 0

    def finish(self, error: BaseException | None = None) -> None:
        """Tell that it has ended, once."""
        context, self.context = self.context, None
        if context is not None:
            context.run(self.end, error)
            self.whole = None

    def leave(self) -> None:
        """Nobody wants the rest of its stream."""
        if self.context is not None:
            self.code = Code.CANCELLED
            self.finish()

    def request(self, peer: str, size: int) -> None:
        """The arguments go to this address."""
        self.peer, self.request_bytes = peer, size
        if self.whole is not None:
            self.whole.request(peer, size)

    def reply(self, peer: str, size: int) -> None:
        """This address has answered."""
        self.peer = peer
        self.reply_bytes += size
        if self.whole is not None:
            self.whole.reply(peer, size)

    def items(self, count: int, size: int, *, is_sent: bool) -> None:
        """Items of a stream went out or came in."""
        Observation.items(self, count, size, is_sent=is_sent)
        if self.whole is not None:
            self.whole.items(count, size, is_sent=is_sent)


class ObservedHandler(RetryableHandler):
    """Tells observers of the calls that a handler of a client is given.

    Args:
        handler: makes the calls.
        observers: are told.
        peer: the address that all calls go to, if there is only one.
    """

    def __init__(self, handler: Handler, observers: Observers, peer: str = "") -> None:
        self._handler = handler
        self._observers = observers
        self._peer = peer

    async def attempt(self, call: Call, recover: Recover | None = None) -> Any:
        """Make a call; what `recover` makes of a failure is the outcome."""
        seen = self._begin(call)
        metadata = seen.call.metadata_bytes
        # for `call` itself may be made again, and others would see then what this attempt sent
        given = Call(
            call.method, call.arguments, call.deadline, metadata, call.reply_metadata, None, call.route, seen
        )
        try:
            result = await self._handler(given)
        except BaseException as error:
            seen.finish(error)
            began = seen.began_at
            # the error, which `seen` has, has frames that would have it
            msgspec.structs.force_setattr(given, "traffic", None)
            del seen, given
            if recover is None or not isinstance(error, RpcError):
                raise
            failure = error
        else:
            if call.method.kind.streams_out:
                ended = functools.partial(_end_stream, seen, given)
                return through(result, lambda items: WatchedItems(items, ended))
            seen.finish()
            return result
        try:
            return await recover(call, began, failure)
        finally:
            del failure  # whose traceback has this frame: a reference cycle

    def _begin(self, call: Call) -> MadeCall:
        whole, observers, number = call.traffic, self._observers, 0
        if observers.side is Side.ATTEMPT and isinstance(whole, MadeCall) and whole.context is not None:
            number = whole.attempts = whole.attempts + 1
            context = whole.context.copy()  # for that of a hedge may be a timer's, which serves many calls
        else:
            whole, context = None, contextvars.copy_context()
        seen = MadeCall(
            call,
            observers.side,
            observers.clock(),
            0.0,
            self._peer,
            number,
            observers=observers,
            context=context,
            whole=whole,
        )
        context.run(seen.begin)
        return seen


def _end_stream(seen: MadeCall, call: Call, error: BaseException | None) -> None:
    msgspec.structs.force_setattr(
        call, "traffic", None
    )  # or the error, which `seen` has, would refer to `seen`
    if isinstance(error, GeneratorExit):
        seen.leave()
    else:
        seen.finish(error)


def observed_attempts(handler: Handler, observers: Sequence[Observer], peer: str = "") -> Handler:
    """The handler below all middleware of a client, telling observers of each attempt; as it is where none wants that.

    Args:
        handler: makes the attempts.
        observers: of the client.
        peer: the address that all attempts go to, if there is only one.
    """
    attempts = Observers(observers, Side.ATTEMPT)
    return ObservedHandler(handler, attempts, peer) if attempts else handler


def observed_calls(handler: Handler, observers: Sequence[Observer]) -> Handler:
    """The top of a client's stack, telling observers of whole calls; its attempts belong to these."""
    return ObservedHandler(handler, Observers(observers, Side.CLIENT))


def exact_clock(loop: asyncio.AbstractEventLoop) -> Callable[[], float]:
    """A loop's clock. That of uvloop stands still within a turn, and counts milliseconds."""
    is_simulated = (
        isinstance(loop, asyncio.BaseEventLoop) and type(loop).time is not asyncio.BaseEventLoop.time
    )
    return loop.time if is_simulated else time.monotonic


def code_of(error: BaseException) -> Code:
    """How a call ended that ended with this."""
    if isinstance(error, RpcError):
        return error.code
    return Code.CANCELLED if isinstance(error, asyncio.CancelledError) else Code.UNKNOWN
