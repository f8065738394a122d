"""Markers: data that a decorator attaches to a method, for code that wraps, routes or describes its calls.

Login rules, transaction schemes and HTTP verbs are markers. This module attaches and collects them. Their meaning is
defined by the code that reads them from a `MethodSpec`.

A marker is stored on the object that it decorates, and in the `_Record` of the class body that applies it. The record
keeps the marker if a decorator or a mock hides that object.
"""

from __future__ import annotations

import dataclasses
import inspect
import json
import sys
import weakref
from collections.abc import Callable, Iterable, Sequence
from types import FrameType, FunctionType, MethodType
from typing import Any, ClassVar, TypeVar, dataclass_transform

from rpcfw._core.interface.wrappers import wrapped_by
from rpcfw.errors import InterfaceError

SERVICE_ATTRIBUTE = "__rpcfw_service__"
_ATTRIBUTE = "__rpcfw_markers__"
_RECORD = "__rpcfw_marked__"

T = TypeVar("T", bound=Callable[..., Any])


@dataclass_transform(kw_only_default=False, frozen_default=True, field_specifiers=(dataclasses.field,))
class Marker:
    """Base class for decorators that attach data to a method. Declare fields, and use an instance as the decorator.

        class Tcc(rpcfw.Marker):
            confirm: str

        class Orders(Protocol):
            @Tcc(confirm="confirm_order")
            async def place(self, sku: str) -> None: ...

        rpcfw.spec_of(Orders).methods["place"].marker(Tcc)  # Tcc(confirm='confirm_order')

    A subclass becomes a dataclass. An instance above a class, but below ``@rpcfw.service``, marks all methods that have
    no marker of the same kind themselves.

    Args:
        schema_name: the marker's name in reflection and in schema files, which allow plain values only. Without a name,
            a marker is not visible to other processes.
        middleware: example code for the middleware that the marker needs. A server refuses a marked method if no
            middleware has the marker's class in its `handles`.
    """

    schema_name: ClassVar[str] = ""
    middleware: ClassVar[str] = ""

    def __init_subclass__(
        cls, *, schema_name: str | None = None, middleware: str | None = None, **kwargs: Any
    ) -> None:
        super().__init_subclass__(**kwargs)
        if middleware is not None:
            cls.middleware = middleware
        if schema_name is not None:
            cls.schema_name = schema_name
        dataclasses.dataclass(unsafe_hash=True)(cls)

    def __call__(self, marked: T, /) -> T:
        """Mark a method, or all methods of a class. Raises InterfaceError if the object cannot be marked."""
        target: Any = marked
        if isinstance(target, type) and SERVICE_ATTRIBUTE in vars(target):
            raise InterfaceError(
                f"{self!r} stands above @rpcfw.service, which has read {target.__qualname__} by then; put it below"
            )
        if self.schema_name:
            self.described()
        try:
            setattr(target, _ATTRIBUTE, (self, *_own(target)))
        except (AttributeError, TypeError):
            raise InterfaceError(
                f"{self!r} stands above {marked!r}; put it above a method or a class"
            ) from None
        if not isinstance(target, type) and (body := _class_body(sys._getframe(1))) is not None:
            body.setdefault(_RECORD, _Record()).applied.append((self, target))
        return marked

    def described(self) -> dict[str, Any]:
        """The marker as plain data. Raises InterfaceError for a value that JSON does not support."""
        try:
            values = json.loads(json.dumps(dataclasses.asdict(self)))  # type: ignore[call-overload]  # a dataclass
        except (TypeError, ValueError) as error:
            raise InterfaceError(
                f"{self!r} is shown in schemas, which hold plain values only: {error}; "
                "change the field, or declare the marker without schema_name="
            ) from None
        return {"name": self.schema_name, "values": values}


class _Record:
    """The markers that a class body applies, by method name."""

    def __init__(self) -> None:
        self.applied: list[tuple[Marker, Any]] = []
        self.by_name: dict[str, tuple[Marker, ...]] = {}
        self.unplaced: list[tuple[Marker, Any]] = []
        """Markers that require a middleware and whose method is unknown, each with the object that it marks."""

    def __set_name__(self, cls: type, name: str) -> None:
        _records[cls] = self
        # The attribute lets `dataclass(slots=True)` copy the record to its new class. A protocol would require it.
        if any(base.__name__ == "Protocol" for base in cls.__bases__):
            delattr(cls, name)
        while self.applied:
            marker, marked = self.applied.pop()
            assigned = {attribute for attribute, each in vars(cls).items() if each is marked}
            attributes = {*assigned, _attribute_of(cls, marked)} - {""}
            for attribute in attributes:
                self.by_name[attribute] = (*self.by_name.get(attribute, ()), marker)
            if marker.middleware and not attributes:
                self.unplaced.append((marker, marked))


_records: weakref.WeakKeyDictionary[type, _Record] = weakref.WeakKeyDictionary()


def markers_of(attribute: str, *classes: type, replaced: tuple[Marker, ...] = ()) -> tuple[Marker, ...]:
    """The markers of a method, collected from these classes and their bases. Earlier classes take precedence.

    For each kind of marker, the ones on a method override those on a class, and those on a class override those on its
    bases. One method may have several of a kind. `replaced` are those of a method that its class has no more.
    """
    lineage = [ancestor for cls in classes for ancestor in inspect.getmro(cls)]
    of_methods = [_of_method(cls, attribute) for cls in lineage if attribute in vars(cls)]
    return _nearest([*of_methods, replaced, *map(_own, lineage)])


