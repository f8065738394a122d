"""An HTTP/1.1 connection whose small unary requests run in the compiled core.

The core sees each read first, and passes it to `parse` unless it can run the request. For most calls, only `route`
runs here. If any code needs the `Call`, `call_of` creates the objects that the Python path would have created.

"The core" is rpcfw's C extension, and "the Python path" is the ordinary `Http1Connection`.

A suspended call without a deadline stays in the core until its connection reads data, closes or checks its
timeouts, or until the server shuts down.
"""

import asyncio
import functools
import math
from collections.abc import Awaitable
from typing import Any, Literal

from rpcfw._core.call import Call
from rpcfw._core.speedups import choice
from rpcfw._core.undecoded import PENDING, DeferredArguments, UndecodedCall
from rpcfw._protocols.dispatcher import ServedMethod
from rpcfw._protocols.dispatcher.dispatcher import invalid_arguments, read_arguments
from rpcfw._protocols.http.calls import HttpCall
from rpcfw._protocols.http.compiled.plans import HEADER_USES, Planner, RequestPlan
from rpcfw._protocols.http.connection import Http1Connection, Http1Exchange
from rpcfw._protocols.http.errors import HttpError
from rpcfw._protocols.http.exchange import Headers
from rpcfw._protocols.http.gateway import QUERY_TOKEN
from rpcfw._protocols.http.policies.proxies import Forwarded

Target = tuple[RequestPlan, tuple[str, ...], str, float, str]
"""A request's plan, path parameters, query string, deadline and path. The core reads the first four."""


class CompiledConnection(Http1Connection):
    """The server side of an HTTP/1.1 connection, with the callbacks of the compiled core."""

    def __init__(self, planner: Planner) -> None:
        super().__init__(planner.settings)
        self.planner = planner
        self._core = core = choice.compiled.HttpRequests(
            planner.dispatch,
            self,
            self._context,
            self._buffer,
            HEADER_USES,
            planner.dispatcher._unregistered,
            planner.settings.max_header_bytes,
            planner.max_body_bytes,
        )
        self.get_buffer = core.get_buffer  # type: ignore[method-assign]
        self.buffer_updated = core.buffer_updated  # type: ignore[method-assign]

    def connection_made(self, transport: Any) -> None:
        self._core.link = transport
        super().connection_made(transport)

    def connection_lost(self, exc: BaseException | None) -> None:
        # Take over a suspended call from the core, so that the base class notifies it of the disconnect.
        self._core.register_waiting()
        self._core.take_incomplete()  # releases its memory
        super().connection_lost(exc)

    def check_timeouts(self, now: float) -> None:
        # The core has no timeouts, so Python takes over any request that is still in progress.
        self._core.register_waiting()
        if incomplete := self._core.take_incomplete():
            self.parse(incomplete)
        # The core does not report the end of a call, so `route` sets `_active_at` to infinity. Replace infinity with
        # the current time, or the connection would never become idle.
        self._active_at = min(self._active_at, now)
        super().check_timeouts(now)

    # Callbacks of the core

    def parse(self, data: bytes) -> None:
        """Pass data that the core has declined to httptools."""
        # Stop parsing after a request with `Connection: close`, as httptools would if it had seen that request.
        is_after_last = type(self._current) is _CompiledExchange and not self._current.keep_alive
        if is_after_last and data.strip(b"\r\n"):
            self._reader = None
        super().parse(data)

    def route(self, verb: str, path: str, query: str, outline: bytes) -> Target | None:
        """Return the target of a request and mark the connection as active, or None to select the Python path."""
        # In the middle of a request, data that looks like another request is a part of its body or headers.
        if self._reader is None or not self._reader.is_between_requests:
            return None
        if self._current is not None or self._queue or self._write_paused or self.is_ending:
            return None
        planner = self.planner
        if planner.observers is not planner.dispatcher.observers:  # the server has added an observer since
            return None
        # Only the Python path reads an access token from the query string (`gateway._use_query_token`).
        if path in planner.other_paths or QUERY_TOKEN in query:
            return None
        try:
            operation, path_values = planner.gateway.router.find(verb, path)
        except HttpError:
            return None
        plan = planner.plan(operation, outline)
        if plan is None:
            return None
        self._first_request_by = math.inf
        # The core does not report the end of a call, so the next check of the timeouts sets the real time.
        self._active_at = math.inf
        deadline = math.inf if plan.timeout_s is None else self._loop.time() + plan.timeout_s
        return plan, path_values, query, deadline, path

    def call_of(
        self, target: Target, head: bytes, arguments: tuple[Any, ...] | bytes, metadata: bytes, size: int
    ) -> Call:
        """Create the `Call` of a request, on first access. `arguments` is the body if it must wait for `Login`."""
        plan, path_values, query, deadline, path = target
        codec = plan.codec
        dispatcher = self.planner.dispatcher
        exchange = _CompiledExchange(self, plan, path, query, head)
        context = _CompiledCall(
            exchange,
            dispatcher,
            metadata,
            codec,
            path_values,
            plan.content_type,
            plan.media_type,
            False,  # is_gzip
            plan.timeout_s,
        )
        context.served_by = dispatcher
        context.request_bytes = size
        context.deadline = deadline
        if isinstance(arguments, tuple):
            return Call(codec.method.spec, arguments, deadline, metadata, None, context)
        deferred = DeferredArguments(functools.partial(_decode, target, arguments))
        return UndecodedCall(codec.method.spec, PENDING, deadline, metadata, None, context, deferred=deferred)

    def register_suspended(self, call: Call, task: asyncio.Task[None] | Literal[False]) -> None:
        """Track a call that the core has started, so that later requests and shutdown wait for it.

        If the handler has suspended, `task` is its task. If the handler has ended and Python must send the response,
        for example after an error, `task` is False because there is no handler to cancel.
        """
        context: Any = call.server_context
        context.task = task
        self.planner.dispatcher._track(context)
        self._make_current(context)

    def reject(self, call: Call, error: Exception) -> None:
        """Respond to a request whose arguments are invalid, without running its validators again."""
        context: Any = call.server_context
        method = context.codec.method
        self._make_current(context)
        context.dispatcher._reject(
            context, method, method.path, context.metadata, invalid_arguments(method, error)
        )

    def _make_current(self, context: Any) -> None:
        self._current = exchange = context.exchange
        exchange.number = self._requests_begun = self._requests_begun + 1
        exchange.listener = context

    def forget(self, context: Any) -> None:
        """End a call that had suspended, after the core has sent its response."""
        self.planner.dispatcher._untrack(context)
        self.finish(context.exchange)


