"""Selects the member of a union that a value or its decoded data belongs to."""

# `rpcfw._core.interface.unions` has checked that the members can be distinguished.

from __future__ import annotations

import dataclasses
import enum
from collections.abc import Callable, Mapping, Sequence
from typing import Annotated, Any, Literal, get_args, get_origin

from rpcfw._core.codec.built_ins import converter_of, items_of
from rpcfw._core.codec.choices import choices_of
from rpcfw._core.codec.pydantic_types import is_secret, writer_of
from rpcfw._core.codec.structure import LISTS, SCALARS, bare, fields_of, is_union, shape_of
from rpcfw._core.codec.unset import PREFIX
from rpcfw._core.custom_types.classes import unwrapped
from rpcfw._core.hints import MAPS
from rpcfw._core.hints.shape import REQUIRED, sort_of

Choose = Callable[[Any], int | None]
_ABSENT: Any = object()


def members_of(declared: Any) -> list[Any]:
    """Return the members of a union other than None. Each has the metadata of the unions that contain it."""
    inner, notes = unwrapped(declared)
    if not is_union(inner):
        return [] if inner in (None, type(None)) else [declared]
    members = [member for argument in get_args(inner) for member in members_of(argument)]
    return [Annotated[(member, *notes)] for member in members] if notes else members


def _class_of(member: Any) -> Any:
    return get_origin(bare(member)) or bare(member)


@dataclasses.dataclass(frozen=True, slots=True)
class _Member:
    """The data that a member of a union accepts.

    Attributes:
        kinds: The built-in classes of the data, such as `dict` or `int`.
        names: The names and aliases of its fields.
        tags: For each field with a fixed set of values, its names and those values.
    """

    kinds: tuple[type, ...]
    names: frozenset[str] = frozenset()
    tags: tuple[tuple[tuple[str, ...], Sequence[Any]], ...] = ()

    def score(self, data: Mapping[Any, Any]) -> tuple[int, int, int, int]:
        """Return how well the fields of a value match. The best match has the highest score."""
        given = [
            (next((data[name] for name in names if name in data), _ABSENT), tags) for names, tags in self.tags
        ]
        found = [getattr(value, "value", value) in tags for value, tags in given if value is not _ABSENT]
        return all(found), len(found), len(self.names & data.keys()), -len(self.names)


def _describe(member: Any) -> _Member:
    inner, cls = bare(member), _class_of(member)
    if not sort_of(cls):
        if cls in MAPS or cls is tuple or cls in LISTS:
            return _Member((dict,) if cls in MAPS else (list,))
        kinds = tuple(map(type, choices_of(inner))) or ((cls,) if cls in (bool, int, float) else (str,))
        return _Member(kinds)
    shape = shape_of(inner)
    if shape.is_wrapper:
        return _Member(
            tuple(kind for each in members_of(shape.fields[0].type) for kind in _describe(each).kinds)
        )
    tags = [((PREFIX + each.name, each.name, *each.aliases), _tags(each.type)) for each in shape.fields]
    tags = [((shape.tag[0],), [shape.tag[1]])] if shape.tag else [tag for tag in tags if tag[1]]
    names = frozenset(name for each in shape.fields for name in (each.name, *each.aliases))
    return _Member((dict,) if shape.layout == "map" else (list,), names, tuple(tags))


class Selector:
    """Finds the member of a union for an instance, for another object with its fields, or for built-in data."""

    def __init__(self, declared: Any) -> None:
        self.members = members_of(declared)
        self.is_nullable = any(part in (None, type(None)) for part in _alternatives(declared))
        self._described = [*map(_describe, self.members)]
        classes = [*map(_class_of, self.members)]
        generics = [getattr(cls, "__pydantic_generic_metadata__", {}).get("origin") for cls in classes]
        self._places = {cls: place for some in (generics, classes) for place, cls in enumerate(some) if cls}
        for cls in (dict, list, tuple):  # these classes are also the data of other members
            self._places.pop(cls, None)
        self._tags = {name for each in self._described for names, _ in each.tags for name in names}

    def select(self, value: Any) -> int | None:
        """Return the index of the member that a value belongs to, or None."""
        if value is None or len(self.members) < 2:
            return None if value is None or not self.members else 0
        for cls in type(value).__mro__:
            if cls in self._places:
                return self._places[cls]
        kind = _kind_of(value)
        if kind is list and hasattr(value, "_fields") and not self._of_kind(list):  # a database row
            kind = dict
        places = self._of_kind(kind) or (self._of_kind(float) if kind is int else [])
        if len(places) < 2 or kind not in (dict, list):
            return places[0] if places else None
        data: Mapping[Any, Any]
        if kind is list:  # Structs whose first item is the tag
            data = dict(zip(self._described[places[0]].tags[0][0], value, strict=False))
        elif isinstance(value, Mapping):
            data = value
        else:
            names = (*dir(value), *getattr(value, "_fields", ()))  # reading other attributes could load them
            tags = {name: getattr(value, name) for name in self._tags if hasattr(value, name)}
            data = dict.fromkeys(name for name in names if name not in self._tags) | tags
        return max(places, key=lambda place: self._described[place].score(data))

    def _of_kind(self, kind: type) -> list[int]:
        return [place for place, member in enumerate(self._described) if kind in member.kinds]


