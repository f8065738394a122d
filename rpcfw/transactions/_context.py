"""The state of the running block, step or delivery, and the errors of a transaction."""

import contextlib
import dataclasses
import sys
from contextvars import ContextVar
from typing import Any

from rpcfw._core.call import serving
from rpcfw._core.interface.dependencies import ONLY_PROVIDES
from rpcfw._core.metadata import Metadata
from rpcfw.errors import Code, ServiceError

TRANSACTION_KEY, STEP_KEY, MESSAGE_KEY = "saga-id", "saga-step", "message-id"
DATABASE_KEY = "saga-database"
ORIGIN_KEY = "saga-origin"
"""Reply metadata that names the branch and transaction in which a step ran. `IdempotencyCache` replays it."""
RELAY_KEY = "message-relay"
"""Marks the calls that deliver outbox messages. Another instance, with other credentials, may retry such a call."""
OUTAGE = " (outage)"
"""The suffix of `Aborted.cause` after an outage.

This is a suffix instead of a field, because adding a field to `Aborted` would change every contract that declares it.
"""


class Aborted(ServiceError, code=Code.ABORTED):
    """The transaction did not commit. Its steps are being undone."""

    id: str
    cause: str

    @property
    def is_outage(self) -> bool:
        """Whether a service or database was unavailable or too slow. The HTTP status is then 503, not 409."""
        return self.cause.endswith(OUTAGE)

    @property
    def _rpcfw_http_status(self) -> int | None:
        """The status that `http/errors.py` sends for this error, or None for the status of its class."""
        return 503 if self.is_outage else None


class OutcomeUnknown(ServiceError, http_status=500):
    """The database failed during the commit. Call `Transactions.wait` with the ID to learn the outcome."""

    id: str


class AlreadyStarted(ServiceError, code=Code.ALREADY_EXISTS):
    """A transaction with this ID exists, so the block did not run. `outcome` is "open", "committed" or "aborted"."""

    id: str
    outcome: str


@dataclasses.dataclass(frozen=True, slots=True)
class Context:
    """Describes the running step, follow-up or message delivery.

    Attributes:
        id: The ID of the transaction or message.
        key: An idempotency key, which is the same for each attempt of this action.
        step_key: In a follow-up, the `key` of its step.
        metadata: The step's metadata that `Transactions(keep_metadata=...)` names.
        message_key: In a sink, the key that orders the message.
    """

    id: str
    key: str
    step_key: str = ""
    metadata: Metadata = dataclasses.field(default_factory=dict)
    message_key: str = ""


current_block: ContextVar[Any] = ContextVar("rpcfw_transaction_block", default=None)
current_context: ContextVar[Context | None] = ContextVar("rpcfw_transaction_context", default=None)
current_connection: ContextVar[Any] = ContextVar("rpcfw_transaction_connection", default=None)
delivery_calls: ContextVar[set[str] | None] = ContextVar("rpcfw_delivery_calls", default=None)
"""The methods that have been called during the current delivery of a message."""


def current() -> Context:
    """Return the context of the running step, follow-up or delivery. Raises LookupError elsewhere."""
    if (context := current_context.get()) is None:
        raise LookupError("current() is only available in a step, its follow-up, an inbox method or a sink")
    return context


async def session() -> Any:
    """Provide the session of a step, follow-up or inbox method. Pass this function to `rpcfw.Depends`.

    The session commits when the method returns, together with the record that the method has run.
    """
    if (connection := current_connection.get()) is None:
        raise LookupError(
            "this session is only available in a step, its follow-up or an inbox method; elsewhere, use "
            "`async with transactions.begin() as session`"
        )
    return connection.session


# rpcfw rejects an override, such as a test fake, that omits a dependency, because the dependency may check access.
# `session` checks no access, so this flag exempts it.
ONLY_PROVIDES.set_on(session)


def current_trace() -> str:
    """Return the W3C `traceparent` and `tracestate` of the current OpenTelemetry span, or ""."""
    # OpenTelemetry is optional. If nothing has imported it, there can be no span.
    trace = sys.modules.get("opentelemetry.trace")
    if trace is None or not (span := trace.get_current_span().get_span_context()).is_valid:
        return ""
    return (
        f"00-{span.trace_id:032x}-{span.span_id:016x}-{span.trace_flags:02x} {span.trace_state.to_header()}"
    )


def in_trace(stored: str) -> contextlib.AbstractContextManager[Any]:
    """Return a context manager that continues a trace from `current_trace`."""
    trace = sys.modules.get("opentelemetry.trace")
    if trace is None or not stored:
        return contextlib.nullcontext()
    parent, _, state = stored.partition(" ")
    _, trace_id, span_id, flags = (int(part, 16) for part in parent.split("-"))
    # The third argument is `is_remote`.
    span = trace.SpanContext(
        trace_id, span_id, True, trace.TraceFlags(flags), trace.TraceState.from_header([state])
    )
    return trace.use_span(trace.NonRecordingSpan(span))  # type: ignore[no-any-return]


def callers_transaction() -> str | bytes | None:
    """Return the ID of the transaction that the current call is part of, or None."""
    call = serving()
    # A background task inherits the call that started it, but leaves the transaction once that call has ended.
    return None if call is None or call.is_over else transaction_in(call.metadata)


def transaction_in(metadata: Metadata) -> str | bytes | None:
    """Return the transaction ID in a call's metadata, or None."""
    # `grpc/client/headers.py` uses this key for an ID that a text header cannot hold.
    if isinstance(binary := metadata.get(f"{TRANSACTION_KEY}-bin"), bytes):
        return metadata.get(TRANSACTION_KEY, binary.decode(errors="replace"))
    return metadata.get(TRANSACTION_KEY)
