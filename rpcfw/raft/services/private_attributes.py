"""Stores the private attributes of pydantic models in a snapshot, as corrections (see `corrections`).

Encoding a model omits them, and decoding gives them their defaults or derives them again. A value that differs from
that result is stored whole. It is never corrected in place, because a derived value may be part of another object.
A value that cannot be stored is omitted, and never prevents a snapshot.

Members do not compare private attributes, because a read may fill one on a single member.
"""

from __future__ import annotations

import collections
import functools
from collections.abc import Callable, Container, Iterable, Iterator, Sized
from itertools import filterfalse
from typing import Any, NamedTuple

import msgspec

from rpcfw._core.hints import class_hints
from rpcfw._core.hints.scope import UnresolvedAnnotation
from rpcfw._core.interface.dependencies import warn_once
from rpcfw._core.renames import Rename, field_lists, find_renames, removed_fields, would_lose
from rpcfw._core.text.logs import get_logger
from rpcfw._core.tree import Union, node_of
from rpcfw._core.tree.classes import per_class
from rpcfw.errors import InterfaceError
from rpcfw.middleware.idempotency.digest import digest_of
from rpcfw.raft.services import values
from rpcfw.raft.services.corrections import (
    DATA_TYPES,
    MISSING,
    SHARED,
    Comparison,
    Correction,
    Corrector,
    Place,
    ValueColumn,
)
from rpcfw.raft.services.initial_state import field_names
from rpcfw.raft.services.layout import description_of
from rpcfw.raft.services.relocation import PRIVATE, is_private, relocated

logger = get_logger("rpcfw_raft")

_DECLARED = "declared"
"""The kind of correction whose data is a private attribute, encoded as the type that its class declares."""


def private_layouts(attribute: str, declared: object) -> dict[str, str]:
    """Describe the private attributes inside an attribute of a service.

    A path such as `carts:_seen` has the type, and `carts:_seen=` the default. A value that equals the default is not
    stored, so a new default changes the state, and members must copy it.
    """
    found = collections.defaultdict[str, set[str]](set)
    nodes = [*node_of(declared).walk()]
    for node in nodes:  # also visits the nodes that the loop appends
        for name in _names_of(node.cls):
            hint = _hints_of(node.cls).get(name, Any)
            found[_path(attribute, name)].add(description_of(hint))
            found[_path(attribute, f"{name}=")].add(_description_of_default(node.cls, name, hint))
            nodes += [each for each in node_of(hint).walk() if each not in nodes]
    return {path: " ".join(sorted(descriptions)) for path, descriptions in found.items()}


def _description_of_default(cls: Any, name: str, declared: Any) -> str:
    """Return a checksum of a default. A factory is not called, because its results may differ between members."""
    default = cls.__private_attributes__[name].default
    try:
        values.encode(name, declared, default)
        return digest_of((default,), generated=False).hex()
    except Exception:
        # An object that is not data, such as a random generator, may differ between members too.
        return ""


def _path(attribute: str, name: str) -> str:
    return f"{attribute}:{name}"


def _names_of(cls: type) -> Iterable[str]:
    return getattr(cls, "__private_attributes__", ())


@per_class
def _hints_of(cls: type) -> dict[str, Any]:
    try:
        return class_hints(cls)
    except UnresolvedAnnotation:  # pydantic does not evaluate the annotation of a private attribute
        return {}


def _type_of(model: Any, name: str) -> Any:
    """Return the annotation of a private attribute, or else the class of the value that a new model has."""
    return _hints_of(type(model)).get(name) or type(getattr(model, name, None))


# ----------------------------------------------------------------------------------------------------- saving


class _Slot(NamedTuple):
    """The position of a model in its column, its private attribute, and the value that decoding gives the attribute."""

    at: int
    value: Any
    derived: Any


class _Way(NamedTuple):
    """The value that a way of storing would restore, and the kind and data of its correction, if it needs one."""

    restored: Any
    kind: str = ""
    data: Any = None


def state_corrections(live: dict[str, Any], restored: dict[str, Any]) -> tuple[list[Correction], list[str]]:
    """Return the result of `corrections_for`, with further corrections for private attributes."""
    state = Comparison(ValueColumn(name, [live[name]], [restored[name]]) for name in restored)
    if any(_names_of(cls) for column in state.mutable for cls in column.classes):
        _PrivateAttributes(state).compare()
    return state.all_corrections(), state.losses


class _PrivateColumn(ValueColumn):
    """One private attribute of some of the models in a column."""

    def __init__(self, models: ValueColumn, name: str, slots: list[_Slot], restored: list[Any]) -> None:
        super().__init__(name, [slot.value for slot in slots], restored)
        self._models = models
        self._model_slots = slots

    def _root_place(self, at: int) -> Place:
        return [*self._models.place(self._model_slots[at].at), PRIVATE, self._step]


