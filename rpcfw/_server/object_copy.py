"""Copies a service instance to the worker processes that run its ``offload="process"`` methods.

Attributes are pickled one by one, because a service often holds a lock or a connection next to its configuration.
"""

from __future__ import annotations

import contextlib
import importlib
import inspect
import io
import pickle  # noqa: TID251  # only between a server and its own pool, never for a peer's bytes
import threading
import types
from collections.abc import Mapping
from typing import Any, NamedTuple, NoReturn

from rpcfw._core.text.logs import get_logger

logger = get_logger("rpcfw")

_MAX_REBUILT_BYTES = 1 << 20
"""The size limit for copying an attribute, if the class has no constructor parameters.

The constructor recreates larger attributes in the worker process.
"""
_REENTRANT: dict[type, bool] = {type(threading.Lock()): False, type(threading.RLock()): True}
_HOOKS = ("__getstate__", "__reduce__", "__reduce_ex__")
_FIX = "define __getstate__ and __setstate__ to recreate it in the other process, or use @rpcfw.in_thread"


class ObjectCopy(NamedTuple):
    """A snapshot of a service instance, used to recreate the object in another process.

    Attributes:
        module: the module of the object's class.
        qualname: the qualified name of the object's class.
        attributes: the pickled attributes; None for those that cannot be pickled.
        outlines: a description of each attribute that cannot be pickled, for comparison with the same attribute of a
            default instance.
        whole: the whole pickled object. It is used instead of `attributes` if the class customizes pickling.
    """

    module: str
    qualname: str
    attributes: Mapping[str, bytes | None]
    outlines: Mapping[str, str]
    whole: bytes | None = None

    @classmethod
    def of(cls, served: object) -> ObjectCopy:
        """Capture the current state of an object. Log a warning if a possibly required attribute cannot be pickled."""
        kind = type(served)
        customized = any(getattr(kind, hook) is not getattr(object, hook) for hook in _HOOKS)
        if customized and (whole := _pickled(served)):
            return cls(kind.__module__, kind.__qualname__, {}, {}, whole)
        attributes = _pickled_attributes(served)
        left_out = _outlines(served, attributes) if _has_parameters(kind) else {}
        if left_out:
            logger.warning(
                "%s runs methods in worker processes, but its attribute %s cannot be pickled; "
                "if those methods use the attribute, %s",
                *(kind.__qualname__, ", ".join(left_out), _FIX),
            )
        return cls(kind.__module__, kind.__qualname__, attributes, left_out)

    def restore(self) -> Any:
        """Recreate the object in the current process."""
        if self.whole is not None:
            return pickle.loads(self.whole)
        kind: Any = importlib.import_module(self.module)
        for part in self.qualname.split("."):
            kind = getattr(kind, part)
        values: dict[str, Any] = {}
        for name, data in self.attributes.items():
            with contextlib.suppress(Exception):  # on failure, treat it as unpicklable
                if data is not None:
                    values[name] = pickle.loads(data)
        missing = self.attributes.keys() - values.keys()
        if _has_parameters(kind) and (_requires_arguments(kind) or not (missing or _generators(values))):
            made = kind.__new__(kind)
        else:
            made = kind()
            values, missing = self._differences(made, values, missing)
        for name in missing:
            values[name] = _Unavailable(f"{self.qualname}.{name}")
        for name, value in values.items():
            object.__setattr__(made, name, value)
        return made

    def _differences(
        self, default: object, values: dict[str, Any], missing: set[str]
    ) -> tuple[dict[str, Any], set[str]]:
        """Compare the captured state with a default instance of the class.

        Returns a tuple of two items: the attribute values to set on the default instance, and the names of the
        attributes that could not be copied and have no usable default.
        """
        own, pickled = _attributes(default), _pickled_attributes(default)
        changed = {
            name
            for name, value in values.items()
            if pickled.get(name) != self.attributes[name] and not (name in own and _equal(own[name], value))
        }
        outlines = _outlines(default, pickled)
        changed |= {name for name, outline in self.outlines.items() if outlines.get(name) != outline}
        if changed & own.keys():
            # Values that differ between two default instances, such as random generators, are not configuration.
            other = type(default)()
            second = _pickled_attributes(other)
            changed -= {name for name, _ in pickled.items() ^ second.items()}
            changed -= {name for name, _ in outlines.items() ^ _outlines(other, second).items()}
        replaced = {name for name in missing if name not in own or pickled[name] is not None}
        if not _has_parameters(type(default)):
            return {name: values[name] for name in changed}, replaced
        if (changed | replaced) & own.keys():
            # With other arguments, the constructor might have built the missing attributes differently.
            return values, missing
        return {name: values[name] for name in values.keys() - (_generators(values) - changed)}, replaced


