"""A call as client, server and middleware see it, and the types of handlers and middleware.

A client is a stack of handlers that ends at a connection, a server one that ends at a skeleton. A middleware turns a
handler into another. No I/O happens here. After go-kratos' ``middleware.Handler`` and tower's ``Service``.
"""

from __future__ import annotations

import abc
import asyncio
import contextlib
import inspect
import math
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Mapping, Sequence
from contextvars import ContextVar
from typing import TYPE_CHECKING, Any, Protocol

import msgspec

from rpcfw._core.call_route import CallRoute
from rpcfw._core.checks.arguments import check_number, returns_nothing
from rpcfw._core.interface.spec import CallKind, MethodSpec
from rpcfw._core.metadata import (
    Metadata,
    MetadataChanges,
    add_metadata,
    pack_metadata,
    unpack_metadata,
)
from rpcfw._core.principal import NOBODY, Principal
from rpcfw._core.speedups import choice
from rpcfw._core.speedups.carrier import list_current_task, make_carrier
from rpcfw.errors import RpcError

Route = CallRoute  # for programs that import it from here
MAX_TIMEOUT_S = 42_949.0
"""The longest deadline the wire can carry, in seconds (11.9 hours)."""


class CallContext(Protocol):
    """The server's side of one call in progress: who asks, and what goes back beside the reply.

    Attributes:
        principal: who is logged in; set by the middleware that finds out.
    """

    principal: Principal

    @property
    def certificate(self) -> Mapping[str, Any]:
        """The caller's certificate as `ssl.SSLSocket.getpeercert` has it, if one was verified; else empty."""
        ...

    @property
    def peer(self) -> str:
        """The caller's address, for logs; with mutual TLS also the subject of its certificate."""
        ...

    @property
    def ended(self) -> bool:
        """Whether the handler has ended; what it left running no longer serves this call."""
        ...

    @property
    def orphaned(self) -> bool:
        """Whether the connection to the caller broke. No reply can be sent, but the caller may repeat the call."""
        ...

    def set_reply_metadata(self, metadata: Metadata) -> None:
        """Send these with the reply. Later calls add to and overwrite earlier ones."""


class Traffic(Protocol):
    """Counts the bytes and items of one call, for observers. The client's connection calls it."""

    def request(self, peer: str, size: int, /) -> None:
        """The arguments were sent to this address, in `size` bytes."""

    def reply(self, peer: str, size: int, /) -> None:
        """This address has answered, with a result of `size` bytes; 0 for an error."""

    def items(self, count: int, size: int, /, *, is_sent: bool) -> None:
        """Items of a stream were sent or have arrived: `count` of them, in `size` bytes."""


