"""Makes the `Iterable` fields of pydantic models readable more than once.

pydantic stores an iterator in such a field. Encoding would exhaust it, so that a retry would send an empty list.

The iterator in the sender's model is therefore replaced with a list of its remaining items. Threads that first send a
model at the same time can each get a part of them. The receiver gets pydantic's iterator, which only validates an
item when it is read.
"""

import dataclasses
from collections.abc import Iterator
from typing import Any

from rpcfw._core.hints.shape import class_kind_of


class Reiterable(list[Any]):
    """A list that is also an iterator, because pydantic only serializes iterators in an `Iterable` field.

    `next` starts again after it has reported the end.
    """

    _position = 0

    def __next__(self) -> Any:
        if self._position >= len(self):
            self._position = 0
            raise StopIteration
        self._position += 1
        return self[self._position - 1]


def keep_items(value: object) -> object:
    """Replace the iterators inside a model or a dataclass with their items, in place, and return the same object."""
    return _kept(value) if class_kind_of(type(value)) else value


def keep_field_items(model: object, name: str) -> None:
    """Replace the iterators in one field of a model. Use it for an excluded field, which `keep_items` skips."""
    state = vars(model)
    if name in state:
        state[name] = _kept(state[name])


def _kept(value: Any) -> Any:
    if isinstance(value, Iterator) and not isinstance(value, Reiterable):
        return Reiterable(map(_kept, value))
    if isinstance(value, tuple):
        items = [*map(_kept, value)]
        return getattr(value, "_make", tuple)(items)
    if isinstance(value, list | dict):
        for key in list(value) if isinstance(value, dict) else range(len(value)):
            value[key] = _kept(value[key])
    elif class_kind_of(type(value)) == "model":
        state = vars(value)
        for name, info in type(value).model_fields.items():
            if name in state and not info.exclude:  # an excluded field may refer back to its parent
                state[name] = _kept(state[name])
    elif class_kind_of(type(value)) == "dataclass":
        for field in dataclasses.fields(value):
            if hasattr(value, field.name):
                object.__setattr__(value, field.name, _kept(getattr(value, field.name)))
    return value