class _PrivateAttributes:
    """Extends the comparison of a state to the private attributes of its models."""

    def __init__(self, state: Comparison) -> None:
        self._state = state
        self._known_ids = {each for column in state.mutable for each in column.mutable_ids()}

    def compare(self) -> None:
        visited: set[int] = set()
        for column in self._state.mutable:  # also visits the columns that the loop appends
            classes = set(filter(_names_of, column.classes))
            positions = collections.defaultdict[type, list[int]](list)
            for at, model in enumerate(column.live if classes else ()):
                # A shared model is restored from its first place.
                is_restored = type(model) in classes and _names_of(type(column.restored[at]))
                if is_restored and id(model) not in visited:
                    visited.add(id(model))
                    positions[type(model)].append(at)
            for cls, each in positions.items():
                for name in _names_of(cls):
                    if not self._add_attribute(column, each, name):
                        warn_once(
                            f"a snapshot cannot store {cls.__name__}.{name}, so a restart resets it; "
                            "if it is state, annotate it with a type that a field can have"
                        )

    def _add_attribute(self, models: ValueColumn, positions: list[int], name: str) -> bool:
        """Add the corrections for one private attribute of some models, and return whether they restore all values."""
        shared: list[_Slot] = []
        slots: list[_Slot] = []
        for at in positions:
            derived = (getattr(models.restored[at], PRIVATE) or {}).get(name, MISSING)
            value = (getattr(models.live[at], PRIVATE) or {}).get(name, derived)
            if value is derived:
                continue
            group = shared if id(value) in self._known_ids else slots
            group.append(_Slot(at, value, derived))
        # These objects are stored in another place, as a `_parent` is, so they only need to be shared.
        self._state.mutable.append(_PrivateColumn(models, name, shared, [MISSING] * len(shared)))
        # One value can make the comparison of many fail, so try those that remain individually.
        lost = [slot for slot in self._add(models, name, slots) if self._add(models, name, [slot])]
        return not lost

    def _add(self, models: ValueColumn, name: str, slots: list[_Slot]) -> list[_Slot]:
        """Restore values in the first way that works, which is the smallest. Return the slots that remain."""
        for way_of in _derive, _as_data, _as_declared:
            try:
                ways = [way_of(models.restored[slot.at], name, slot) for slot in slots]
                chosen = [slot for slot, way in zip(slots, ways, strict=True) if way]
                column = _PrivateColumn(models, name, chosen, [way.restored for way in ways if way])
                found = Comparison([column])
            except Exception as error:  # a private attribute can hold any object, with any `__eq__`
                logger.debug("%s failed for the private attribute %s: %r", way_of.__name__, name, error)
                continue
            would_change_derived_value = way_of is _derive and found.corrections
            if found.losses or would_change_derived_value:
                continue
            for at, way in enumerate(filter(None, ways)):
                if way.kind:
                    self._state.corrections.append((way.kind, way.data, [column.place(at)]))
            self._state.corrections += found.corrections
            self._state.mutable += found.mutable
            self._known_ids.update(each for column in found.mutable for each in column.mutable_ids())
            slots = [slot for slot, way in zip(slots, ways, strict=True) if not way]
        return slots


def _derive(_model: Any, _name: str, slot: _Slot) -> _Way | None:
    cls = type(slot.value)
    if cls is not type(slot.derived):
        return None
    equality: object = cls.__eq__
    has_no_equality = equality is object.__eq__  # as for a lock; `Comparison` then decides
    return _Way(slot.derived) if has_no_equality or slot.value == slot.derived else None


def _as_data(_model: Any, _name: str, slot: _Slot) -> _Way | None:
    """Store built-in data, which needs no annotation. A further correction restores a deque or a `Counter`."""
    data = [*slot.value] if isinstance(slot.value, collections.deque) else slot.value
    if kind := _data_type_of(type(data)):
        encoded = msgspec.msgpack.encode(data)
        return _Way(msgspec.msgpack.decode(encoded, type=kind), "data", (encoded, kind.__name__))
    return None


@per_class
def _data_type_of(cls: type) -> type | None:
    return next((base for base in cls.__mro__ if base in DATA_TYPES.values()), None)


def _as_declared(model: Any, name: str, slot: _Slot) -> _Way:
    declared = _type_of(model, name)
    encoded = bytes(values.encode(name, declared, slot.value))
    return _Way(values.decode(name, declared, encoded), _DECLARED, encoded)


# ---------------------------------------------------------------------------------------------------- loading


class PrivateRename(Rename):
    """A rename that affects private attributes, which a `before` validator or an alias cannot carry over."""

    def advice(self) -> str:
        """Return how to keep or discard the stored values."""
        return (
            "to keep the values, declare the old name again, copy them in a command, stop gracefully, and then "
            "remove it. To discard them, first deploy a version that has neither name"
        )


