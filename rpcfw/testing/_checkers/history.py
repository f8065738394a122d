"""Records the operations of clients, with their results and times, as JSON lines.

The checkers decide whether a history is consistent. The format is modelled on Jepsen's histories, but stores a call and
its return on the same line.
"""

import asyncio
import json
import math
from collections.abc import Callable, Hashable, Iterable, Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Literal, cast

from rpcfw._core.text.text_input import TextError, json_of, lines_of

Status = Literal["ok", "fail", "unknown"]
"""Whether an operation took effect ("ok"), did not ("fail"), or may take effect at any later time ("unknown")."""

FIELDS = ("client", "op", "key", "args", "result", "status", "call", "return")
"""The fields of each JSON line in a history file, in order."""
FORMAT = 1
"""The version of the file format. Lines without a version have format 0."""


class HistoryError(ValueError):
    """Raised when a line of an operation history is invalid."""


def _no_clock() -> float:
    raise RuntimeError("cannot complete an operation that was not created by History.begin")


@dataclass(slots=True)
class Operation:
    """A client operation in a `History`. Its status is "unknown" until you call `ok` or `fail`.

    Attributes:
        key: the key that the operation accesses, or None if it accesses several. Checkers split a history by key.
        result: the result if the operation succeeded, or the error text if it failed.
        called: the time of the call, in seconds on the history's clock.
        returned: the time at which the client got a reply or stopped waiting, or None while it is still waiting.
    """

    client: str | int
    op: str
    key: Any
    args: list[Any]
    result: Any = None
    status: Status = "unknown"
    called: float = 0.0
    returned: float | None = None
    _clock: Callable[[], float] = field(default=_no_clock, repr=False, compare=False)

    def ok(self, result: Any = None) -> None:
        """Record that the operation took effect and returned `result`. The result is copied."""
        self._end("ok", _copy(result))

    def fail(self, error: object = None) -> None:
        """Record that the operation did not take effect and never will. If you are not sure, use `unknown`."""
        self._end("fail", None if error is None else str(error))

    def unknown(self) -> None:
        """Record that the client stopped waiting. The operation may have taken effect, or may do so later."""
        self._end("unknown", None)

    def _end(self, status: Status, result: Any) -> None:
        if self.returned is not None:
            raise RuntimeError(f"{self} has already been completed")
        self.returned = self._clock()
        self.status = status
        self.result = result

    def as_line(self) -> str:
        """Return the operation as one line of JSON, without a trailing newline."""
        return _encode(self._members(), self)

    def as_stored_line(self) -> str:
        """Return the operation as one line of JSON that includes the format version."""
        return _encode({**self._members(), "format": FORMAT}, self)

    def _members(self) -> dict[str, Any]:
        members = (
            self.client,
            self.op,
            self.key,
            self.args,
            self.result,
            self.status,
            self.called,
            self.returned,
        )
        return dict(zip(FIELDS, members, strict=True))

    @classmethod
    def from_line(cls, line: str) -> Operation:
        """Parse an operation from one line of JSON.

        Raises:
            HistoryError: if the line is not a valid operation.
        """
        try:
            members = json_of(line)
        except TextError as error:
            raise HistoryError(f"invalid JSON ({error.reason}): {line[:80]!r}") from error
        if isinstance(members, dict):
            written = members.pop("format", 0)
            if not isinstance(written, int) or written > FORMAT:
                raise HistoryError(
                    f"this history was written by a newer version of rpcfw (format version {written!r}, but the "
                    f"latest supported version is {FORMAT}); upgrade rpcfw"
                )
        if not isinstance(members, dict) or set(members) != set(FIELDS):
            names = sorted(members) if isinstance(members, dict) else type(members).__name__
            raise HistoryError(f"an operation must have exactly the fields {', '.join(FIELDS)}, got {names}")
        # `FIELDS` is in the order of the attributes: "call" and "return" become `called` and `returned`.
        operation = cls(*(members[name] for name in FIELDS))
        _validate(operation)
        return operation

    def __str__(self) -> str:
        words = [str(self.client), self.op]
        if self.key is not None:
            words.append(shorten(self.key))
        words.extend(shorten(arg) for arg in self.args)
        if self.status == "ok" and self.result is not None:
            words.append(f"-> {shorten(self.result)}")
        end = "?" if self.returned is None or self.status == "unknown" else f"{self.returned:.6f}"
        return f"{' '.join(words)}  ({self.status}, {self.called:.6f} .. {end})"