class Call(msgspec.Struct, frozen=True, eq=False):
    """One call, the same on both sides of the wire.

    Attributes:
        method: what is called.
        arguments: one value per parameter, in the order of the signature; an async iterator where the client streams.
        deadline: when the call is to be over, in seconds of the running loop's clock; `math.inf` for never.
        metadata_bytes: the metadata as it crosses the wire, read through `metadata`.
        reply_metadata: client side: a dict to fill with what the server sends back, if the caller asked for it.
        exchange: the older name of `server_context`. The constructor takes it by this name only.
        route: client side: which nodes have had the call, and which may; None for most calls. See `CallRoute`.
        traffic: client side: counts its bytes, if there are observers.
    """

    method: MethodSpec
    arguments: tuple[Any, ...]
    deadline: float = math.inf
    metadata_bytes: bytes = b""
    reply_metadata: dict[str, str | bytes] | None = None
    exchange: CallContext | None = None
    route: CallRoute | None = None
    traffic: Traffic | None = None

    def __repr__(self) -> str:
        """All fields but the metadata: calls are logged, and metadata may contain a token."""
        hidden = f"metadata_bytes=<{len(self.metadata_bytes)} bytes>"
        names = self.__struct_fields__
        shown = [hidden if name == "metadata_bytes" else f"{name}={getattr(self, name)!r}" for name in names]
        return f"{type(self).__name__}({', '.join(shown)})"

    @property
    def metadata(self) -> dict[str, str | bytes]:
        """A new dict with the metadata. Editing it does not change the call; use `with_metadata` for that."""
        return unpack_metadata(self.metadata_bytes) if self.metadata_bytes else {}

    def with_metadata(self, metadata: MetadataChanges) -> Call:
        """This call with these added to its metadata, for a middleware to hand on; None takes a name out.

            return await handler(call.with_metadata({"tenant": "acme"}))

        Raises RpcError INVALID_ARGUMENT for a name or value that cannot be sent.
        """
        return msgspec.structs.replace(self, metadata_bytes=add_metadata(self.metadata_bytes, metadata))

    if TYPE_CHECKING:

        @property
        def server_context(self) -> CallContext | None:
            """On the server's side, the call in progress: who asks, and what goes back beside the reply; else None."""

    @property
    def peer(self) -> str:
        """The caller's address on the server's side, empty on the client's."""
        return self.server_context.peer if self.server_context is not None else ""

    @property
    def principal(self) -> Principal:
        """Who is logged in, on the server's side. Without a login it is a principal with an empty name."""
        return self.server_context.principal if self.server_context is not None else NOBODY

    @property
    def is_over(self) -> bool:
        """On the server's side, whether the handler has ended. Tasks that it left running are free of the deadline."""
        return self.server_context is not None and self.server_context.ended

    def argument(self, name: str) -> Any:
        """The argument of that name. Raises KeyError when the method has no such parameter."""
        for parameter, value in zip(self.method.parameters, self.arguments, strict=True):
            if parameter.name == name:
                return value
        raise KeyError(f"{self.method.path} has no parameter {name!r}")

    def remaining_s(self, loop: asyncio.AbstractEventLoop) -> float:
        """Seconds until the deadline, negative when it has passed, `math.inf` without one."""
        return self.deadline - loop.time()


setattr(Call, "server_context", Call.exchange)  # noqa: B010  # a second name for the slot; a property would be slower

Handler = Callable[[Call], Awaitable[Any]]
"""Answers a call; what it returns is the result, or an async iterator of items where the method streams out."""


Recover = Callable[[Call, float, RpcError], Awaitable[Any]]
"""Decides the outcome of a failed attempt: returns a result, perhaps of another attempt, or raises.

Takes the call, the time at which the attempt began by the loop's clock, and the error.
"""


class RetryableHandler(abc.ABC):
    """A handler that can be given a function to call if it fails.

    So `Retry` adds no coroutine to the calls that succeed. Connections, clusters and observers are such handlers, and
    `retryable` makes one of any other.
    """

    def __call__(self, call: Call) -> Awaitable[Any]:
        """Make a call."""
        return self.attempt(call)

    @abc.abstractmethod
    def attempt(self, call: Call, recover: Recover | None = None) -> Awaitable[Any]:
        """Make a call. If it fails with an RpcError and there is a `recover`, that decides the outcome."""


class _Retryable(RetryableHandler):
    """Gives any handler an `attempt`, by a coroutine around it."""

    def __init__(self, handler: Handler) -> None:
        self._handler = handler

    async def attempt(self, call: Call, recover: Recover | None = None) -> Any:
        began = asyncio.get_running_loop().time()
        try:
            return await self._handler(call)
        except RpcError as error:
            if recover is None:
                raise
            again = recover(call, began, error)
        return await again


def retryable(handler: Handler) -> RetryableHandler:
    """The handler itself if it is a `RetryableHandler`, else wrapped in one."""
    return handler if isinstance(handler, RetryableHandler) else _Retryable(handler)


class Direct:
    """The innermost handler of a server: calls the service's method, `function`, with the arguments.

    Without middleware around it, a server skips this handler and calls `function` directly.
    """

    __slots__ = ("function",)

    def __init__(self, function: Callable[..., Awaitable[Any]]) -> None:
        self.function = function

    def __call__(self, call: Call) -> Awaitable[Any]:
        """Call it."""
        return self.function(*call.arguments)


Middleware = Callable[[Handler], Handler]
"""Wraps a handler in another. Built once per client or server, never per call."""

Items = AsyncIterator[Any]


