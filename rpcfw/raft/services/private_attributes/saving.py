"""Finds the corrections that restore the private attributes of a state."""

import collections
from typing import Any, NamedTuple

import msgspec

from rpcfw._core.interface.dependencies import warn_once
from rpcfw._core.text.logs import get_logger
from rpcfw._core.tree.classes import per_class
from rpcfw.raft.services import values
from rpcfw.raft.services.corrections import (
    DATA_TYPES,
    MISSING,
    Comparison,
    Place,
    ValueColumn,
)
from rpcfw.raft.services.private_attributes.declarations import DECLARED, private_names, private_type
from rpcfw.raft.services.relocation import PRIVATE

logger = get_logger("rpcfw_raft")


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


def compare_state(live: dict[str, Any], restored: dict[str, Any]) -> Comparison:
    """Compare the attributes of a service with their restored copies, including all private attributes."""
    state = Comparison(ValueColumn(name, [live[name]], [restored[name]]) for name in restored)
    if any(private_names(cls) for column in state.mutable for cls in column.classes):
        _PrivateAttributes(state).compare()
    return state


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
            classes = set(filter(private_names, column.classes))
            positions = collections.defaultdict[type, list[int]](list)
            for at, model in enumerate(column.live if classes else ()):
                # A shared model is restored from its first place.
                is_restored = type(model) in classes and private_names(type(column.restored[at]))
                if is_restored and id(model) not in visited:
                    visited.add(id(model))
                    positions[type(model)].append(at)
            for cls, each in positions.items():
                for name in private_names(cls):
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
    declared = private_type(model, name)
    encoded = bytes(values.encode(name, declared, slot.value))
    return _Way(values.decode(name, declared, encoded), DECLARED, encoded)
