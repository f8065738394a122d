"""Inspects declared types: strips wrappers such as Annotated, and lists the fields of message classes.

Types are checked when a service is declared (see `interface`), so they are valid here.
"""

from __future__ import annotations

import dataclasses
import datetime
import decimal
import enum
import functools
import types
import uuid
from collections.abc import Callable, Container, Iterator
from typing import Annotated, Any, Final, Literal, NewType, TypeVar, Union, get_args, get_origin

from rpcfw._core.custom_types import custom_of, described_of
from rpcfw._core.hints import ARRAYS, MAPS, QUALIFIERS, SETS, aliased, class_hints, is_alias, is_typed_dict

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
Sort = Literal["", "dataclass", "struct", "model", "typed dict", "named tuple"]


@dataclasses.dataclass(frozen=True, slots=True)
class Field:
    """The attribute name, serialized name and type of a field."""

    attribute: str
    name: str
    type: Any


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


def sort_of(cls: Any) -> Sort:
    """Return the kind of a class: "struct", "dataclass", "model", "typed dict", "named tuple", or "" for any other."""
    if not isinstance(cls, type):
        return ""
    if hasattr(cls, "__struct_fields__"):
        return "struct"
    if dataclasses.is_dataclass(cls):
        return "dataclass"
    if hasattr(cls, "__pydantic_validator__"):
        return "model"
    if is_typed_dict(cls):
        return "typed dict"
    return "named tuple" if issubclass(cls, tuple) and hasattr(cls, "_fields") else ""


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
def fields_of(declared: Any) -> tuple[Field, ...]:
    """Return the fields of a dataclass, pydantic model or similar class, with its type variables substituted."""
    cls: Any = get_origin(declared) or declared
    if sort_of(cls) == "model":
        return tuple(Field(name, name, _type_of_field(info)) for name, info in cls.model_fields.items())
    hints = class_hints(cls, get_args(declared), {})
    match sort_of(cls):
        case "struct":
            names = zip(cls.__struct_fields__, cls.__struct_encode_fields__, strict=True)
            return tuple(Field(attribute, name, hints[attribute]) for attribute, name in names)
        case "dataclass":
            return tuple(
                Field(field.name, field.name, hints[field.name]) for field in dataclasses.fields(cls)
            )
        case "named tuple":
            return tuple(Field(name, name, hints.get(name, Any)) for name in cls._fields)
    return tuple(Field(name, name, hint) for name, hint in hints.items())


def _type_of_field(info: Any) -> Any:
    """Return the type of a pydantic field, with its metadata only if that defines how the type is serialized."""
    whole = info.rebuild_annotation()
    return whole if described_of(whole) else info.annotation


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
