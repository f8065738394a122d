"""Inspects declared types: strips wrappers such as Annotated, and lists the fields of message classes.

Types are checked when a service is declared (see `interface`), so they are valid here.
"""

from __future__ import annotations

import datetime
import decimal
import enum
import functools
import types
import uuid
from collections.abc import Callable, Container, Iterator
from typing import Annotated, Any, Final, Literal, NewType, TypeVar, Union, get_args, get_origin

from rpcfw._core.custom_types import custom_of, described_of
from rpcfw._core.hints import ARRAYS, MAPS, QUALIFIERS, SETS, aliased, is_alias
from rpcfw._core.hints.shape import Field, Shape, Sort, read_shape, sort_of

SCALARS: dict[Any, tuple[type, ...]] = {
    type(None): (type(None),),
    bool: (bool,),
    int: (int,),
    float: (float, int),
    str: (str,),
    bytes: (bytes, bytearray, memoryview),
    bytearray: (bytes, bytearray, memoryview),
    memoryview: (bytes, bytearray, memoryview),
    datetime.datetime: (datetime.datetime,),
    datetime.date: (datetime.date,),
    datetime.time: (datetime.time,),
    datetime.timedelta: (datetime.timedelta,),
    decimal.Decimal: (decimal.Decimal,),
    uuid.UUID: (uuid.UUID,),
}
"""The scalar types, and for each the classes whose values msgspec encodes directly."""

LISTS = (*ARRAYS, *SETS)
"""Collections that are sent as an array."""

T = TypeVar("T")
OUTSIDE_MODELS: tuple[Sort, ...] = ("dataclass", "struct", "typed dict", "named tuple")
"""The kinds of classes that msgspec decodes."""


class AnyInstance(type):
    """A metaclass for placeholder classes, which makes `isinstance` return True for any object."""

    # The values are validated elsewhere.

    declared: Any
    """The type that the placeholder replaces."""

    def __instancecheck__(cls, instance: object) -> bool:
        return True


def bare(declared: Any) -> Any:
    """Return the underlying type, after unwrapping `Annotated`, qualifiers such as `Final`, aliases and NewTypes."""
    while True:
        origin = get_origin(declared)
        if origin is Annotated or origin is Final or origin in QUALIFIERS:
            declared = get_args(declared)[0]
        elif isinstance(declared, NewType):
            declared = declared.__supertype__
        elif is_alias(declared):
            declared = aliased(declared)
        elif isinstance(declared, TypeVar):
            return Any
        else:
            return type(None) if declared is None else declared


def unqualified(declared: Any) -> Any:
    """Return the type of a field without qualifiers such as `Final` and `NotRequired`."""
    while get_origin(declared) is Final or get_origin(declared) in QUALIFIERS:
        declared = get_args(declared)[0]
    return declared


def remembered(find: Callable[[Any], T]) -> Callable[[Any], T]:
    """Cache the results of a function that takes a type annotation. Unhashable annotations bypass the cache."""
    known = functools.lru_cache(maxsize=4096)(find)

    @functools.wraps(find)
    def cached(declared: Any) -> T:
        try:
            hash(declared)
        except TypeError:  # not hashable, because the metadata of an Annotated may be any object
            return find(declared)
        return known(declared)

    return cached


@remembered
def shape_of(declared: Any) -> Shape:
    """Return the cached description of a dataclass, pydantic model or similar class."""
    return read_shape(declared)


def fields_of(declared: Any) -> tuple[Field, ...]:
    """Return the fields of a dataclass, pydantic model or similar class, with its type variables substituted."""
    return shape_of(declared).fields


def parts_of(declared: Any, inside: Container[Sort] = ()) -> Iterator[Any]:
    """Yield a type and every type nested in it, once each, with wrappers such as `Annotated` removed.

    Args:
        declared: the type.
        inside: the kinds of classes whose fields are included.
    """
    seen: list[Any] = []  # a list, because the metadata of an Annotated may not be hashable

    def walk(part: Any) -> Iterator[Any]:
        if part in seen:
            return
        seen.append(part)
        is_opaque = described_of(unqualified(part)) or custom_of(bare(part))
        part = bare(part)
        target = get_origin(part) or part
        yield part
        if sort_of(target):
            if sort_of(target) in inside:
                for field in fields_of(part):
                    yield from walk(field.type)
        elif target is not Literal and not is_opaque:
            for argument in get_args(part):
                if argument is not Ellipsis:
                    yield from walk(argument)

    return walk(declared)


def is_union(declared: Any) -> bool:
    """Return whether a type is a union, written as ``Union[...]`` or with ``|``."""
    return get_origin(declared) in (Union, types.UnionType)


def is_native(declared: Any) -> bool:
    """Return whether a type is built only from scalars, enums, collections and structured classes like dataclasses."""
    return all(map(_is_native, parts_of(declared)))


def _is_native(part: Any) -> bool:
    target = get_origin(part) or part
    return (
        target in _NATIVE
        or bool(sort_of(target))
        or (isinstance(target, type) and issubclass(target, enum.Enum))
    )


_NATIVE = (Any, object, Literal, Union, types.UnionType, tuple, *SCALARS, *LISTS, *MAPS)
