"""An access log that writes one structured `logging` record per call.

Records never contain arguments, results or error messages, and they only include the metadata you select. Text from
callers cannot inject line breaks.
"""

import contextvars
import itertools
import logging
import math
import re
import sys
import time
from collections.abc import Collection, Mapping
from typing import Any

from rpcfw._core.call import Call, serving
from rpcfw._core.checks.arguments import check_number
from rpcfw._core.metadata import unpack_metadata
from rpcfw._core.observers.observer import ObservedCall, Observer, RefusedRequest, Side
from rpcfw._core.runtime.rng import new_rng
from rpcfw._core.text.printable import as_line
from rpcfw._protocols.dispatcher import ServerContext
from rpcfw.errors import RpcError
from rpcfw.telemetry.json_line import json_line, text_of
from rpcfw.telemetry.outcomes import FAULTS, OK, declared_name

_access_log: contextvars.ContextVar[AccessLog | None] = contextvars.ContextVar(
    "rpcfw_access_log", default=None
)
"""The access log for the current incoming call."""
_TRACEPARENT = re.compile(
    r"(?!ff)(?P<version>[0-9a-f]{2})-(?!0{32})(?P<trace>[0-9a-f]{32})-(?!0{16})(?P<span>[0-9a-f]{16})"
    r"-[0-9a-f]{2}(?P<rest>-.*)?"
)
"""The W3C Trace Context `traceparent` format. Only versions after 00 may have additional fields."""
_MESSAGE = "%s %s%s %s"


