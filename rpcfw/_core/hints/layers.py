"""Reads the outer layer of an annotation as it was written.

This is for code that prints or rewrites annotations, or reads those of values that are never sent. Questions about a
type on the wire belong to `tree`, which sees through aliases.
"""

from __future__ import annotations

from typing import Annotated, Any, NamedTuple, NewType, get_args, get_origin


class Subscript(NamedTuple):
    """An annotation of the form ``head[arguments]``. The head of ``int | str`` is a union class."""

    head: Any
    arguments: tuple[Any, ...]


def subscript_of(hint: object) -> Subscript | None:
    """Return the head and the arguments of an annotation, or None if it is only a name."""
    head = get_origin(hint)
    return None if head is None else Subscript(head, get_args(hint))


def metadata_of(hint: object) -> tuple[Any, ...]:
    """Return the metadata of an `Annotated` type, or nothing for any other annotation."""
    return get_args(hint)[1:] if get_origin(hint) is Annotated else ()


def without_annotations(hint: object) -> tuple[Any, list[Any]]:
    """Unwrap `Annotated` and `NewType`, and return the underlying type and its metadata (innermost first)."""
    metadata: list[Any] = []
    while True:
        if get_origin(hint) is Annotated:
            hint, *inner = get_args(hint)
            metadata = inner + metadata
        elif isinstance(hint, NewType):
            hint = hint.__supertype__
        else:
            return hint, metadata