class History:
    """A record of client operations, in call order, for the consistency checkers.

    All clients share one clock, and no two events have the same timestamp. If the clock has not advanced between two
    events, the second timestamp is increased slightly to preserve their order.

    Args:
        clock: a monotonic function that returns seconds and is the same for all hosts. Defaults to the running event
            loop's clock, ignoring simulated clock drift.

    Example:
        ```python
        history = History()
        operation = history.begin("client-1", "write", "x", [1])
        await store.write("x", 1)
        operation.ok()
        assert check_kv(history)
        ```
    """

    def __init__(self, clock: Callable[[], float] | None = None) -> None:
        self.operations: list[Operation] = []
        self._clock = clock or _loop_time
        self._last = -math.inf

    def begin(self, client: str | int, op: str, key: Any = None, args: Iterable[Any] = ()) -> Operation:
        """Record the start of an operation and return it. Complete it with `ok`, `fail` or `unknown`."""
        operation = Operation(
            client, op, key, [_copy(arg) for arg in args], called=self._now(), _clock=self._now
        )
        self.operations.append(operation)
        return operation

    def _now(self) -> float:
        self._last = max(self._clock(), math.nextafter(self._last, math.inf))
        return self._last

    def lines(self) -> Iterator[str]:
        """Yield each operation as a line of JSON. Operations in progress have the status "unknown"."""
        return (operation.as_line() for operation in self.operations)

    def save(self, path: str | Path) -> None:
        """Write the history to a file as JSON lines, overwriting any existing file."""
        with Path(path).open("w", encoding="utf-8", newline="\n") as file:
            file.writelines(f"{operation.as_stored_line()}\n" for operation in self.operations)

    @classmethod
    def from_lines(cls, lines: Iterable[str], clock: Callable[[], float] | None = None) -> History:
        """Create a history from JSON lines, ignoring empty lines. You can add further operations to it.

        Raises:
            HistoryError: if a line is invalid. The message includes the line number.
        """
        history = cls(clock)
        for number, line in enumerate(lines, start=1):
            if not line.strip():
                continue
            try:
                operation = Operation.from_line(line)
            except HistoryError as error:
                raise HistoryError(f"line {number}: {error}") from error
            history._last = max(history._last, operation.called, operation.returned or -math.inf)
            history.operations.append(operation)
        return history

    @classmethod
    def load(cls, path: str | Path) -> History:
        """Read a history from a file of JSON lines.

        Raises:
            HistoryError: if a line is invalid or was written by a newer rpcfw. The message includes the line number.
        """
        with Path(path).open("rb", buffering=0) as file:
            try:
                return cls.from_lines(lines_of(file))
            except TextError as error:
                raise HistoryError(f"{path}: {error}") from error

    def __iter__(self) -> Iterator[Operation]:
        return iter(self.operations)

    def __len__(self) -> int:
        return len(self.operations)


def freeze(value: Any) -> Hashable:
    """Convert a JSON value to a hashable one. Lists become tuples, and dicts become sets of key-value pairs."""
    if isinstance(value, list | tuple):
        frozen = tuple(value)
        try:
            hash(frozen)
        except TypeError:
            frozen = tuple(map(freeze, frozen))
        return frozen
    if isinstance(value, dict):
        return frozenset((name, freeze(part)) for name, part in value.items())
    return cast("Hashable", value)


def shorten(value: Any) -> str:
    """Format a value for display. Only the end of a long list is shown."""
    if isinstance(value, list | tuple):
        shown = [repr(part) for part in value]
        if len(shown) > _LONG_LIST:
            shown[:-_SHOWN_TAIL] = [f".. {len(shown) - _SHOWN_TAIL} more"]
        return f"[{', '.join(shown)}]"
    return value if isinstance(value, str) else repr(value)


_LONG_LIST = 8
_SHOWN_TAIL = 4


def _loop_time() -> float:
    loop = asyncio.get_running_loop()
    return cast("float", getattr(loop, "global_time", loop.time)())  # a simulated host's own clock may drift


def _encode(value: Any, operation: Operation) -> str:
    try:
        return json.dumps(value, allow_nan=False)
    except (TypeError, ValueError) as error:
        raise HistoryError(
            f"the operation {operation.op!r} from client {operation.client!r} is not JSON serializable: {error}"
        ) from error


def _copy(value: Any) -> Any:
    """Return a copy of a value, so that later changes by the caller do not affect the history."""
    if isinstance(value, list | tuple):
        return [_copy(part) for part in value]
    if isinstance(value, dict):
        return {name: _copy(part) for name, part in value.items()}
    return value


def _validate(operation: Operation) -> None:
    if operation.status not in ("ok", "fail", "unknown"):
        raise HistoryError(f"'status' must be 'ok', 'fail' or 'unknown', got {operation.status!r}")
    if not isinstance(operation.args, list):
        raise HistoryError(f"'args' must be a list, got {operation.args!r}")
    if not _is_time(operation.called):
        raise HistoryError(f"the 'call' field must be a timestamp in seconds, got {operation.called!r}")
    if operation.returned is None:
        if operation.status != "unknown":
            raise HistoryError(f"'status' must be 'unknown' if 'return' is null, got {operation.status!r}")
    elif not _is_time(operation.returned) or operation.returned < operation.called:
        raise HistoryError(
            f"the 'return' field must be a timestamp no earlier than 'call' ({operation.called}), got "
            f"{operation.returned!r}"
        )


def _is_time(value: object) -> bool:
    return isinstance(value, int | float) and not isinstance(value, bool) and math.isfinite(value)
