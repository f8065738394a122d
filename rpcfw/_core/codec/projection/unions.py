"""Removes undeclared fields from values that are annotated with a union type."""

from __future__ import annotations

from collections.abc import Mapping, Sequence, Set
from typing import Any

from rpcfw._core.codec.built_ins import converter_of
from rpcfw._core.codec.projection.projection import Everything, Predicate, Projection, mismatch
from rpcfw._core.codec.pydantic_types import is_secret, writer_of
from rpcfw._core.hints.shape import sort_of


def fill_union(made: Projection, members: Sequence[Projection]) -> None:
    """Set up the field filter (`Projection`) for a union type.

    The filter finds the union member that matches a value, and removes any fields that this member does not declare.
    """
    if any(member.is_open for member in members):  # such as Any | None
        made.predicates = Everything()
        return
    made.form = next((member for member in members if member.form != "value"), made).form
    owners = {cls: member for member in reversed(members) for cls in member.predicates}
    for member in members:
        made.predicates |= member.predicates
    if sum(member.form == "map" for member in members) > 1:
        for cls, member in owners.items():
            if member.constants and sort_of(cls) == "dataclass" and cls.__dictoffset__:
                made.predicates[cls] = _stores_tags(member, cls)

    if reference := next(
        (member for member in members if member.is_reference), None
    ):  # the other member is None
        made.reduce = reference.reduce
        return

    if custom := next((member for member in members if member.is_encoded), None):  # the other member is None
        made.reduce, made.is_encoded = custom.reduce, True
        return

    def reduce(value: Any) -> Any:
        for cls in type(value).__mro__:
            if cls in owners:
                return owners[cls].reduce(value)
        if isinstance(value, Mapping) or sort_of(type(value)):
            return _member_for(value, members).reduce(value)
        arrays = [member for member in members if member.form == "array"]
        if arrays and isinstance(value, Sequence | Set):
            return arrays[0].reduce(value)
        readers = [member for member in members if member.reads_attributes]
        return _member_for(value, readers).reduce(value) if readers and not _is_single(value) else value

    made.reduce = reduce


def _stores_tags(member: Projection, cls: type) -> Predicate:
    """Return a check that a dataclass instance stores its tags, because msgspec omits a field's class-level default."""
    tags, inner = member.constants.keys(), member.predicates[cls]
    return lambda value: tags <= value.__dict__.keys() and (inner is None or inner(value))


def _is_single(value: Any) -> bool:
    """Return whether a value is sent as a scalar."""
    cls: Any = type(value)
    return bool(converter_of(cls) or writer_of(cls) or is_secret(cls)) and not isinstance(value, Sequence)


def _member_for(value: Any, members: Sequence[Projection]) -> Projection:
    """Choose the member of a union that best matches a dict or an object of an unexpected class."""
    # If possible, the member is identified by its constant fields. If a dict omits fields that have defaults, the
    # member with the most keys in common is chosen.
    maps = [member for member in members if member.form == "map"]
    is_map = isinstance(value, Mapping)
    if len(maps) > 1 and not all(member.constants for member in maps):  # the fields distinguish the members
        keys = value.keys() if is_map else set(dir(value))
        return max(maps, key=lambda member: (len(member.names & keys), -len(member.names)))
    for member in maps:
        given = value if is_map else {name: getattr(value, name, None) for name in member.constants}
        if all(given.get(name) in allowed for name, allowed in member.constants.items()):
            return member
    if is_map:
        possible = [
            member
            for member in maps
            if all(value.get(name, allowed[0]) in allowed for name, allowed in member.constants.items())
        ]
        if possible:
            return max(possible, key=lambda member: len(member.names & value.keys()))
    raise mismatch("one of the types in the union", value)
