"""Finds the keys in built-in data that a schema does not declare, so that a generic stub can warn about a typo."""

import itertools
from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

from rpcfw._core.interface.kinds import Schema
from rpcfw._core.tree.unions import named_member

_MAX_VALUES = 100
"""The number of values to examine, outermost first, so that the search does not slow down large calls."""

_Typed = tuple[object, Sequence[Schema]]
"""A value and its possible types, of which there are several in a union."""


class UnknownField(NamedTuple):
    """An unknown key in a dict argument, with the name and the fields of the declared class."""

    key: object
    owner: str
    known: list[str]


def unknown_fields(
    value: object, schema: Schema, definitions: Mapping[str, Schema]
) -> Iterator[UnknownField]:
    """Yield the first unknown key of each dict in a value. In a union, a key is known if any member has it."""
    pending: list[_Typed] = [(value, [schema])]
    for part, declared in pending:
        if not isinstance(part, dict | list | tuple):
            continue
        types = [*_members(declared)]
        inner: Iterator[_Typed]
        if named := named_member(part):
            inner = iter([(named[1], types)])
        elif isinstance(part, dict):
            classes = [definitions[each["name"]] for each in types if each["kind"] == "ref"]
            of_maps = [each["values"] for each in types if each["kind"] == "map"]
            fields = _fields(classes)
            is_open = not classes or of_maps or any(map(_may_read_other_keys, types))
            if not is_open and (unknown := [key for key in part if key not in fields]):
                yield UnknownField(unknown[0], " | ".join(cls["name"] for cls in classes), [*fields])
            inner = ((item, fields.get(key, []) + of_maps) for key, item in part.items())
        else:
            inner = ((item, _item_types(types, index)) for index, item in enumerate(part))
        pending.extend(itertools.islice(inner, _MAX_VALUES - len(pending)))


def _members(types: Sequence[Schema]) -> Iterator[Schema]:
    """Yield the types without unions, or nothing if one of them accepts any value."""
    if any(each["kind"] == "any" for each in types):
        return
    for each in types:
        if each["kind"] == "union":
            yield from _members(each["members"])
        else:
            yield each


def _fields(classes: Sequence[Schema]) -> dict[str, list[Schema]]:
    fields: dict[str, list[Schema]] = {}
    for cls in classes:
        if "tag" in cls:
            fields.setdefault(cls["tag"]["field"], [])
        for field in cls["fields"]:
            types = fields.setdefault(field["name"], [])
            if field["type"] not in types:  # duplicates would multiply at each level of a recursive union
                types.append(field["type"])
    return fields


def _may_read_other_keys(schema: Schema) -> bool:
    """Return whether a class keeps extra fields, or has a validator, which may receive the raw dict."""
    return any(name in ("extra_fields", "function") for name, _ in schema.get("rules", ()))


def _item_types(types: Sequence[Schema], index: int) -> list[Schema]:
    found: list[Schema] = []
    for each in types:
        if each["kind"] in ("array", "set"):
            found.append(each["items"])
        elif each["kind"] == "tuple":
            found += each["items"][index : index + 1]
    return found