class _Unavailable:
    """A placeholder for an attribute that could not be pickled. Using the placeholder raises TypeError."""

    def __init__(self, name: str) -> None:
        self.__name = name

    def _fail(self, *args: object, **kwargs: object) -> NoReturn:
        raise TypeError(f"{self.__name} cannot be pickled, so it is unavailable in worker processes; {_FIX}")

    __getattr__ = __call__ = __bool__ = __len__ = __iter__ = __getitem__ = __enter__ = __exit__ = _fail
    __eq__ = __hash__ = __str__ = _fail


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


def _pickled(value: object, limit: int | None = None) -> bytes | None:
    buffer = _Buffer(limit)
    try:
        _Pickler(buffer).dump(value)
    except Exception:
        return None
    return buffer.getvalue()


def _pickled_attributes(instance: object) -> dict[str, bytes | None]:
    limit = None if _has_parameters(type(instance)) else _MAX_REBUILT_BYTES
    return {name: _pickled(value, limit) for name, value in _attributes(instance).items()}


def _outlines(instance: object, pickled: Mapping[str, bytes | None]) -> dict[str, str]:
    return {name: _outline(value) for name, value in _attributes(instance).items() if pickled[name] is None}


def _outline(value: object, depth: int = 2) -> str:
    """Summarize an object that cannot be pickled, so that it can be compared with an object in another process.

    The summary holds its type, and the strings and numbers in its attributes or closure.
    """
    if isinstance(value, str | int | float):
        return repr(value)
    parts: list[object] = []
    if isinstance(value, types.FunctionType):
        with contextlib.suppress(ValueError):  # a variable of the closure is not set
            parts = [value.__code__.co_firstlineno, *(cell.cell_contents for cell in value.__closure__ or ())]
    elif depth:
        parts = [*getattr(value, "__dict__", {}).values()]
    return f"{type(value).__qualname__}({', '.join(_outline(part, depth - 1) for part in parts if depth)})"


def _attributes(instance: object) -> dict[str, Any]:
    state: Any = object.__getstate__(instance)
    parts = state if isinstance(state, tuple) else (state,)  # a tuple if the class has slots
    return {name: value for part in parts if part for name, value in part.items()}


def _generators(values: Mapping[str, object]) -> set[str]:
    """Return the names of the attributes that hold random number generators.

    Copies of a generator would produce the same numbers in every process.
    """
    return {name for name, value in values.items() if "random" in type(value).__module__.split(".")}


def _equal(one: object, other: object) -> bool:
    try:
        return type(one) is type(other) and bool(one == other)
    except Exception:  # arrays have no truth value
        return False


def _has_parameters(kind: Any) -> bool:
    # A Protocol gives its subclasses a placeholder that accepts any arguments.
    if kind.__init__ is object.__init__ or getattr(kind.__init__, "__module__", "") == "typing":
        return False
    return len(inspect.signature(kind.__init__).parameters) > 1


def _requires_arguments(kind: Any) -> bool:
    try:
        inspect.signature(kind.__init__).bind(None)
    except TypeError:
        return True
    return False
