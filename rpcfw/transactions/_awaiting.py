"""Detects a forgotten `await`, which would let a transaction commit without one of its steps or messages."""

import dataclasses
import inspect
from collections.abc import Coroutine, Iterable
from typing import Any


class NeverAwaited(RuntimeError):
    """A step, `send` or `is_new` was called, but had not started when its transaction was about to commit."""


@dataclasses.dataclass(slots=True)
class ExpectedCall:
    """A call that must have started before a transaction commits. A session and a saga can expect the same call."""

    name: str
    coroutine: Coroutine[Any, Any, object]
    is_forgotten: bool = False


def check_awaited(calls: Iterable[ExpectedCall]) -> None:
    """Raise NeverAwaited if a call has not started. It then cannot start, and fails every later check too."""
    forgotten = set[str]()
    for call in calls:
        if inspect.getcoroutinestate(call.coroutine) == inspect.CORO_CREATED:
            call.is_forgotten = True
            call.coroutine.close()
        if call.is_forgotten:
            forgotten.add(call.name)
    if forgotten:
        problems = ", ".join(f"{name} was never awaited" for name in sorted(forgotten))
        raise NeverAwaited(f"{problems}; add `await` before the call")
