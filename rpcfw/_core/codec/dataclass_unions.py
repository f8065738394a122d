"""Selects the member of a union of dataclasses that a decoded map belongs to, which msgspec cannot do."""

# `rpcfw._core.interface.unions` has checked that a Literal field or the required fields distinguish the members.

from __future__ import annotations

import dataclasses
from collections.abc import Callable
from typing import Any, Union, get_args, get_origin

from rpcfw._core.codec.choices import choices_of
from rpcfw._core.codec.structure import bare, fields_of, is_union
from rpcfw._core.hints.shape import sort_of

Choose = Callable[[Any], Any]


def _members(declared: Any) -> list[Any]:
    if not is_union(bare(declared)):
        return [declared]
    return [member for argument in get_args(bare(declared)) for member in _members(argument)]


def _class_of(member: Any) -> Any:
    return get_origin(bare(member)) or bare(member)


def joins_dataclasses(declared: Any) -> bool:
    """Return whether a type is a union of more than one dataclass."""
    return (
        is_union(declared) and sum(sort_of(_class_of(each)) == "dataclass" for each in _members(declared)) > 1
    )


def chooser_of(declared: Any) -> Choose:
    """Return a function that narrows a union to the type of a decoded value. The function raises ValueError."""
    classes = [member for member in _members(declared) if sort_of(_class_of(member)) == "dataclass"]
    others: Any = (classes[0], *(member for member in _members(declared) if member not in classes))
    without_choice = Union[others]  # noqa: UP007  # built from a tuple
    choose = _by_tag(classes) or _by_required_fields(classes)
    return lambda value: choose(value) if isinstance(value, dict) else without_choice


def _by_tag(classes: list[Any]) -> Choose | None:
    tags = {cls: {field.name: _tags(field.type) for field in fields_of(bare(cls))} for cls in classes}
    for name in tags[classes[0]]:
        pairs = [(tag, cls) for cls in classes for tag in tags[cls].get(name, ())]
        if all(own.get(name) for own in tags.values()) and len(dict(pairs)) == len(pairs):
            return _tag_reader(name, dict(pairs))
    return None


def _tags(declared: Any) -> list[Any]:
    """Return the values of a Literal or an enum, or an empty list for any other type."""
    values = [choices_of(bare(member)) for member in _members(declared)]
    return [value for some in values for value in some] if all(values) else []


def _tag_reader(name: str, classes: dict[Any, Any]) -> Choose:
    def choose(value: dict[Any, Any]) -> Any:
        tag = value.get(name)
        if isinstance(tag, str | int) and tag in classes:
            return classes[tag]
        raise ValueError(f"the field `{name}` must be one of {', '.join(map(repr, classes))}")

    return choose


def _by_required_fields(classes: list[Any]) -> Choose:
    fields = {cls: dataclasses.fields(_class_of(cls)) for cls in classes}
    names = [field.name for own in fields.values() for field in own]
    owners = {
        field.name: cls
        for cls, own in fields.items()
        for field in own
        if names.count(field.name) == 1 and field.default is field.default_factory is dataclasses.MISSING
    }
    empty = next((cls for cls in classes if not fields[cls]), None)
    expected = ", ".join(f"`{name}` ({_class_of(cls).__name__})" for name, cls in owners.items())

    def choose(value: dict[Any, Any]) -> Any:
        found = {cls for name, cls in owners.items() if name in value}
        if len(found) == 1:
            return found.pop()
        if not value and empty is not None:
            return empty
        raise ValueError(f"expected the fields of exactly one member of the union: {expected}")

    return choose
