"""Applies `PlainSerializer` and `WrapSerializer` outside pydantic models, for all formats."""

from __future__ import annotations

import datetime
import decimal
import enum
import functools
import uuid
from typing import Annotated, Any

from rpcfw._core.codec.instances import as_plain_data, instance_maker, narrowing
from rpcfw._core.codec.models import dump
from rpcfw._core.codec.problems import PlacedError
from rpcfw._core.codec.pydantic_types import (
    adapter_of,
    holds_classes,
    holds_custom,
    holds_encoded,
    is_wrap_serializer,
    serializers_of,
    serializing_type,
)
from rpcfw._core.codec.structure import OUTSIDE_MODELS, bare, parts_of
from rpcfw._core.codec.walker import Convert

_CONVERTED = (decimal.Decimal, datetime.datetime, datetime.date, datetime.time, datetime.timedelta, uuid.UUID)
"""The types whose values a sender may replace with text or a number."""


def serializer_of(declared: Any, finish: Convert | None = None, *, is_json: bool) -> Convert:
    """Return a function that applies the serializers in a type's own metadata, and returns Python objects.

    `finish` converts a value of the type for the format, without those serializers.
    """
    inner, adapter = bare(declared), adapter_of(serializing_type(declared, is_json=is_json))
    notes = serializers_of(declared, is_json=is_json)
    reads_mode = adapter.core_schema.get("serialization", {}).get("info_arg")
    if finish and holds_classes(inner) and (holds_custom(inner) or holds_encoded(inner)):
        info = [_info("json" if is_json else "python")] if reads_mode else []
        note = notes[-1]  # in pydantic, a serializer replaces the earlier ones
        return narrowing(inner, functools.partial(_serialized_directly, note, finish, info))
    write: Convert = functools.partial(dump, adapter.serializer, marks=True, mode="python")
    if is_json:
        # pydantic's JSON mode writes bytes as text instead of base64, so it is only used if necessary.
        is_for_json = any(note.when_used.startswith("json") for note in notes)
        has_bytes = bytes in parts_of(declared, OUTSIDE_MODELS)
        mode = "json" if reads_mode or (is_for_json and not has_bytes) else "python"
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


def _serialized_directly(note: Any, finish: Convert, info: list[Any], value: Any) -> Any:
    """Apply a serializer without pydantic, which would not encode the arrays or `Base64Bytes` in its output."""
    if value is None and note.when_used.endswith("unless-none"):
        return None
    if is_wrap_serializer(note):
        return note.func(value, finish, *info)
    output = note.func(value, *info)
    try:
        return finish(output)
    except PlacedError:  # it has another type
        return output


def _info(mode: str) -> Any:
    """Return the `SerializationInfo` that pydantic passes to a serializer. It has no public constructor."""
    from pydantic import PlainSerializer, TypeAdapter

    found: list[Any] = []
    adapter: Any = TypeAdapter(Annotated[Any, PlainSerializer(lambda _, info: found.append(info))])
    adapter.dump_python(0, mode=mode, by_alias=mode == "json", round_trip=mode != "json")
    return found[0]