class AccessLog(Observer):
    """An observer that logs each call when it finishes.

    Server errors are logged at `WARNING` level and all other calls at `INFO`. Each record has the following attributes,
    if known: `rpc_method`, `rpc_status_code`, `error_type`, `declared_error`, `peer`, `call_id`, `duration_ms`,
    `deadline_ms`, `request_bytes`, `reply_bytes`, `items_sent`, `items_received`, `refused`, `trace_id` and `span_id`.

    Args:
        logger: A logger or a logger name.
        sample_ratio: The fraction of successful calls to log, from 0 to 1. Errors are always logged.
        slow_s: Always log calls that take at least this many seconds.
        metadata: The metadata names to include in the record's `metadata` attribute.
        sides: Use `Side.SERVER` to log incoming calls and `Side.CLIENT` to log outgoing calls.

    Example:
        ```python
        logging.basicConfig(level=logging.INFO)
        rpcfw.serve(Shop(), observers=[AccessLog()])
        ```
    """

    def __init__(
        self,
        logger: logging.Logger | str = "rpcfw.access",
        *,
        sample_ratio: float = 1.0,
        slow_s: float = math.inf,
        metadata: Collection[str] = (),
        sides: Collection[Side] = (Side.SERVER,),
    ) -> None:
        check_number(sample_ratio, "sample_ratio")
        if not 0 <= sample_ratio <= 1:
            raise ValueError(
                f"sample_ratio must be between 0 (log errors only) and 1 (log all calls), got {sample_ratio!r}"
            )
        if isinstance(metadata, str):
            raise TypeError(
                f"metadata must be a list of names, got a string; use metadata=[{metadata!r}] instead"
            )
        self.sides = sides
        self._logger = logging.getLogger(logger) if isinstance(logger, str) else logger
        self._sample_ratio = sample_ratio
        self._slow_s = slow_s
        self._metadata = metadata
        rng = new_rng()
        self._random = rng.random
        self._id_prefix = f"{rng.getrandbits(48):012x}"
        self._numbers = itertools.count(1)
        self._source_location: tuple[str, int, str, str | None] | None = None

    @property
    def sampled(self) -> Observer | None:
        """An observer that decides whether to log each call when it starts, or `None` if all calls must be observed.

        Deciding early lets the server skip calls that will not be logged. All calls must be observed if `slow_s` is
        set, `sample_ratio` is 1, or a subclass overrides `begin()` or `end()`.
        """
        has_default_hooks = type(self).begin is AccessLog.begin and type(self).end is AccessLog.end
        if has_default_hooks and self._sample_ratio < 1 and self._slow_s == math.inf:
            return _Sampled(self)
        return None

    def skips(self) -> bool:
        """Decide at random whether to leave the current incoming call out of the access log.

        Returns `True` if the call should be skipped. Skipped calls are still logged if they fail. This method must be
        called in the handler's context.
        """
        # `begin` does not run when this method is used, but `JsonFormatter` needs the log to find the call's ID.
        _access_log.set(self)
        return self._random() >= self._sample_ratio

    def call_id(self, call: Call) -> str:
        """Return the ID of a call. `JsonFormatter` adds this ID to records logged by the call's handler."""
        context = call.server_context
        # An outgoing call has no context to store its ID in. `begin` passes the ID to `end` as the token instead.
        if not isinstance(context, ServerContext):
            return f"{self._id_prefix}-{next(self._numbers)}"
        if not context.log_id:
            context.log_id = f"{self._id_prefix}-{next(self._numbers)}"
        return context.log_id

    def begin(self, seen: ObservedCall) -> Any:
        """Assign an ID to a call that is starting, and return the ID."""
        if seen.side is Side.SERVER:
            _access_log.set(self)
        return self.call_id(seen.call)

    def end(self, seen: ObservedCall, token: Any) -> None:
        """Log a finished call if it failed, was slow, or was selected by sampling."""
        if (
            self._sample_ratio < 1
            and seen.code is None
            and seen.ended_at - seen.began_at < self._slow_s
            and self._random() >= self._sample_ratio
        ):
            return
        self.log(seen, token)

    def log(self, seen: ObservedCall, call_id: str) -> None:
        """Write the log record for a finished call."""
        took_s = seen.ended_at - seen.began_at
        declared = "" if seen.error is None else declared_name(seen.call.method, seen.error)
        is_fault = seen.code in FAULTS and not declared
        level = logging.WARNING if is_fault else logging.INFO
        if not self._logger.isEnabledFor(level):
            return
        status = OK if seen.code is None else seen.code.name
        fields: dict[str, Any] = {
            "rpc_method": as_line(seen.call.method.path),
            "rpc_status_code": status,
            "peer": as_line(seen.peer),
            "call_id": call_id,
            "duration_ms": round(took_s * 1e6) / 1000,  # faster than rounding to three digits
            "request_bytes": seen.request_bytes,
            "reply_bytes": seen.reply_bytes,
        }
        if seen.call.deadline != math.inf:
            fields["deadline_ms"] = round((seen.call.deadline - seen.began_at) * 1000, 3)
        if seen.items_sent or seen.items_received:
            fields |= {"items_sent": seen.items_sent, "items_received": seen.items_received}
        if seen.refused:
            fields["refused"] = True
        if seen.error is not None and not isinstance(seen.error, RpcError):
            fields["error_type"] = type(seen.error).__name__
        if declared:
            fields["declared_error"] = declared
        if trace := _trace_of(seen.call.metadata_bytes):
            fields |= trace
        if self._metadata and seen.call.metadata_bytes:
            fields["metadata"] = self._chosen(seen.call.metadata_bytes)
        self._log(level, fields)

    def refuse(self, refused: RefusedRequest) -> None:
        """Log a request that the server rejected before dispatching it."""
        fields = {
            "rpc_method": as_line(refused.path),
            "rpc_status_code": refused.code.name,
            "peer": as_line(refused.peer),
            "refused": True,
        }
        # A request for an unknown method is the caller's error, even though UNIMPLEMENTED is in `FAULTS`.
        level = logging.WARNING if refused.code in FAULTS and refused.known else logging.INFO
        if self._logger.isEnabledFor(level):
            self._log(level, fields)

    def _log(self, level: int, fields: Mapping[str, Any]) -> None:
        took = f" {fields['duration_ms']:.1f} ms" if "duration_ms" in fields else " refused"
        logger = self._logger
        arguments = fields["rpc_method"], fields["rpc_status_code"], took, fields["peer"]
        # A custom logger class or record factory may rely on `Logger.log`, so it does not get the shortcut below.
        if type(logger) is not logging.Logger or logging.getLogRecordFactory() is not logging.LogRecord:
            logger.log(level, _MESSAGE, *arguments, extra=fields)
            return
        # Build the record directly, which is faster. `Logger.log` would search the stack for the caller each time,
        # and check each field for a clash with the record's attributes.
        if self._source_location is None:
            self._source_location = logger.findCaller()
        path, line, function, _ = self._source_location
        record = logger.makeRecord(logger.name, level, path, line, _MESSAGE, arguments, None, function)
        record.__dict__.update(fields)
        logger.handle(record)

    def _chosen(self, packed: bytes) -> Mapping[str, str]:
        """Return the metadata entries that the `metadata` option selects, each as one line of text."""
        known = unpack_metadata(packed)
        return {
            name: as_line(value) if isinstance(value, str) else value.hex()
            for name in self._metadata
            if (value := known.get(name)) is not None
        }