def renames_to_private(
    declared: object, data: Any, classes: list[set[str]], new_names: Container[str]
) -> Iterator[PrivateRename]:
    """Yield each field `name` of a stored value whose model now has `_name` instead, if that is in `new_names`."""
    for model, field, encoded in removed_fields(declared, data, classes):
        name = f"_{field}"
        if name in new_names and name in _names_of(type(model)):
            hint = _hints_of(type(model)).get(name, Any)
            if would_lose(encoded, node_of(hint), getattr(model, name, MISSING)):
                yield PrivateRename(type(model).__name__, field, name)


class StateCorrector(Corrector):
    """Applies the result of `state_corrections`, possibly to the models of another version.

    Args:
        has_changed: for each path of the writer's `private_layouts`, whether this version has another type for it.
        classes_of: returns the field names of each class that an attribute was stored with.
    """

    def __init__(
        self,
        attributes: dict[str, Any],
        outdated: Container[str],
        has_changed: dict[str, bool],
        classes_of: Callable[[str], list[set[str]]],
    ) -> None:
        super().__init__(attributes, outdated)
        self._has_changed = has_changed
        self._classes_of = classes_of
        self._renames: list[Rename] = []
        # The model and the name of each restored private attribute whose type has changed.
        self._retyped: list[tuple[Any, str]] = []
        self._gained_by: Callable[[str, type, bool], dict[str, Any]] = functools.cache(self._find_gained)

    def apply_all(self, corrections: list[Correction]) -> list[Rename]:
        """Apply a snapshot's corrections. Return the renames that would lose the values of private attributes."""
        current = [each for each in corrections if self._is_current(each[2])]
        outdated = [each for each in corrections if not self._is_current(each[2])]
        # These come first, because a place below a dict key only exists once that key has been corrected.
        self.apply(filter(_corrects_field, current))
        remaining = [*filterfalse(_corrects_field, current)]
        if any(self._has_changed.values()) and any(map(_involves_private, remaining)):
            self._detect_renames_of_shared(remaining)
            remaining = relocated(remaining, self._exists)
        self.apply(remaining + outdated)
        for model, name in self._retyped:
            _convert(model, name)
        return self._renames

    def _exists(self, place: Place) -> bool:
        try:
            self._get(place)
        except LookupError, AttributeError, TypeError:
            return False
        return True

    def _correct(self, place: Place, kind: str, data: Any) -> None:
        if kind in ("data", _DECLARED) and is_private(place):
            self._restore(place, kind, data)
        else:
            super()._correct(place, kind, data)

    def _share(self, objects: list[list[Place]]) -> None:
        for places in objects:
            source, *others = places
            is_current = self._is_current(places)
            for place in filter(is_private, others):
                if is_current and not self._exists(source):
                    self._reject_lost_object(place, source)
                elif is_current or self._is_outdated(place):
                    self._restore(place, SHARED, source)
        super()._share(objects)

    def _reject_lost_object(self, place: Place, source: Place) -> None:
        """Raise `ValueError` if a private attribute loses its object, which was only stored at `source`."""
        if not self._exists(place[:-2]):
            return
        model = self._get(place[:-2])
        name = place[-1]
        # A class may derive the value again, for example from a renamed field, but not from another attribute.
        is_derived = source[0] == place[0] and not _is_empty(getattr(model, name, None))
        if name in _names_of(type(model)) and not is_derived:
            raise ValueError(
                f"the private attribute {type(model).__name__}.{name} refers to an object in {source[0]}, "
                "at a place that this version lacks; start the previous version, assign it a copy in a command, "
                "and stop gracefully"
            )

    def _restore(self, place: Place, kind: str, data: Any) -> None:
        """Set a private attribute. For a shared object, `data` is the place that has it."""
        try:
            model = self._get(place[:-2])
            shared = self._get(data) if kind == SHARED else MISSING
        except LookupError, AttributeError, TypeError:  # this version lacks the place
            if kind != SHARED and not self._is_outdated(place):
                self._detect_renamed_field(place[:-2])
            return
        name = place[-1]
        if name not in _names_of(type(model)):
            encoded = data[0] if kind == "data" else data
            self._discard(place, model, shared, encoded)
            return
        held = getattr(model, PRIVATE)
        is_retyped = self._has_changed.get(_path(place[0], name), False)
        if kind == _DECLARED:
            _assign(model, name, data)
            if is_retyped:
                self._renames += find_renames(_type_of(model, name), data)
            return
        held[name] = shared if kind == SHARED else msgspec.msgpack.decode(data[0], type=DATA_TYPES[data[1]])
        # Converting a shared object would copy it, so only its class is checked. Other data is always converted.
        cls = type(shared) if kind == SHARED else object
        if is_retyped and not _accepts(_hints_of(type(model)).get(name, Any), cls):
            self._retyped.append((model, name))

    def _detect_renames_of_shared(self, corrections: list[Correction]) -> None:
        """Check all places of the shared models that have stored private attributes."""
        models = {tuple(places[0][:-2]) for kind, _, places in corrections if kind != SHARED}
        for kind, _, places in corrections:
            if kind == SHARED and tuple(places[0]) in models:
                for place in filterfalse(self._exists, places):
                    self._detect_renamed_field(place)

    def _detect_renamed_field(self, place: Place) -> None:
        """Record a rename if a missing model is in a new field, where a validator put it without its private values."""
        missing = next(at for at in range(len(place)) if not self._exists(place[: at + 1]))
        outer, old, inner = place[:missing], place[missing], place[missing + 1 :]
        cls = self._get(outer).__class__
        if not field_names(cls):
            return
        for new in self._gained_by(place[0], cls, PRIVATE in outer):
            moved = [*outer, new, *inner]
            had_both = any({old, new} <= fields for fields in self._classes_of(place[0]))
            if not had_both and self._exists(moved) and _names_of(type(self._get(moved))):
                self._renames.append(PrivateRename(cls.__name__, old, new))

    def _discard(self, place: Place, model: Any, shared: Any, encoded: Any) -> None:
        """Handle a stored private attribute that its class no longer has. Its value is `shared`, or else `encoded`."""
        attribute, name = place[0], place[-1]
        owner = type(model).__name__
        gained = {}
        if _path(attribute, name) in self._has_changed:
            gained = self._gained_by(attribute, type(model), PRIVATE in place[:-2])
        fitting = [each for each, declared in gained.items() if _could_hold(declared, shared, encoded)]
        if not fitting:
            warn_once(f"the stored values of {owner}.{name} are discarded, because it is gone")
        # A class may derive a shared object again under its new name.
        elif not any(getattr(model, each, None) is shared for each in gained):
            self._renames.append(PrivateRename(owner, name, fitting[0]))

    def _find_gained(self, attribute: str, cls: type, is_in_private: bool) -> dict[str, Any]:
        """Return the private attributes and fields that a class has gained, with their types."""
        names = [name for name in _names_of(cls) if _path(attribute, name) not in self._has_changed]
        if not is_in_private:  # a snapshot does not list the fields of such a class
            fields = set[str]().union(*field_lists(cls)[:1])
            # Classes are stored without their names, so the writer's version is the one with the most similar fields.
            stored = min(self._classes_of(attribute), key=lambda each: len(each ^ fields), default=set[str]())
            names += sorted(fields - stored)
        return {name: _hints_of(cls).get(name, Any) for name in names}


