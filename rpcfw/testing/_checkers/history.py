"""Histories: the operations of clients on a system, with results and times, one JSON line each.

Here they are only recorded; the checkers decide whether they are consistent. After Jepsen's histories, with a call and
its return on one line.
"""

from __future__ import annotations

import asyncio
import json
import math
from collections.abc import Callable, Hashable, Iterable, Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Literal, cast

from rpcfw._core.text.text_input import TextError, json_of, lines_of

Status = Literal["ok", "fail", "unknown"]
"""ok: it took effect, with this result. fail: it did not. unknown: it may take effect at any time after its call."""

FIELDS = ("client", "op", "key", "args", "result", "status", "call", "return")
"""The members of each line, in this order."""
FORMAT = 1
"""The format of the lines in a file. Lines without a number have format 0."""


class HistoryError(ValueError):
    """A line is not an operation of a history; the message says which line and why."""


def _no_clock() -> float:
    raise RuntimeError("this operation was loaded, not begun: begin it on a History to end it")


@dataclass(slots=True)
class Operation:
    """One operation of one client. It is unknown until `ok` or `fail` is called.

    Attributes:
        key: the object of the operation, by which checkers divide a history; None for an operation on several keys.
        result: its result if it is ok; the text of the error if it failed.
        called: when it was called, in seconds of the history's clock.
        returned: when the client had its answer, or gave up; None while it waits.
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
        """It took effect and returned this value, which is copied."""
        self._end("ok", _copy(result))

    def fail(self, error: object = None) -> None:
        """It did not take effect, and never will. Use `unknown` in doubt."""
        self._end("fail", None if error is None else str(error))

    def unknown(self) -> None:
        """The client gave up: the operation may have taken effect, or may still do so."""
        self._end("unknown", None)

    def _end(self, status: Status, result: Any) -> None:
        if self.returned is not None:
            raise RuntimeError(f"{self} has ended before; end each operation once")
        self.returned = self._clock()
        self.status = status
        self.result = result

    def as_line(self) -> str:
        """The operation as a line of JSON, without its end of line."""
        return _encode(self._members(), self)

    def as_stored_line(self) -> str:
        """The same with the format, for files."""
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
        """Read one line.

        Raises:
            HistoryError: the line is not exactly an operation.
        """
        try:
            members = json_of(line)
        except TextError as error:
            raise HistoryError(f"not JSON ({error.reason}): {line[:80]!r}") from error
        if isinstance(members, dict):
            written = members.pop("format", 0)
            if not isinstance(written, int) or written > FORMAT:
                raise HistoryError(
                    f"written by a newer rpcfw: its format is {written!r}, and this version reads up to {FORMAT}; "
                    "update rpcfw"
                )
        if not isinstance(members, dict) or set(members) != set(FIELDS):
            names = sorted(members) if isinstance(members, dict) else type(members).__name__
            raise HistoryError(
                f"an operation has exactly the members {', '.join(FIELDS)}; this line has {names}"
            )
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
    """The operations of a run, in the order of their calls.

    All clients share the history's clock, and no two events have the same time: if the clock stands still, an event
    gets the next greater float, so that the order is known.

    Args:
        clock: returns seconds, never goes back, and is the same for all hosts; by default the running loop's true time.
    """

    def __init__(self, clock: Callable[[], float] | None = None) -> None:
        self.operations: list[Operation] = []
        self._clock = clock or _loop_time
        self._last = -math.inf

    def begin(self, client: str | int, op: str, key: Any = None, args: Iterable[Any] = ()) -> Operation:
        """Begin an operation of `client`. Call its `ok`, `fail` or `unknown` at the end."""
        operation = Operation(
            client, op, key, [_copy(arg) for arg in args], called=self._now(), _clock=self._now
        )
        self.operations.append(operation)
        return operation

    def _now(self) -> float:
        self._last = max(self._clock(), math.nextafter(self._last, math.inf))
        return self._last

    def lines(self) -> Iterator[str]:
        """Each operation as a line of JSON; those still waiting are unknown."""
        return (operation.as_line() for operation in self.operations)

    def save(self, path: str | Path) -> None:
        """Write the history to a file of JSON lines, which is overwritten."""
        with Path(path).open("w", encoding="utf-8", newline="\n") as file:
            file.writelines(f"{operation.as_stored_line()}\n" for operation in self.operations)

    @classmethod
    def from_lines(cls, lines: Iterable[str], clock: Callable[[], float] | None = None) -> History:
        """A history from its JSON lines. It can be continued. Empty lines are ignored.

        Raises:
            HistoryError: a line is not an operation; the message has its number.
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
            HistoryError: a line is not an operation, or was written by a newer rpcfw; the message has its number.
        """
        with Path(path).open("rb") as file:
            try:
                return cls.from_lines(lines_of(file.read))
            except TextError as error:
                raise HistoryError(str(error)) from error

    def __iter__(self) -> Iterator[Operation]:
        return iter(self.operations)

    def __len__(self) -> int:
        return len(self.operations)


def freeze(value: Any) -> Hashable:
    """The value as a hashable one that is equal when the values are: lists become tuples, dicts sets of pairs."""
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
    """The value for people: of a long list only the end, which has the latest elements."""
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
            f"{operation.op!r} of {operation.client!r} holds what JSON cannot: {error}"
        ) from error


def _copy(value: Any) -> Any:
    """A copy of the value, since the caller may change it."""
    if isinstance(value, list | tuple):
        return [_copy(part) for part in value]
    if isinstance(value, dict):
        return {name: _copy(part) for name, part in value.items()}
    return value


def _validate(operation: Operation) -> None:
    if operation.status not in ("ok", "fail", "unknown"):
        raise HistoryError(f"status is {operation.status!r}; it is one of ok, fail, unknown")
    if not isinstance(operation.args, list):
        raise HistoryError(f"args is {operation.args!r}; it is a list, also of one argument or none")
    if not _is_time(operation.called):
        raise HistoryError(f"call is {operation.called!r}; it is a time in seconds")
    if operation.returned is None:
        if operation.status != "unknown":
            raise HistoryError(
                f"return is null, but the status is {operation.status}; only unknown ones never return"
            )
    elif not _is_time(operation.returned) or operation.returned < operation.called:
        raise HistoryError(
            f"return is {operation.returned!r}; it is a time not before the call, {operation.called}"
        )


def _is_time(value: object) -> bool:
    return isinstance(value, int | float) and not isinstance(value, bool) and math.isfinite(value)