def check_handled(methods: Iterable[Any], middleware: Sequence[Any]) -> None:
    """Raise InterfaceError if a method has a marker that no middleware of the server handles.

    Args:
        methods: the `MethodSpec` of each.
        middleware: of the server. Its attribute `handles` lists classes of markers; `handles_at` does so for one
            method.
    """
    everywhere = tuple(kind for wrap in middleware for kind in getattr(wrap, "handles", ()))
    scoped = [wrap.handles_at for wrap in middleware if hasattr(wrap, "handles_at")]
    for method in methods:
        handled = (*everywhere, *(kind for handles_at in scoped for kind in handles_at(method)))
        for marker in method.markers:
            if marker.middleware and not isinstance(marker, handled):
                raise InterfaceError(
                    f"{method.path} has the marker {marker!r}, but no middleware of this server handles it: give the "
                    f"server middleware=[{marker.middleware}]"
                )


def check_assigned(implementation: Any, attribute: str, function: Any, markers: Sequence[Marker]) -> None:
    """Raise InterfaceError if a method was assigned, and refers to a function whose marker would have no effect.

    In ``refund = cached(_refund)`` nothing tells whether a rule of `_refund` is meant for `refund`. Only markers that
    need a middleware are checked.

    Args:
        implementation: the object that is served.
        attribute: the method's name.
        function: the method, as its class or the object has it.
        markers: those that the method has.
    """
    cls = type(implementation)
    written = {each: vars(each)[attribute] for each in cls.__mro__ if attribute in vars(each)}
    assigned = [each for owner, each in written.items() if not _layers(owner, attribute)]
    if not any(function is each for each in written.values()):
        assigned.append(function)
    for each in assigned:
        found = [
            marker for *_, layer in wrapped_by(each, not_through=implementation) for marker in _own(layer)
        ]
        if (
            type(each) is MethodType and each.__self__ is not implementation
        ):  # its own class may have the rule
            found += markers_of(getattr(each, "__name__", ""), type(each.__self__))
        for marker in found:
            if marker.middleware and marker not in markers:
                raise InterfaceError(
                    f"{cls.__qualname__}.{attribute} is made from a function with {marker!r}, which does not apply to "
                    f"the method; write it as `def {attribute}` in the class, with {marker!r} above it"
                )


def is_marked(cls: type, attribute: str) -> bool:
    """Whether an attribute of this class has a marker, itself or below its decorators."""
    return bool(_of_method(cls, attribute))


def schema_of_markers(markers: Sequence[Marker]) -> dict[str, Any]:
    """The entry for markers in a method's schema; empty if none has a `schema_name`."""
    shown = [marker.described() for marker in markers if marker.schema_name]
    return {"markers": shown} if shown else {}


def _own(marked: Any) -> tuple[Marker, ...]:
    """The markers of a function or class itself, also behind decorators that use `functools.wraps`."""
    holder = vars(marked) if isinstance(marked, type) else getattr(marked, "__dict__", {})
    found: tuple[Marker, ...] = holder.get(_ATTRIBUTE, ())
    return found


def _of_method(cls: type, attribute: str) -> tuple[Marker, ...]:
    """Return the markers of a method and its wrappers. Raises InterfaceError if a marker may have been lost."""
    found = _own(vars(cls)[attribute])
    layers = _layers(cls, attribute)
    levels = [_own(layer) for layer in layers]
    if not layers and (record := _records.get(cls)):
        for marker, marked in record.unplaced:
            if not any(_wraps(each, marked) for each in vars(cls).values() if each is not record):
                raise InterfaceError(
                    f"cannot determine whether {marker!r} applies to {cls.__qualname__}.{attribute}, because a "
                    "decorator or a mock hides the marked function; place the marker directly above the `def`"
                )
        levels = [record.by_name.get(attribute, ())]
    for level in levels:
        found += tuple(marker for marker in level if not any(marker is known for known in found))
    return found


def _layers(cls: type, attribute: str) -> tuple[Any, ...]:
    """Return a method's wrappers and the function of its ``def`` in this class, or () if they do not lead to it."""
    chains = wrapped_by(vars(cls).get(attribute))
    return next((layers for layers in chains if _def_name(cls, layers[-1]) == attribute), ())


def _def_name(cls: type, function: Any) -> str:
    """Return the name of a function's ``def`` if that is in the body of this class, otherwise ""."""
    qualname = function.__code__.co_qualname if type(function) is FunctionType else ""
    owner, _, name = qualname.rpartition(".")
    return name if owner == cls.__qualname__ else ""


def _attribute_of(cls: type, marked: Any) -> str:
    """Return the name of the ``def`` that a marked object decorates, or "" if there is none in this class."""
    for layers in wrapped_by(marked):
        name = _def_name(cls, layers[-1])
        # The object may also refer to another method, as in `preview = public(cached(count))`.
        if name in vars(cls) and (not _layers(cls, name) or _wraps(vars(cls)[name], marked)):
            return name
    return ""


def _wraps(method: Any, function: Any) -> bool:
    return any(layers[-1] is function for layers in wrapped_by(method))


def _class_body(frame: FrameType | None) -> dict[str, Any] | None:
    """Return the namespace of the class body that applies a marker, directly or through a decorator."""
    while frame is not None and frame.f_code.co_flags & inspect.CO_OPTIMIZED:
        frame = frame.f_back
    return frame.f_locals if frame is not None and "__qualname__" in frame.f_locals else None


def _nearest(levels: Iterable[tuple[Marker, ...]]) -> tuple[Marker, ...]:
    found: list[Marker] = []
    for level in levels:
        kinds = {type(marker) for marker in found}
        found += [marker for marker in level if type(marker) not in kinds]
    return tuple(found)