def _alternatives(declared: Any) -> list[Any]:
    inner = bare(declared)
    if get_origin(inner) is Literal:
        return [*get_args(inner)]
    return [part for each in get_args(inner) for part in _alternatives(each)] if is_union(inner) else [inner]


def _kind_of(value: Any) -> type:
    """Return the built-in class of the data that a value is sent as. All kinds of text and binary data are `str`."""
    value = value.value if isinstance(value, enum.Enum) else value
    if isinstance(value, Mapping):
        return dict
    if items_of(value) is not None:
        return list
    cls = value.__class__
    if cls not in SCALARS and (convert := converter_of(cls)):
        cls = type(convert(value))
    return (
        cls
        if cls in (bool, int, float)
        else str
        if cls in SCALARS or writer_of(cls) or is_secret(cls)
        else dict
    )


def joins_dataclasses(declared: Any) -> bool:
    """Return whether a type is a union of more than one dataclass."""
    return (
        is_union(declared)
        and sum(sort_of(_class_of(each)) == "dataclass" for each in members_of(declared)) > 1
    )


def chooser_of(selector: Selector) -> Choose:
    """Return a stricter `select` for decoded data in a union of dataclasses. The function raises ValueError."""
    classes = {
        place: bare(member)
        for place, member in enumerate(selector.members)
        if sort_of(_class_of(member)) == "dataclass"
    }
    choose = _by_tag(classes) or _by_required_fields(classes)
    return lambda value: choose(value) if isinstance(value, dict) else selector.select(value)


def _by_tag(classes: dict[int, Any]) -> Choose | None:
    tags = {
        place: {field.name: _tags(field.type) for field in fields_of(cls)} for place, cls in classes.items()
    }
    for name in next(iter(tags.values())):
        pairs = [(tag, place) for place, own in tags.items() for tag in own.get(name, ())]
        if all(own.get(name) for own in tags.values()) and len(dict(pairs)) == len(pairs):
            return _tag_reader(name, dict(pairs))
    return None


def tag_names(declared: Any) -> set[str]:
    """Return the fields of a class that have a fixed set of values."""
    return {field.name for field in fields_of(declared) if _tags(field.type)}


def _tags(declared: Any) -> list[Any]:
    """Return the values of a Literal or an enum, or an empty list for any other type."""
    members = [*map(bare, members_of(declared))]
    # They can be combined.
    if any(isinstance(each, type) and issubclass(each, enum.Flag) for each in members):
        return []
    values = [*map(choices_of, members)]
    tags = [getattr(value, "value", value) for some in values for value in some]
    return tags if all(values) and type(None) not in _alternatives(declared) else []


def _tag_reader(name: str, classes: dict[Any, int]) -> Choose:
    def choose(value: dict[Any, Any]) -> Any:
        tag = value.get(name)
        if isinstance(tag, str | int) and tag in classes:
            return classes[tag]
        raise ValueError(f"the field `{name}` must be one of {', '.join(map(repr, classes))}")

    return choose


def _by_required_fields(classes: dict[int, Any]) -> Choose:
    fields = {place: fields_of(cls) for place, cls in classes.items()}
    names = [field.name for own in fields.values() for field in own]
    owners = {
        field.name: place
        for place, own in fields.items()
        for field in own
        if names.count(field.name) == 1 and field.default is REQUIRED
    }
    empty = next((place for place in classes if not fields[place]), None)
    expected = ", ".join(f"`{name}` ({_class_of(classes[place]).__name__})" for name, place in owners.items())

    def choose(value: dict[Any, Any]) -> Any:
        found = {place for name, place in owners.items() if name in value}
        if len(found) == 1:
            return found.pop()
        if not value and empty is not None:
            return empty
        raise ValueError(f"expected the fields of exactly one member of the union: {expected}")

    return choose
