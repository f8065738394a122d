"""Reads the attributes of a service instance, and pickles them for the processes of its pool."""

from __future__ import annotations

import contextlib
import io
import pickle  # noqa: TID251  # only between a server and its own pool, never for a peer's bytes
import threading
import types
from typing import Any

_REENTRANT: dict[type, bool] = {type(threading.Lock()): False, type(threading.RLock()): True}


class _Buffer(io.BytesIO):
    def __init__(self, limit: int | None) -> None:
        super().__init__()
        self._limit = limit

    def write(self, data: Any, /) -> int:
        if self._limit is not None and self.tell() + memoryview(data).nbytes > self._limit:
            raise OverflowError
        return super().write(data)


class _Pickler(pickle.Pickler):
    def reducer_override(self, value: Any, /) -> Any:
        """Override pickling for locks, so that each one is restored as a new, unlocked lock."""
        return (_new_lock, (_REENTRANT[type(value)],)) if type(value) in _REENTRANT else NotImplemented


def _new_lock(reentrant: bool) -> object:
    return threading.RLock() if reentrant else threading.Lock()


def attributes_of(instance: object) -> dict[str, Any]:
    """Return the instance attributes of an object, including those in slots."""
    state: Any = object.__getstate__(instance)
    parts = state if isinstance(state, tuple) else (state,)  # a tuple if the class has slots
    return {name: value for part in parts if part for name, value in part.items()}


def pickled_or_none(value: object, limit: int | None = None) -> bytes | None:
    """Return a pickled value, or None if it cannot be pickled or exceeds `limit` bytes."""
    buffer = _Buffer(limit)
    pickler = _Pickler(buffer)
    try:
        pickler.dump(value)
    except Exception:
        return None
    return buffer.getvalue()


def can_pickle(value: object) -> bool:
    """Return whether a value can be pickled, without keeping the result in memory."""
    with contextlib.suppress(Exception):
        file: Any = types.SimpleNamespace(write=lambda data: None)
        # Protocol 5 writes the memory of an array without copying it.
        _Pickler(file, protocol=5).dump(value)
        return True
    return False


def full_name(value: Any, name: str = "") -> str:
    """Return the qualified name of a class or function, in the same form in every process.

    multiprocessing imports the main script as `__mp_main__` in a pool process.
    """
    return f"{getattr(value, '__module__', '')}.{name or value.__qualname__}".replace(
        "__mp_main__", "__main__"
    )
