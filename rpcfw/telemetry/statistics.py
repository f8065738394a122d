"""`Statistics` counts calls for `rpcfw console`, and serves the counts to callers that have its token.

Counts are totals per process. The console computes rates from the difference between two reports.

A timeout has no exception type. An exception group with one member shows that member.

A server records up to 20 combinations of code and exception type per method. Further errors only have a code.

A gRPC call that is cancelled in the last 5% of its timeout (at most one second) counts as `DEADLINE_EXCEEDED`.
"""

import asyncio
import contextlib
import dataclasses
import hmac
import os
import secrets
import sys
import time
from collections.abc import AsyncIterator, Callable, Sequence
from pathlib import Path
from typing import Any

import msgspec

from rpcfw._core.call import current_call
from rpcfw._core.interface import CallKind, MethodSpec, idempotent, service
from rpcfw._core.observers.abilities import OutcomeCounter
from rpcfw._core.observers.observer import CallCounter, Observer, RefusedRequest, Side
from rpcfw._core.text.text_input import text_of
from rpcfw._server.server import Server
from rpcfw.auth import bearer_token
from rpcfw.auth.followed_file import FollowedText
from rpcfw.errors import Code, RpcError
from rpcfw.telemetry.calls import CallMetrics, MethodCounts
from rpcfw.telemetry.outcomes import OTHER, declared_name
from rpcfw.transport.forks import close_on_fork

STATISTICS = "rpcfw.Statistics"
WRONG_TOKEN = "rpcfw_wrong_token"
"""The error detail that marks a missing or wrong token, and so shows the console that a server has statistics."""
BOUNDS_S = tuple(0.00002 * 1.25**step for step in range(70))
"""The bounds of the duration histograms, from 20 microseconds to 97 seconds. Reports refer to them by index."""
_HIDDEN = (OTHER, f"{STATISTICS}/", "rpcfw.Health/", "rpcfw.Reflection/")
"""The prefixes of the method paths that reports omit."""
_WORKER_TIMEOUT_S = 0.5
_MIN_TOKEN_CHARS = 16
_MAX_CAUSES = 20
"""The combinations of code and exception type that a method records. Other errors are only counted by code."""
_MAX_NAME_CHARS = 100


class _Outcomes(CallMetrics, OutcomeCounter):
    """Counts finished calls. Reports contain neither sizes nor calls in progress."""

    def __init__(self, side: Side) -> None:
        super().__init__(side)
        self.buckets_s = BOUNDS_S

    def outcomes(self, method: MethodSpec) -> CallCounter:
        return self._of(method.path, method)


_process = secrets.token_hex(8)
"""Identifies this process in reports, together with its PID, which is not unique across hosts."""
_outgoing = _Outcomes(Side.CLIENT)
"""Shared by all clients of the process, so that they need no reference to the server's `Statistics`."""


@dataclasses.dataclass(frozen=True, slots=True)
class ErrorCause:
    """The errors of one method that have the same code and exception type, and the latest sampled trace among them.

    It has no message, because messages can contain user data.
    """

    code: str
    exception: str
    count: int = 0
    trace_id: str = ""


@dataclasses.dataclass(frozen=True, slots=True)
class Totals:
    """The finished calls of one method. `buckets` maps an index of `BOUNDS_S` to a number of unary calls."""

    calls: int
    errors: int
    buckets: dict[int, int]
    codes: dict[str, int] = dataclasses.field(default_factory=dict[str, int])
    causes: list[ErrorCause] = dataclasses.field(default_factory=list[ErrorCause])


@dataclasses.dataclass(frozen=True, slots=True)
class Report:
    """The incoming calls of a server and the outgoing calls of its process, by method path, at loop time `at`."""

    server: str
    process: str
    at: float
    incoming: dict[str, Totals]
    outgoing: dict[str, Totals]
    versions: dict[str, str] = dataclasses.field(default_factory=dict[str, str])
    uptime_s: float | None = None