class _Sampled(Observer):
    """The observer that `AccessLog` uses when sampling. It logs all failed calls and a fraction of successful ones."""

    def __init__(self, log: AccessLog) -> None:
        self._log = log
        self.sides = log.sides

    def skip(self, call: Call) -> Call | None:
        """Implement `Observer.skip` with the random decision of `AccessLog.skips`.

        Returns the call if it should be skipped, or `None` if it should be logged. Skipped calls are still logged if
        they fail.
        """
        return call if self._log.skips() else None

    def skips_served(self, metadata: bytes) -> bool:
        """Make the decision of `skip` for the compiled core, which calls this method without creating a `Call`.

        Returns `True` if the call should be skipped. Skipped calls are still logged if they fail.
        """
        return self._log.skips()

    def begin(self, seen: ObservedCall) -> Any:
        """Return the ID that identifies the call in the access log."""
        return self._log.call_id(seen.call)

    def end(self, seen: ObservedCall, token: Any) -> None:
        """Log a finished call."""
        self._log.log(seen, token)


# The attributes of a record that are not extra fields. Formatters add `message` and `asctime`.
_STANDARD_FIELDS = frozenset(vars(logging.makeLogRecord({}))) | {"message", "asctime"}


class JsonFormatter(logging.Formatter):
    """A `logging` formatter that writes each record as one line of JSON, including its extra fields.

    Records logged inside a handler also include `rpc_method`, and `call_id` if the server has an `AccessLog`.

    Example:
        ```python
        handler = logging.StreamHandler()
        handler.setFormatter(JsonFormatter())
        logging.basicConfig(level=logging.INFO, handlers=[handler])
        ```
    """

    def format(self, record: logging.LogRecord) -> str:
        """Format a log record as one line of JSON."""
        try:
            message = record.getMessage()
        except Exception:  # an argument cannot be printed, or does not match its placeholder
            message = f"{text_of(record.msg)} % {text_of(record.args)}"
        known: dict[str, Any] = {
            "time": f"{time.strftime('%Y-%m-%dT%H:%M:%S', time.gmtime(record.created))}.{int(record.msecs):03d}Z",
            "level": record.levelname,
            "logger": record.name,
            "message": message,
        }
        call = serving()
        if call is not None and not hasattr(record, "rpc_method"):
            known["rpc_method"] = call.method.path
            log = _access_log.get()
            if log is not None:
                known["call_id"] = log.call_id(call)
            known |= _trace_of(call.metadata_bytes)
        known |= {name: value for name, value in vars(record).items() if name not in _STANDARD_FIELDS}
        if record.exc_info:
            known["exception"] = self.formatException(record.exc_info)
        if record.stack_info:
            known["stack"] = self.formatStack(record.stack_info)
        return json_line(known)


def _trace_of(metadata: bytes) -> Mapping[str, str]:
    """Return the `trace_id` and `span_id` of the current span, falling back to the caller's span.

    The result is empty if there is no trace.

    Args:
        metadata: The packed metadata of the call.
    """
    # OpenTelemetry is optional. Unless the program has imported it, there can be no current span.
    trace = sys.modules.get("opentelemetry.trace")
    if trace is not None:
        span = trace.get_current_span().get_span_context()
        if span.is_valid:
            return {"trace_id": f"{span.trace_id:032x}", "span_id": f"{span.span_id:016x}"}
    try:
        # Search the bytes first, to avoid decoding metadata without a trace. `find` is faster than `in`.
        value = unpack_metadata(metadata).get("traceparent") if metadata.find(b"traceparent") >= 0 else None
    except RpcError:  # malformed metadata
        return {}
    found = _TRACEPARENT.fullmatch(value.strip(" \t")) if isinstance(value, str) else None
    if found is None or (found["version"] == "00" and found["rest"]):
        return {}
    return {"trace_id": found["trace"], "span_id": found["span"]}
