"""Applies `PlainSerializer` and `WrapSerializer` outside pydantic models, for all formats.

Each object in a serializer's output is written as its own class declares. Everything else is written as it is.
"""

from __future__ import annotations

import contextlib
import dataclasses
import datetime
import decimal
import enum
import functools
import operator
import typing
import uuid
from collections.abc import Callable, Iterator, Mapping
from typing import Annotated, Any, get_origin

from rpcfw._core.codec.built_ins import items_of
from rpcfw._core.codec.instances import as_plain_data, instance_maker, narrowing
from rpcfw._core.codec.models import dump
from rpcfw._core.codec.pydantic_types import (
    adapter_of,
    holds_classes,
    is_wrap_serializer,
    nested_types,
    serializers_of,
    serializing_type,
)
from rpcfw._core.codec.structure import OUTSIDE_MODELS, bare, parts_of
from rpcfw._core.codec.unset import as_marked_key, as_text_key
from rpcfw._core.codec.walker import Convert
from rpcfw._core.custom_types import custom_of
from rpcfw._core.hints.shape import sort_of

_CONVERTED = (decimal.Decimal, datetime.datetime, datetime.date, datetime.time, datetime.timedelta, uuid.UUID)
"""The types whose values a sender may replace with text or a number."""

Writers = Callable[[Any], Convert]
"""Returns the function that converts a value of a type to the data of a format. An instance becomes its fields."""


def serializer_of(declared: Any, writers: Writers | None = None, *, parse: Convert | None = None) -> Convert:
    """Return a function that applies the serializers in a type's own metadata, and returns Python objects.

    Args:
        declared: A type with serializers.
        writers: Convert the classes inside the value. Without them, pydantic does.
        parse: For JSON, converts the result of a writer to built-in types.
    """
    inner, is_json = bare(declared), parse is not None
    notes = serializers_of(declared, is_json=is_json)
    # pydantic's JSON mode writes bytes as text instead of base64.
    has_bytes = is_json and bytes in parts_of(declared, OUTSIDE_MODELS)
    if writers and (holds_classes(inner) or has_bytes):
        return narrowing(inner, _applied(notes[-1], inner, writers, parse))  # it replaces the earlier ones
    adapter = adapter_of(serializing_type(declared, is_json=is_json))
    write: Convert = functools.partial(dump, adapter.serializer, marks=True, mode="python")
    if is_json:
        is_for_json = any(note.when_used.startswith("json") for note in notes)
        mode = "json" if _takes_info(notes[-1]) or (is_for_json and not has_bytes) else "python"
        write = functools.partial(
            adapter.serializer.to_python,
            mode=mode,
            by_alias=True,
            fallback=as_plain_data if mode == "json" else None,
        )
    if inner is float:
        return lambda value: write(float(value) if type(value) is int else value)
    if inner in _CONVERTED or isinstance(inner, enum.EnumType):
        return lambda value: write(value if isinstance(value, inner) else instance_maker(inner)(value))
    return narrowing(inner, write)


def _applied(note: Any, inner: Any, writers: Writers, parse: Convert | None) -> Convert:
    """Return a function that calls a serializer without pydantic, which would write the classes in its own way."""
    own, promised = _classes_in(inner), _classes_in(_return_type(note))
    arguments: list[Any] = [_info("json" if parse else "python")] if _takes_info(note) else []

    @functools.lru_cache(maxsize=256)
    def writer(cls: type) -> Convert | None:
        declared = next((promised[base] for base in cls.__mro__ if base in promised), own.get(cls, cls))
        return writers(declared) if sort_of(cls) or custom_of(declared) else None

    def written(value: Any, key: Convert) -> Any:
        cls: Any = type(value)
        if write := writer(cls):
            return written(write(value), key)
        if isinstance(value, Mapping):
            return {key(name): written(part, key) for name, part in value.items()}
        if (items := [*value] if isinstance(value, Iterator) else items_of(value)) is None:
            return str(value) if as_marked_key(value) is not value else value
        parts = [written(item, key) for item in items]
        return items if all(map(operator.is_, parts, items)) else parts

    if is_wrap_serializer(note):
        write_inner = functools.cache(lambda: writers(inner))  # the type may be recursive
        editable = parse or functools.partial(written, key=as_text_key)
        arguments.insert(0, lambda value, index_key=None: editable(write_inner()(value)))
    skips_none = note.when_used.endswith("unless-none")
    return lambda value: (
        None if value is None and skips_none else written(note.func(value, *arguments), as_marked_key)
    )


def _classes_in(declared: Any) -> dict[type, Any]:
    """Return the types of the outermost classes with fields in a type, by class."""
    parts = [(get_origin(part) or part, part) for part in map(bare, nested_types(declared, ()))]
    return {cls: part for cls, part in parts if sort_of(cls) not in ("", "typed dict")}


def _return_type(note: Any) -> Any:
    """Return the type that a serializer declares for its output, or `Any`."""
    from pydantic_core import PydanticUndefined

    if note.return_type is not PydanticUndefined:
        return note.return_type
    with contextlib.suppress(NameError, TypeError):
        return typing.get_type_hints(note.func).get("return", Any)
    return Any


def _takes_info(note: Any) -> bool:
    """Return whether pydantic passes a `SerializationInfo` to a serializer."""
    schema = adapter_of(Annotated[Any, dataclasses.replace(note, return_type=Any)]).core_schema
    return bool(schema["serialization"].get("info_arg"))


def _info(mode: str) -> Any:
    """Return the `SerializationInfo` that pydantic passes to a serializer. It has no public constructor."""
    from pydantic import PlainSerializer, TypeAdapter

    found: list[Any] = []
    adapter: Any = TypeAdapter(Annotated[Any, PlainSerializer(lambda _, info: found.append(info))])
    adapter.dump_python(0, mode=mode, by_alias=mode == "json", round_trip=mode != "json")
    return found[0]