class Statistics(Observer):
    """An observer that provides call rates, latencies and errors to `rpcfw console`.

    On a server, it adds the service `rpcfw.Statistics`, which requires the token and bypasses your middleware. On a
    client, it needs no token, and adds the client's calls to the reports of the servers in the same process.

    Args:
        token: The secret that the console must send, at least 16 characters long, or the `Path` of a file with
            that secret. The file is read again when it changes.

    Example:
        ```python
        server = rpcfw.serve(Orders(), observers=[Statistics(token)])
        stock = rpcfw.connect("etcd://10.0.0.5:2379", observers=[Statistics()])
        ```
    """

    def __init__(self, token: str | Path | None = None) -> None:
        self._token = None if token is None else follow_token(token)

    def attach(self, owner: Any) -> Observer:
        """Return the observer for a server or client. Raises ValueError for a server if there is no token."""
        if not isinstance(owner, Server):
            return _outgoing
        if self._token is None:
            raise ValueError("Statistics requires a token on a server; use Statistics(token)")
        reporter = StatisticsService(
            self._token, owner.instance, {spec.name: spec.version for spec in owner.specs}
        )
        owner._add_builtin(reporter)
        return reporter.incoming


def follow_token(token: str | Path) -> Callable[[], str]:
    """Return a function that returns a token, or the current one in a file, which is "" if the file stays invalid.

    Raises ValueError if the token is invalid.
    """
    if isinstance(token, Path):
        return FollowedText(token, lambda data: check_token(text_of(data)), grants_access=True)
    checked = check_token(token)
    return lambda: checked


def check_token(token: object) -> str:
    """Return a token without surrounding whitespace. Raises ValueError if it is easy to guess or cannot be sent."""
    text = token.strip() if isinstance(token, str) else ""
    if len(text) < _MIN_TOKEN_CHARS or not all("!" <= character <= "~" for character in text):
        raise ValueError(
            f"the token must be a string of at least {_MIN_TOKEN_CHARS} ASCII characters without spaces; "
            "generate one with: openssl rand -hex 16"
        )
    return text


def require_token(token: str) -> None:
    """Raise RpcError unless the current call has `token` as its bearer token. An empty one matches no call."""
    sent = bearer_token(current_call()) or ""
    if not token or not hmac.compare_digest(sent.encode(errors="replace"), token.encode()):
        message = "the token is missing or wrong"
        raise RpcError(Code.UNAUTHENTICATED, message, {WRONG_TOKEN: True}, executed=False)


class _ServedCounts(MethodCounts):
    """Also records the causes of errors. A successful call runs none of this code."""

    __slots__ = ("causes",)

    def __init__(self, buckets_s: Sequence[float]) -> None:
        super().__init__(buckets_s)
        self.causes: dict[tuple[str, str], ErrorCause] = {}

    def failed(self, took_s: float, code: Code, error: BaseException, *, refused: bool) -> None:
        super().failed(took_s, code, error, refused=refused)
        # The console does not count cancellations and declared errors as errors. `_totals` applies the same rule.
        if code is Code.CANCELLED or declared_name(self.method, error):
            return
        key = code.name, _exception_name(error)
        if key in self.causes or len(self.causes) < _MAX_CAUSES:
            before = self.causes.get(key) or ErrorCause(*key)
            self.causes[key] = ErrorCause(*key, before.count + 1, _sampled_trace_id() or before.trace_id)


def _exception_name(error: BaseException) -> str:
    """Return the name of the type that explains an error, or "" for the cancellation that ends a late handler."""
    while isinstance(error, BaseExceptionGroup) and len(error.exceptions) == 1:
        error = error.exceptions[0]
    if isinstance(error, asyncio.CancelledError):
        return ""
    return type(error).__name__[:_MAX_NAME_CHARS]


def _sampled_trace_id() -> str:
    """Return the trace ID of the call that is being served, or "" if its trace is not exported."""
    trace = sys.modules.get("opentelemetry.trace")
    if trace is None:
        return ""
    span = trace.get_current_span()
    # Any other span does not belong to the call. It may have been inherited from the code that started the server.
    if getattr(span, "kind", None) is not trace.SpanKind.SERVER:
        return ""
    context = span.get_span_context()
    return f"{context.trace_id:032x}" if context.trace_flags.sampled else ""


