"""Detects a forgotten `await`, which would let a transaction commit without one of its steps or messages."""

from __future__ import annotations

import inspect
from collections.abc import Coroutine
from typing import Any


class NeverAwaited(RuntimeError):
    """A step or `send` was called, but had not started when its transaction was about to commit."""


class ExpectedCalls:
    """The calls that must have started before a transaction commits."""

    def __init__(self) -> None:
        self._calls: list[tuple[str, Coroutine[Any, Any, object]]] = []

    def add(self, name: str, call: Coroutine[Any, Any, object]) -> None:
        """Expect a coroutine to be awaited."""
        self._calls.append((name, call))

    def check(self) -> None:
        """Raise NeverAwaited if a call has not started, and prevent it from starting later."""
        forgotten = set[str]()
        for name, call in self._calls:
            if inspect.getcoroutinestate(call) == inspect.CORO_CREATED:
                forgotten.add(name)
                call.close()
        self._calls.clear()
        if forgotten:
            problems = ", ".join(f"{name} was never awaited" for name in sorted(forgotten))
            raise NeverAwaited(f"{problems}; add `await` before the call")