def _decode(target: Target, body: bytes) -> tuple[Any, ...]:
    """Return the arguments of a request. Raises RpcError."""
    plan, path_values, query, _, _ = target
    return read_arguments(
        plan.codec.method, lambda _: plan.codec.arguments(path_values, query, body, plan.content_type)
    )


class _CompiledExchange(Http1Exchange):
    """A request that the core has parsed. Most calls never read its headers, so they are decoded on first access."""

    received = True

    def __init__(
        self, connection: CompiledConnection, plan: RequestPlan, path: str, query: str, head: bytes
    ) -> None:
        # The base constructor is skipped, because it needs the parsed headers.
        self._connection = connection
        self._raw_head = head
        self.path = path
        self.query = query
        self.spec = plan.codec.operation.method
        self._proxies = connection.planner.proxies
        self.error_format = connection.planner.error_format
        outline = plan.outline
        self.method = outline.method
        self.keep_alive = outline.keep_alive
        self.is_http11 = outline.is_http11
        self.extra_headers = outline.extra_headers
        self.has_credentials = outline.has_credentials

    @functools.cached_property
    def headers(self) -> dict[str, str]:  # type: ignore[override]
        headers: dict[str, str] = choice.compiled.parse_headers(self._raw_head)
        return headers

    @property
    def forwarded_peer(self) -> str:  # type: ignore[override]
        return "" if self._proxies is None else self._forwarded.peer

    @property
    def forwarded_scheme(self) -> str:  # type: ignore[override]
        return "" if self._proxies is None else self._forwarded.scheme

    @functools.cached_property
    def _forwarded(self) -> Forwarded:
        assert self._proxies is not None
        return self._proxies.forwarded(self.peer, self.headers)


class _CompiledCall(HttpCall, eq=False):
    """A call that the core runs.

    Attributes:
        needs_python: Whether the core must leave the end of the call to Python, because the plan does not cover it.
    """

    _duration_includes_sending = True  # as on the Python path

    needs_python: bool = False

    def reply(
        self, method: ServedMethod, result: Any, body: bytes | None = None, /
    ) -> Awaitable[None] | None:
        """Send the handler's result. `body` is its encoding, if the core has made one."""
        if body is None:
            return HttpCall.reply(self, method, result)
        return self._send(body, is_none=result is None)

    def require_finish(self) -> None:
        """End the call in Python, because the core would skip the work passed to `rpcfw.after_reply`."""
        self.needs_python = True

    def _add_headers(self, headers: Headers) -> None:
        self.needs_python = True  # setting a status also calls this method
        HttpCall._add_headers(self, headers)
