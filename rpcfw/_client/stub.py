"""Stubs: objects with the methods of an interface, each of which makes a call.

Generated stubs and `make_stub`, which needs no generated file, both only name the method and hand its arguments to the
client's handler, so both behave the same.
"""

from __future__ import annotations

import contextlib
import copy
import functools
import inspect
import math
import sys
from asyncio import AbstractEventLoop, get_running_loop
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any, ClassVar, Protocol, Self, TypeVar

from rpcfw._client.reply_stream import ReplyStream
from rpcfw._core import speedups as core
from rpcfw._core.call import Call, Handler, check_timeout, serving
from rpcfw._core.call_route import CallRoute
from rpcfw._core.checks.arguments import explains_names
from rpcfw._core.hints import signature_of
from rpcfw._core.interface import REQUIRED, CallKind, MethodSpec, ServiceSpec, spec_of, specs_of
from rpcfw._core.metadata import MetadataChanges, add_metadata
from rpcfw._core.runtime.running_loop import ASKS_SYSTEM, NO_THREAD, AskedLoop, mark_of_thread, telling
from rpcfw._core.speedups import choice, plain
from rpcfw._core.speedups.plain import state_of
from rpcfw.errors import Code, InterfaceError, RpcError

T = TypeVar("T")
S = TypeVar("S")
F = TypeVar("F", bound=Callable[..., Any])
_FOREVER = math.inf
_NAMED_CALLS = 100
"""The number of calls of a stub whose coroutines are named after their method."""
_PASSED_S = -1e-9
"""Stands for a timeout that has passed: not 0, which would count as no option."""
_UNARY = CallKind.UNARY


class Caller(Protocol):
    """What a stub needs of a client."""

    @property
    def handler(self) -> Handler:
        """Where calls go."""
        ...

    @property
    def timeout_s(self) -> float | None:
        """Seconds a unary call may take where neither the interface nor the caller says otherwise."""
        ...

    def attach(self) -> AbstractEventLoop:
        """The running loop. Raises RpcError when the client belongs to another one."""
        ...


class Stub(core.Stub):
    """Base of generated stubs. Cheap to make, shares the client's connections, safe for many tasks at a time."""

    __slots__ = ()

    service: ClassVar[ServiceSpec]

    def __init__(self, client: Caller) -> None:
        self._client = client
        self._handler = client.handler
        self._loop: AbstractEventLoop | AskedLoop | None = None
        self._thread = NO_THREAD
        self._named_calls = 0
        self._default_timeout_s = client.timeout_s
        self._timeout_s: float | None = None
        self._metadata = b""
        self._reply_metadata: dict[str, str | bytes] | None = None
        self._route: CallRoute | None = None

    def __repr__(self) -> str:
        return f"<{type(self).__name__} of {self._client!r}>"

    def __copy__(self) -> Self:
        copied = type(self).__new__(type(self))
        attributes, slots = state_of(self, plain.Stub)
        for name, value in slots.items():
            setattr(copied, name, value)
        if attributes:
            vars(copied).update(attributes)
        return copied

    @explains_names
    def with_options(
        self,
        *,
        timeout_s: float | None = None,
        metadata: MetadataChanges | None = None,
        reply_metadata: dict[str, str | bytes] | None = None,
        route: CallRoute | None = None,
    ) -> Self:
        """A copy of this stub whose calls carry these options; what is not given stays.

        Args:
            timeout_s: seconds a call may take, instead of the interface's or the client's. What is left of a time that
                is over, 0 or less, fails the call with DEADLINE_EXCEEDED.
            metadata: sent with each call, beside what this stub has: lower-case names to text or bytes. A name that it
                has gets the new value, and None takes it out.
            reply_metadata: a dict that is filled with what the server sends back beside the reply.
            route: is filled with who decided what for the call: router, balancer, breaker, retry. For one call.
        """
        check_timeout(timeout_s, "with_options", may_have_passed=True)
        stub = copy.copy(self)
        if timeout_s is not None:
            stub._timeout_s = timeout_s if timeout_s > 0 else _PASSED_S
        if metadata is not None:
            stub._metadata = add_metadata(self._metadata, metadata)
        if reply_metadata is not None:
            stub._reply_metadata = reply_metadata
        if route is not None:
            stub._route = route
        return stub

    def _call(self, method: MethodSpec, arguments: tuple[Any, ...]) -> Awaitable[T]:  # pyright: ignore[reportInvalidTypeVarUse]
        """Make a call whose reply is one value, of the type that the generated method declares."""
        loop: Any = self._loop
        if not (
            self._thread._is_owned() and loop.is_running() if ASKS_SYSTEM else get_running_loop() is loop
        ):
            return self._call_by_name(method, arguments)
        timeout_s = self._timeout_s or method.timeout_s
        if timeout_s is None and method.kind is _UNARY:
            timeout_s = self._default_timeout_s
        deadline = _FOREVER if timeout_s is None else loop.time() + timeout_s
        origin = serving()
        if origin is not None and origin.deadline < deadline and not origin.is_over:
            deadline = origin.deadline
        handler: Handler = self._handler
        return handler(
            Call(method, arguments, deadline, self._metadata, self._reply_metadata, None, self._route)
        )

    def _call_by_name(self, method: MethodSpec, arguments: tuple[Any, ...]) -> Awaitable[Any]:
        """Make one of the first calls, or any in debug mode: its name is what Python tells of a missing `await`.

        To name every call would cost each of them some 50 ns.
        """
        loop = self._client.attach()
        self._loop = telling(loop) if ASKS_SYSTEM else loop
        self._thread = mark_of_thread()
        call: Any = self._call(method, arguments)
        with contextlib.suppress(AttributeError):  # a middleware may return what is no coroutine
            call.__qualname__ = f"{method.service}.{method.attribute}"
        self._named_calls += 1
        if self._named_calls < _NAMED_CALLS or loop.get_debug():
            self._loop, self._thread = None, NO_THREAD
        awaitable: Awaitable[Any] = call
        return awaitable

    def _stream(self, method: MethodSpec, arguments: tuple[Any, ...]) -> AsyncIterator[T]:  # pyright: ignore[reportInvalidTypeVarUse]
        """Make a call whose reply is a stream. The call begins when the stream is first asked for an item."""
        return ReplyStream(method.path, functools.partial(self._call, method, arguments))


