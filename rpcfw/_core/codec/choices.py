"""Helpers that look up the declared type of a nested field, for use in validation error messages."""

from __future__ import annotations

import enum
from collections.abc import Iterator, Sequence
from typing import Any, Literal, get_args, get_origin

from rpcfw._core.codec.structure import bare, fields_of, is_union, shape_of
from rpcfw._core.hints.shape import sort_of

_MAX_SHOWN = 12


def choices_at(declared: Any, path: Sequence[str | int]) -> str:
    """Describe the allowed values of the field at a path, for use in an error message.

    The result looks like "; it must be 'red' or 'blue'". It is empty if the field has no fixed set of values.
    """
    values = [value for part in types_at(bare(declared), path) for value in choices_of(part)]
    if not values:
        return ""
    shown = [repr(value) for value in values[:_MAX_SHOWN]]
    if len(values) > _MAX_SHOWN:
        return f"; it must be one of {', '.join(shown)} and {len(values) - _MAX_SHOWN} more"
    return f"; it must be {' or '.join(filter(None, (', '.join(shown[:-1]), shown[-1])))}"


def class_at(declared: Any, path: Sequence[str | int]) -> str:
    """Return the name of the class that a nested field is annotated with.

    Returns an empty string if the annotation has no class or more than one.
    """
    names = {part.__name__ for part in types_at(bare(declared), path) if _is_class_of_user(part)}
    return names.pop() if len(names) == 1 else ""


def _is_class_of_user(declared: Any) -> bool:
    return (
        isinstance(declared, type)
        and bool(sort_of(declared))
        and not declared.__module__.startswith("rpcfw._core.codec")
    )


def choices_of(declared: Any) -> Sequence[Any]:
    """Return the values of an enum or a Literal, or nothing for any other type."""
    if isinstance(declared, type) and issubclass(declared, enum.Enum):
        return [member.value for member in declared]
    return get_args(declared) if get_origin(declared) is Literal else ()


def types_at(declared: Any, path: Sequence[str | int]) -> Iterator[Any]:
    """Yield the annotated type of the nested field at a path. If the type is a union, yield each of its members."""
    if is_union(declared):
        for member in get_args(declared):
            yield from types_at(bare(member), path)
        return
    if not path:
        yield declared
        return
    step, rest = path[0], path[1:]
    arguments = get_args(declared)
    if sort_of(get_origin(declared) or declared):
        is_tagged = shape_of(declared).tag is not None
        for place, field in enumerate(fields_of(declared), start=is_tagged):
            if step in (field.name, place):
                yield from types_at(bare(field.type), rest)
    elif get_origin(declared) is tuple and Ellipsis not in arguments:
        if isinstance(step, int) and step < len(arguments):
            yield from types_at(bare(arguments[step]), rest)
    elif arguments:
        item = arguments[0] if arguments[-1] is Ellipsis else arguments[-1]
        yield from types_at(bare(item), rest)
