"""Descriptions of waiting tasks for error messages."""

from __future__ import annotations

import asyncio
from pathlib import PurePath
from typing import Any

_SHOWN_FRAMES = 4


def in_order(tasks: set[asyncio.Task[Any]]) -> list[asyncio.Task[Any]]:
    """Sort tasks in creation order. Tasks that the loop did not create come last, sorted by name."""
    return sorted(tasks, key=lambda task: (getattr(task, "number", float("inf")), task.get_name()))


def waiting(task: asyncio.Task[Any]) -> str:
    """Describe a task on one line: its name, its host, and its await stack, outermost call first."""
    host = getattr(task, "host", None)
    on = "" if host is None else f" on {host.name}"
    steps: list[str] = []
    awaited: object = task.get_coro()
    while awaited is not None:
        frame = _first(awaited, "cr_frame", "gi_frame", "ag_frame")
        if frame is None:
            break
        steps.append(
            f"{frame.f_code.co_qualname} ({PurePath(frame.f_code.co_filename).name}:{frame.f_lineno})"
        )
        awaited = _first(awaited, "cr_await", "gi_yieldfrom", "ag_await")
    if len(steps) > _SHOWN_FRAMES:
        steps = [steps[0], "...", *steps[1 - _SHOWN_FRAMES :]]
    return f"{task.get_name()}{on}: {' > '.join(steps)}"


def _first(awaited: object, *names: str) -> Any:
    return next((found for name in names if (found := getattr(awaited, name, None)) is not None), None)
