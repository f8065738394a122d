"""Stores the private attributes of pydantic models in a snapshot, as corrections (see `corrections`).

Encoding a model omits them, and decoding gives them their defaults or derives them again. A value that differs from
that result is stored whole. It is never corrected in place, because a derived value may be part of another object.
A value that cannot be stored is omitted, and never prevents a snapshot.
"""

from __future__ import annotations

import collections
import contextlib
from collections.abc import Iterator
from typing import Any

import msgspec

from rpcfw._core.hints import class_hints
from rpcfw._core.interface.dependencies import warn_once
from rpcfw._core.tree.classes import per_class
from rpcfw.raft.services import values
from rpcfw.raft.services.corrections import (
    DATA_TYPES,
    MISSING,
    PLAIN,
    PRIVATE,
    Comparison,
    Correction,
    Corrector,
    Place,
    ValueColumn,
)

_DECLARED = "declared"
"""The kind of correction whose data is a private attribute, encoded as the type that its class declares."""


def state_corrections(live: dict[str, Any], restored: dict[str, Any]) -> tuple[list[Correction], list[str]]:
    """Return the result of `corrections_for`, with further corrections for private attributes."""
    state = Comparison(ValueColumn(name, [live[name]], [restored[name]]) for name in restored)
    if any(_has_private_attributes(cls) for column in state.mutable for cls in column.classes):
        _PrivateAttributes(state).compare()
    return state.all_corrections(), state.losses


def _has_private_attributes(cls: type) -> bool:
    return bool(getattr(cls, "__private_attributes__", None))


class _PrivateAttributes:
    """Extends the comparison of a state to the private attributes of its models."""

    def __init__(self, state: Comparison) -> None:
        self._state = state
        self._known_ids = {each for column in state.mutable for each in column.mutable_ids()}

    def compare(self) -> None:
        visited: set[int] = set()
        for column in self._state.mutable:  # also visits the columns that the loop appends
            classes = set(filter(_has_private_attributes, column.classes))
            for at, model in enumerate(column.live if classes else ()):
                # A shared model is restored from its first place.
                if type(model) in classes and id(model) not in visited:
                    visited.add(id(model))
                    self._compare_model(column, at)

    def _compare_model(self, column: ValueColumn, at: int) -> None:
        model, copy = column.live[at], column.restored[at]
        restored = getattr(copy, PRIVATE, None)
        if restored is None:
            return
        for name, value in (getattr(model, PRIVATE, None) or {}).items():
            derived = restored.get(name, MISSING)
            if value is derived or (_is_trivially_equal(value, derived) and id(value) not in self._known_ids):
                continue
            if not self._add([*column.place(at), PRIVATE, name], copy, value, derived):
                warn_once(
                    f"a snapshot cannot store {type(model).__name__}.{name}, so a restart resets it; "
                    "if it is state, annotate it with a type that a field can have"
                )

    def _add(self, place: Place, owner: object, value: Any, derived: Any) -> bool:
        """Add the corrections for one private attribute, and return whether they restore it."""
        if id(value) in self._known_ids:
            # The object is stored in another place, as a `_parent` is, so it only needs to be shared.
            self._state.mutable.append(ValueColumn(place[-1], [value], [MISSING], root=place))
            return True
        for corrections, restored in _ways_to_restore(place, owner, value, derived):
            found = _compare(place, value, restored)
            # Only a stored value is a new object, which can be corrected further.
            if found and (corrections or not found.corrections):
                self._state.corrections += corrections + found.corrections
                self._state.mutable += found.mutable
                self._known_ids.update(each for column in found.mutable for each in column.mutable_ids())
                return True
        return False


def _is_trivially_equal(value: Any, derived: Any) -> bool:
    """Return whether two values are equal scalars or empty collections, as most defaults are."""
    cls = type(value)
    is_flat = cls in PLAIN or (cls in (list, dict, set) and not value)
    return is_flat and cls is type(derived) and bool(value == derived)


def _compare(place: Place, value: Any, restored: Any) -> Comparison | None:
    """Compare a private attribute with its restored value. Return None if corrections cannot make them equal."""
    with contextlib.suppress(Exception):  # it may be any object
        found = Comparison([ValueColumn(place[-1], [value], [restored], root=place)])
        if not found.losses:
            return found
    return None


def _ways_to_restore(
    place: Place, owner: object, value: Any, derived: Any
) -> Iterator[tuple[list[Correction], Any]]:
    """Yield the corrections that may restore a private attribute, each with its result. The first are the smallest."""
    with contextlib.suppress(Exception):  # the comparison of any object may fail
        cls: Any = type(value)
        has_no_equality = cls.__eq__ is object.__eq__  # as for a lock; `Comparison` then decides
        if cls is type(derived) and (has_no_equality or value == derived):
            yield [], derived
    # Built-in data does not depend on an annotation. A further correction restores a deque or a `Counter`, for example.
    data = [*value] if isinstance(value, collections.deque) else value
    kind = next((cls for cls in type(data).__mro__ if cls in DATA_TYPES.values()), None)
    if kind is not None:
        with contextlib.suppress(Exception):
            encoded = msgspec.msgpack.encode(data)
            yield [("data", (encoded, kind.__name__), [place])], msgspec.msgpack.decode(encoded, type=kind)
    with contextlib.suppress(Exception):
        name = place[-1]
        declared = _type_of(owner, name)
        encoded = bytes(values.encode(name, declared, value))
        yield [(_DECLARED, encoded, [place])], values.decode(name, declared, encoded)


def _type_of(model: Any, name: str) -> Any:
    """Return the annotation of a private attribute, or else the class of the value that a new model has."""
    return _hints_of(type(model)).get(name) or type(getattr(model, name))


@per_class
def _hints_of(cls: type) -> dict[str, Any]:
    return class_hints(cls)


class StateCorrector(Corrector):
    """Applies the result of `state_corrections`."""

    def apply(self, kind: str, data: Any, places: list[Place]) -> None:
        """Apply one correction."""
        if kind != _DECLARED:
            super().apply(kind, data, places)
            return
        [place] = places
        name = place[-1]
        # Another version may lack the attribute, or declare another type for it.
        with contextlib.suppress(LookupError, AttributeError, TypeError, ValueError):
            self._get_or_missing(place)
            self._put(place, values.decode(name, _type_of(self._get(place[:-2]), name), data))
