"""Reads one level of an annotation, as it is written.

Use the nodes of `rpcfw._core.tree` for the type of a message. These functions are for the modules below the tree, for
annotations that are not messages, such as settings, and for stored data that depends on how a type is written.
"""

import types
from typing import Annotated, Any, NamedTuple, NewType, Union, get_args, get_origin

from rpcfw._core.hints.aliases import aliased, is_alias
from rpcfw._core.hints.scope import UnresolvedAnnotation

_MAX_WRAPPERS = 100
"""Stops the unwrapping of a circular alias, which is reported when the interface is declared."""


def class_of(hint: object) -> Any:
    """Return an annotation without its arguments, such as `list` for both `list[int]` and `list`."""
    return get_origin(hint) or hint


def arguments_of(hint: object) -> tuple[Any, ...]:
    """Return everything in the brackets of an annotation, including values and metadata, which `parts_of` omits."""
    return get_args(hint)


def alternatives_of(hint: object) -> tuple[Any, ...]:
    """Return the members of a union, or only the annotation itself if it is not a union."""
    return get_args(hint) if get_origin(hint) in (Union, types.UnionType) else (hint,)


def unwrapped(declared: Any) -> tuple[Any, list[Any]]:
    """Return the type inside `Annotated`, NewTypes and aliases, and the metadata of `Annotated`, innermost first."""
    notes: list[Any] = []
    for _ in range(_MAX_WRAPPERS):
        if get_origin(declared) is Annotated:
            declared, *inner = get_args(declared)
            notes[:0] = inner
        elif isinstance(declared, NewType):
            declared = declared.__supertype__
        elif is_alias(declared):
            try:
                declared = aliased(declared)
            except UnresolvedAnnotation:
                break
        else:
            break
    return declared, notes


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
    """Unwrap `Annotated` and `NewType`, and return the underlying type and its metadata (innermost first).

    Unlike `unwrapped`, this function does not resolve type aliases.
    """
    metadata: list[Any] = []
    while True:
        if get_origin(hint) is Annotated:
            hint, *inner = get_args(hint)
            metadata = inner + metadata
        elif isinstance(hint, NewType):
            hint = hint.__supertype__
        else:
            return hint, metadata