class _Incoming(_Outcomes):
    _counts_type = _ServedCounts

    def __init__(self, reporter: StatisticsService) -> None:
        super().__init__(Side.SERVER)
        self.reporter = reporter

    def refuse(self, refused: RefusedRequest) -> None:
        """Count a rejected request. An unknown method of a known service is reported under that service."""
        name = refused.path.removeprefix("/").partition("/")[0]
        if not refused.known and name in self.reporter._versions:
            # Without `known`, the request would be counted as `OTHER`, which reports omit.
            refused = dataclasses.replace(refused, path=f"{name}/(unknown)", known=True)
        super().refuse(refused)


@service(STATISTICS)
class StatisticsService:
    """The built-in service that reports a server's call statistics."""

    def __init__(self, token: Callable[[], str], instance: str, versions: dict[str, str]) -> None:
        self.incoming = _Incoming(self)
        self._token = token
        self._instance = instance
        self._versions = versions
        # Set by `shared_with_workers`. The sockets of the other workers are in the same folder.
        self._socket: Path | None = None
        self._began = time.monotonic()

    @idempotent
    async def read(self) -> list[Report | None]:
        """Return one report per worker process, or None for a worker that does not respond."""
        require_token(self._token())
        others = set(self._socket.parent.glob("*.statistics")) - {self._socket} if self._socket else set()
        answers = await asyncio.gather(*map(_read_worker, others))
        return [self._report(), *(report for answer in answers for report in answer)]

    @idempotent
    async def read_packed(self) -> bytes:
        """Return the reports as MessagePack. This method is also served over gRPC."""
        return msgspec.msgpack.encode(await self.read())

    def _report(self) -> Report:
        now = asyncio.get_running_loop().time()
        process = f"{_process}-{os.getpid()}"
        totals = _totals(self.incoming), _totals(_outgoing)
        return Report(self._instance, process, now, *totals, self._versions, time.monotonic() - self._began)


@contextlib.asynccontextmanager
async def shared_with_workers(server: Server, folder: str) -> AsyncIterator[None]:
    """Exchange reports with the other workers of a server, through Unix sockets in a private folder.

    `rpcfw run` uses this because a request from the console reaches only one worker, which must report for all.
    """
    reporter = next((each.reporter for each in server._observers if isinstance(each, _Incoming)), None)
    if reporter is None or not folder:
        yield
        return

    def send(_: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(msgspec.msgpack.encode(reporter._report()))
        writer.close()

    path = reporter._socket = Path(folder, f"{os.getpid()}.statistics")
    listener = await asyncio.start_unix_server(send, path)
    # A forked child would keep the socket open after this worker dies, so the worker would appear unresponsive.
    close_on_fork(listener.sockets[0])
    try:
        yield
    finally:
        listener.close()
        path.unlink(missing_ok=True)  # noqa: ASYNC240  # a local temporary folder


async def _read_worker(path: Path) -> list[Report | None]:
    """Return a list with a worker's report, with None if it does not respond, or with nothing if it has exited."""
    try:
        async with asyncio.timeout(_WORKER_TIMEOUT_S):
            reader, writer = await asyncio.open_unix_connection(path)
            with contextlib.closing(writer):
                return [msgspec.msgpack.decode(await reader.read(), type=Report)]
    except ConnectionRefusedError, FileNotFoundError:  # the worker has exited
        return []
    except OSError, msgspec.MsgspecError:
        return [None]


def _totals(metrics: CallMetrics) -> dict[str, Totals]:
    found = {}
    for path, counts in list(metrics.methods.items()):
        if path.startswith(_HIDDEN):
            continue
        durations = counts.all_successes()
        codes = dict[str, int]()
        for (code, declared), outcome in list(counts.failures.items()):
            durations.merge(outcome)
            if not declared and code is not Code.CANCELLED:
                codes[code.name] = outcome.count
        # Omit the durations of streams, which measure how long a stream was open rather than its latency.
        is_unary = counts.method is not None and counts.method.kind is CallKind.UNARY
        buckets = {index: count for index, count in enumerate(durations.buckets) if count and is_unary}
        causes = list(counts.causes.values()) if isinstance(counts, _ServedCounts) else []
        found[path] = Totals(durations.count, sum(codes.values()), buckets, codes, causes)
    return found