if choice.calls is not None:
    Stub._call = choice.calls.Stub._call  # type: ignore[method-assign]


@explains_names
def with_options(
    stub: S,
    *,
    timeout_s: float | None = None,
    metadata: MetadataChanges | None = None,
    reply_metadata: dict[str, str | bytes] | None = None,
    route: CallRoute | None = None,
) -> S:
    """A copy of a stub whose calls carry these options: `Stub.with_options` for stubs that are typed as an interface.

        orders = client.stub(Orders)
        await rpcfw.with_options(orders, timeout_s=0.2).get(7)

    Raises:
        TypeError: it is not a stub.
    """
    make = getattr(stub, "with_options", None)
    if make is None:
        raise TypeError(f"{stub!r} is not a stub; make one with client.stub(Interface)")
    copied: S = make(timeout_s=timeout_s, metadata=metadata, reply_metadata=reply_metadata, route=route)
    return copied


def make_stub(interface: Callable[..., S], client: Caller) -> S:
    """A stub of an interface without a generated file, typed as the interface.

    The parameter is a class; it is declared as a callable because type checkers refuse a Protocol as ``type[S]``.

    Raises InterfaceError when the class is not decorated with `@rpcfw.service`.
    """
    declared: Any = interface
    if isinstance(declared, str):
        raise InterfaceError(
            f"stub({declared!r}): a stub is made of the interface, a class, not of its name: write "
            f"stub({declared.rpartition('.')[2] or 'Interface'}); without the class, rpcfw.generic makes calls by name"
        )
    if not isinstance(declared, type):
        name = type(declared).__name__
        raise InterfaceError(
            f"a stub is made of a class, not of an instance: say stub({name}), without parentheses"
        )
    stub: Any = _stub_class(declared)(client)
    return stub  # type: ignore[no-any-return]  # it has the interface's methods


@functools.lru_cache(maxsize=1024)
def _stub_class(interface: type) -> type[Stub]:
    spec, methods = spec_of(interface), dict[str, Any]()
    for each in reversed(specs_of(interface)):  # so that the first has the last word, as in Python
        for method in each.methods.values():
            call: Any = _method(method)
            # For help(). Early releases of Python 3.11 fail to give the signature of a mock.
            with contextlib.suppress(TypeError):
                call.__signature__ = signature_of(getattr(each.interface, method.attribute))
            methods[method.attribute] = call
    return type(f"{interface.__name__}Stub", (Stub,), {"service": spec, "__doc__": spec.doc, **methods})


def _method(method: MethodSpec) -> Callable[..., Any]:
    as_given = -1 if any(p.keyword_only for p in method.parameters) else len(method.parameters)
    make = Stub._stream if method.kind.streams_out else Stub._call

    def call(self: Stub, *arguments: Any, **named: Any) -> Any:
        if named or len(arguments) != as_given:
            arguments = bind_arguments(method, arguments, named)
        return make(self, method, arguments)

    call.__name__ = method.attribute
    call.__qualname__ = f"{method.service}.{method.attribute}"
    call.__doc__ = method.doc
    return call if method.kind.streams_out else as_coroutine_function(call)


def as_coroutine_function(function: F) -> F:
    """Mark a function that returns an awaitable, so that `inspect` and `asyncio` report it as a coroutine function.

    An `async def` wrapper would add a coroutine to every call, and report wrong arguments only when it is awaited.
    """
    if sys.version_info >= (3, 12):
        return inspect.markcoroutinefunction(function)
    # Python 3.11 has no marker. `inspect` reads this flag, and the interpreter only uses it for real coroutines.
    function.__code__ = function.__code__.replace(co_flags=function.__code__.co_flags | inspect.CO_COROUTINE)
    return function


def bind_arguments(method: MethodSpec, arguments: tuple[Any, ...], named: dict[str, Any]) -> tuple[Any, ...]:
    """Arguments in the order of the signature, with defaults. Raises TypeError as a wrong call of a function does."""
    names = [parameter.name for parameter in method.parameters]
    positional = [parameter.name for parameter in method.parameters if not parameter.keyword_only]
    if len(arguments) > len(positional):
        raise TypeError(
            f"{method.path} takes {len(positional)} positional arguments, {len(arguments)} were given; "
            f"its parameters are ({', '.join(names)})"
        )
    given = dict(zip(positional, arguments, strict=False))
    for name, value in named.items():
        if name not in names:
            raise TypeError(f"{method.path} has no parameter {name!r}; it has ({', '.join(names)})")
        if name in given:
            raise TypeError(f"{method.path} got {name!r} twice")
        given[name] = value
    for parameter in method.parameters:
        if parameter.name not in given:
            if parameter.default is REQUIRED:
                raise TypeError(f"{method.path} lacks the argument {parameter.name!r}")
            given[parameter.name] = parameter.default
    return tuple(given[name] for name in names)


def wrong_loop() -> RpcError:
    """A client was used on a loop that is not its own."""
    return RpcError(
        Code.FAILED_PRECONDITION,
        "this client belongs to another event loop, or was made before a fork; make a client in each process and loop",
        executed=False,
    )


__all__ = ["Caller", "Stub", "bind_arguments", "make_stub"]