def chain(middleware: Sequence[Middleware], handler: Handler) -> Handler:
    """Stack middleware on a handler; the first of the list is outermost. With none, the handler itself.

    Raises TypeError for a middleware that gives no handler, or one whose calls have no result.
    """
    for wrap in reversed(middleware):
        below, handler = handler, wrap(handler)
        name = getattr(wrap, "__qualname__", type(wrap).__qualname__)
        if not callable(handler):
            raise TypeError(
                f"the middleware {name} returned {handler!r}, not a handler; does it lack its `return`?"
            )
        if returns_nothing(handler):
            if not inspect.iscoroutinefunction(handler):
                raise TypeError(f"{_no_result(name)}: write `return handler(call)`")
            handler = _watched(wrap, below, name)
    return handler


def _watched(wrap: Middleware, handler: Handler, name: str) -> Handler:
    """Check at each call whether a middleware loses a result, since its handler has no `return` with a value.

    That is right for methods that return None. Otherwise the call fails with a TypeError that says how to fix it.
    """
    results: ContextVar[list[Any]] = ContextVar("rpcfw_results")

    async def note(call: Call) -> Any:
        result = await handler(call)
        results.get([]).append(result)
        return result

    wrapped = wrap(note)

    async def watch(call: Call) -> None:
        given: list[Any] = []
        results.set(given)
        await wrapped(call)
        if any(result is not None for result in given):
            raise TypeError(f"{call.method.path}: {_no_result(name)}: write `return await handler(call)`")

    return watch


def _no_result(name: str) -> str:
    return f"the middleware {name} gives no result back"


_current: ContextVar[Call | None] = ContextVar("rpcfw_call", default=None)


def current_call() -> Call:
    """The call that this code is serving. Raises LookupError outside a handler."""
    call = serving()
    if call is None:
        raise LookupError(
            "no call is being served here: current_call() works inside a handler and the tasks it starts"
        )
    return call


serving: Callable[[], Call | None] = _current.get if choice.compiled is None else choice.compiled.serving
"""The call that this code is serving, or None outside a handler; calls made on its behalf inherit its deadline."""

if choice.compiled is not None:
    choice.compiled.set_up(call=Call, current_call=_current, make_carrier=make_carrier)
    list_current_task()
if choice.calls is not None:
    choice.calls.set_up(call=Call, unary=CallKind.UNARY, current_call=_current, serving=serving)

enter_call: Callable[[Call], object] = _current.set
"""Set the call that is being served, for the current task and those that it starts from now on. For servers only."""


@contextlib.contextmanager
def detached() -> Iterator[None]:
    """For work that outlives the call being served: calls made in it inherit no deadline and no priority.

    This holds for tasks started in it too.

    with rpcfw.detached():
        self.tasks.add(asyncio.create_task(self.notify(order)))
    """
    token = _current.set(None)
    try:
        yield
    finally:
        _current.reset(token)


def set_reply_metadata(metadata: Metadata) -> None:
    """Send metadata back beside the reply of the call being served. Raises LookupError outside a handler."""
    call = current_call()
    assert call.server_context is not None
    pack_metadata(metadata)  # a wrong value is told here, where it was given
    call.server_context.set_reply_metadata(metadata)


def check_timeout(timeout_s: float | None, what: str, *, may_have_passed: bool = False) -> None:
    """Refuse a timeout that cannot be kept. Raises ValueError or TypeError naming `what`.

    Args:
        timeout_s: None for no limit.
        what: the option or method that the error names.
        may_have_passed: also accept 0, and what ``ends_at - time()`` gives when that is over, such as -0.013. A
            negative whole number is refused all the same: it is a mistake, such as -1 for "no limit".
    """
    if timeout_s is not None and type(timeout_s) not in (int, float):
        check_number(timeout_s, f"{what}: timeout_s")
    if timeout_s is None or 0 < timeout_s <= MAX_TIMEOUT_S:
        return
    has_passed = timeout_s == 0 or (-MAX_TIMEOUT_S < timeout_s < 0 and timeout_s % 1 != 0)
    if not (may_have_passed and has_passed):
        raise ValueError(
            f"{what}: timeout_s={timeout_s!r} must be more than 0 and at most {MAX_TIMEOUT_S:.0f} seconds, or None"
        )