def _corrects_field(correction: Correction) -> bool:
    return correction[0] != SHARED and not _involves_private(correction)


def _involves_private(correction: Correction) -> bool:
    return any(PRIVATE in place for place in correction[2])


def _is_empty(value: object) -> bool:
    return value is None or (isinstance(value, Sized) and len(value) == 0)


def _could_hold(declared: object, shared: Any, encoded: Any) -> bool:
    """Return whether a type fits a stored value, which is `shared`, or else `encoded`."""
    if _accepts(declared, object if shared is MISSING else type(shared)):
        return True
    try:
        if shared is not MISSING:
            encoded = values.encode("value", Any, shared)
        values.decode("value", declared, encoded)
    except ValueError, InterfaceError:  # a private attribute may have a type that cannot be decoded
        return False
    return True


def _accepts(declared: object, cls: type) -> bool:
    """Return whether an annotation accepts all instances of a class."""
    node = node_of(declared)
    members = node.members if isinstance(node, Union) else [node]
    return any(each.cls in cls.__mro__ for each in members)


def _assign(model: Any, name: str, encoded: Any) -> None:
    """Decode a private attribute as its declared type. Raises `ValueError` if the value does not fit."""
    try:
        getattr(model, PRIVATE)[name] = values.decode(name, _type_of(model, name), encoded)
    except ValueError as error:
        raise _mismatch(model, name, error) from error


def _convert(model: Any, name: str) -> None:
    """Convert a private attribute to its annotation. Raises `ValueError` if the value does not fit."""
    held = getattr(model, PRIVATE)
    value = held[name]
    try:
        encoded = values.encode(name, Any, value)
    except ValueError as error:  # a shared object may be of any class
        raise _mismatch(model, name, error) from error
    _assign(model, name, encoded)
    # Keep an equal value, because it may have details that decoding omits, such as the name of a time zone.
    if type(held[name]) is type(value) and held[name] == value:
        held[name] = value


def _mismatch(model: Any, name: str, error: ValueError) -> ValueError:
    return ValueError(
        f"the snapshot does not match the private attribute {type(model).__name__}.{name}: {error}; "
        "restore the annotation and the classes in it, or remove the attribute to discard its values"
    )
