"""Copies a service instance to the worker processes that run its ``offload="process"`` methods.

Attributes are pickled one by one, because a service often holds a lock or a connection next to its configuration.

A process may create a *default instance* by calling the class without arguments, and keep some of its attributes.
*Large* attributes are only sent if a process requests them by raising `MissingAttributes`. See `recreated_attributes`.
"""

from __future__ import annotations

import contextlib
import importlib
import io
import pickle  # noqa: TID251  # only between a server and its own pool, never for a peer's bytes
from collections.abc import Collection, Mapping
from typing import Any, NamedTuple, NoReturn

from rpcfw._core.text.logs import get_logger
from rpcfw._server.processes.attribute_digests import Digest, digest_of
from rpcfw._server.processes.pickled_attributes import attributes_of, full_name, pickled_or_none
from rpcfw._server.processes.recreated_attributes import (
    DIFFERS,
    CapturedAttributes,
    digests_of,
    report_difference,
)
from rpcfw._server.processes.worker_state import start_hooks

logger = get_logger("rpcfw")

_HOOKS = ("__getstate__", "__reduce__", "__reduce_ex__")
_FIX = "create it in an @rpcfw.on_process_start method, define __getstate__ and __setstate__, or use @rpcfw.in_thread"


class PoolState:
    """The server's record of the state that it gives to pool processes. Create it before the lifespan starts."""

    def __init__(self, served: object) -> None:
        self.served = served
        self._values = attributes_of(served)
        self._copy: ObjectCopy | None = None
        self._digests: dict[str, Digest] = {}

    def before_lifespan(self) -> None:
        """Record the current content, so that `take` finds what the lifespan has changed in place."""
        self._digests = {} if _customizes_pickling(type(self.served)) else digests_of(self.served)

    def take(self) -> ObjectCopy:
        """Capture and return the current state, so that all processes start with the same one."""
        before = self._values
        self._values = attributes_of(self.served)
        assigned = {name for name, value in self._values.items() if before.get(name) is not value}
        copy = ObjectCopy.of(self.served)
        self._copy = copy._replace(captured=copy.captured.after_lifespan(assigned, self._digests))
        return self._copy

    def copy(self, large: Collection[str] = ()) -> ObjectCopy:
        """Return the captured state. From now on, it includes the named large attributes."""
        copy = self._copy or self.take()
        added = {name: self._values[name] for name in copy.captured.large.intersection(large)}
        self._copy = copy._replace(captured=copy.captured.including(added))
        return self._copy


class ObjectCopy(NamedTuple):
    """A snapshot of a service instance, used to recreate the object in another process.

    Attributes:
        module: The module of the object's class.
        qualname: The qualified name of the object's class.
        captured: The object's attributes.
        class_digests: The digest of each class attribute. These are not copied.
        whole: The whole pickled object. It is used instead of `captured` if the class customizes pickling.
    """

    module: str
    qualname: str
    captured: CapturedAttributes
    class_digests: Mapping[str, Digest]
    whole: bytes | None = None

    @classmethod
    def of(cls, served: object) -> ObjectCopy:
        """Capture the current state of an object."""
        kind = type(served)
        class_digests = {name: digest_of(value) for name, value in _class_data(served).items()}
        whole = pickled_or_none(served) if _customizes_pickling(kind) else None
        captured = CapturedAttributes({}, {}, {}) if whole else CapturedAttributes.of(served)
        return cls(kind.__module__, kind.__qualname__, captured, class_digests, whole)

    def restore(self, default: object = None) -> Any:
        """Recreate the object in the current process.

        Raises MissingAttributes if that requires large attributes that were left out. On the next attempt, pass that
        error's `default` instance, so that the constructor does not run again.
        """
        instance = self._create(default) if self.whole is None else pickle.loads(self.whole)
        for name, value in _class_data(instance).items():
            digest = digest_of(value)
            if name in self.class_digests and self.class_digests[name] != digest:
                report_difference(instance, name, f"{DIFFERS} class attributes are not copied")
        return instance

    def _create(self, default: object) -> Any:
        kind: Any = importlib.import_module(self.module)
        for part in self.qualname.split("."):
            kind = getattr(kind, part)
        values, containing_service = self._unpickled(kind)
        missing = self.captured.attributes.keys() - values.keys()
        if self.captured.needs_constructor(kind, values):
            instance = kind() if default is None else default
            values, missing = self.captured.differences(instance, values, missing)
            for name in attributes_of(instance).keys() - self.captured.attributes.keys():
                object.__delattr__(instance, name)
        else:
            instance = kind.__new__(kind)
        if start_hooks(instance):
            for name in sorted(containing_service & values.keys()):
                logger.warning(
                    "%s.%s contains a separate copy of the service, whose start hooks do not run; if an "
                    "@rpcfw.in_process method uses it, create it in an @rpcfw.on_process_start method instead",
                    self.qualname,
                    name,
                )
        for name in missing:
            values[name] = _Unavailable(f"{self.qualname}.{name}")
        for name, value in values.items():
            object.__setattr__(instance, name, value)
        return instance

    def _unpickled(self, kind: type) -> tuple[dict[str, Any], set[str]]:
        """Return the attributes that can be unpickled, and the names of those that refer to the service's class."""
        values: dict[str, Any] = {}
        containing_service = set[str]()
        for name, data in self.captured.attributes.items():
            if data is None:
                continue
            reader = _Unpickler(io.BytesIO(data))
            with contextlib.suppress(Exception):  # on failure, treat it as unpicklable
                values[name] = reader.load()
            if full_name(kind) in reader.names:
                containing_service.add(name)
        return values, containing_service


class _Unavailable:
    """A placeholder for an attribute that could not be pickled. Using the placeholder raises TypeError."""

    def __init__(self, name: str) -> None:
        self.__name = name

    def _fail(self, *args: object, **kwargs: object) -> NoReturn:
        raise TypeError(f"{self.__name} cannot be pickled, so it is unavailable in worker processes; {_FIX}")

    __getattr__ = __call__ = __bool__ = __len__ = __iter__ = __getitem__ = __enter__ = __exit__ = _fail
    __eq__ = __hash__ = __str__ = _fail


class _Unpickler(pickle.Unpickler):
    names: frozenset[str] = frozenset()

    def find_class(self, module: str, name: str, /) -> Any:
        """Return a class or function, and record its name."""
        found = super().find_class(module, name)
        self.names |= {full_name(found, name)}
        return found


def _class_data(instance: object) -> dict[str, Any]:
    """Return the class attributes of an object, except methods, descriptors and those that the instance overrides."""
    found = {name: value for base in reversed(type(instance).__mro__) for name, value in vars(base).items()}
    names = found.keys() - attributes_of(instance).keys()
    return {
        name: found[name]
        for name in names
        if not name.startswith("__") and not hasattr(type(found[name]), "__get__")
    }


def _customizes_pickling(kind: type) -> bool:
    return any(getattr(kind, hook) is not getattr(object, hook) for hook in _HOOKS)
