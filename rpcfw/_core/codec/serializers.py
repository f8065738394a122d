"""Applies `PlainSerializer` and `WrapSerializer` outside pydantic models, for all formats.

A serializer's output is written as its return type declares. Without one, the parts that still have their declared
types are written as those, and other objects as their own classes.
"""

from __future__ import annotations

import contextlib
import copy
import dataclasses
import datetime
import decimal
import enum
import functools
import typing
import uuid
from collections.abc import Callable, Iterator, Mapping
from contextvars import ContextVar
from typing import Annotated, Any, get_origin

from rpcfw._core.codec.built_ins import items_of
from rpcfw._core.codec.instances import as_plain_data, instance_maker, narrowing
from rpcfw._core.codec.limits.costs import holds_models
from rpcfw._core.codec.models import dump, restore
from rpcfw._core.codec.pydantic_types import (
    adapter_of,
    holds_classes,
    holds_encoded,
    holds_messages,
    is_encoded,
    is_wrap_serializer,
    nested_types,
    serializers_of,
    serializing_type,
    takes_input,
)
from rpcfw._core.codec.structure import OUTSIDE_MODELS, SCALARS, bare, fields_of, is_union, parts_of
from rpcfw._core.codec.unions import members_of
from rpcfw._core.codec.unset import as_marked_key, as_text_key
from rpcfw._core.codec.walker import Convert, Walker, same
from rpcfw._core.custom_types import CustomType, MessageType, custom_of
from rpcfw._core.hints.shape import sort_of

_CONVERTED = (decimal.Decimal, datetime.datetime, datetime.date, datetime.time, datetime.timedelta, uuid.UUID)
"""The types whose values a sender may replace with text or a number."""

_original_texts = ContextVar[Callable[[], set[str | bytes]]]("rpcfw_original_texts", default=set)
"""Returns the strings and bytes in the input of the serializer whose output is being written."""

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
    note = notes[-1]  # it replaces the earlier ones
    is_for_json = note.when_used.startswith("json")
    writes_text = members_of(inner) == [bytes] and not is_wrap_serializer(note) and _return_type(note) is str
    has_encoded = not is_json and any(is_encoded(part) or custom_of(part) for part in nested_types(inner, ()))
    if writers and (holds_classes(inner) or has_encoded or (has_bytes and not writes_text)):
        return narrowing(inner, _applied(note, declared, writers, parse))
    adapter = adapter_of(serializing_type(declared, is_json=is_json))
    write: Convert = functools.partial(dump, adapter.serializer, marks=True, mode="python")
    if is_json:
        mode = "json" if _takes_info(note) or writes_text or (is_for_json and not has_bytes) else "python"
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


def _applied(note: Any, declared: Any, writers: Writers, parse: Convert | None) -> Convert:
    """Return a function that calls a serializer without pydantic, which would write the classes in its own way."""
    inner, promised, is_wrap = bare(declared), _return_type(note), is_wrap_serializer(note)
    kind = _WrappedOutput if is_wrap else _Output
    output = kind(writers, is_json=parse is not None, filters=holds_messages(promised) and not is_wrap)
    arguments: list[Any] = [_info("json" if parse else "python")] if _takes_info(note) else []
    if is_wrap:
        write_inner = functools.cache(lambda: writers(inner))  # the type may be recursive
        editable = parse or functools.partial(output.by_class, key=as_text_key)
        arguments.insert(0, lambda value, index_key=None: editable(write_inner()(value)))
    write = output.of(promised if output.filters or is_wrap else inner)
    marks = not parse and holds_models(inner) and (is_wrap or not holds_models(promised))
    rename = _FieldNames().of(declared) if marks and not output.filters else same

    def apply(value: Any) -> Any:
        if value is None and note.when_used.endswith("unless-none"):
            return None
        result = note.func(value, *arguments)
        result = [*result] if isinstance(result, Iterator) else result
        if marks and output.filters:  # filtering would remove the marks
            return restore(value, write(result))
        previous = _original_texts.set(functools.cache(lambda: {*_texts_in(value)}))
        try:
            return write(restore(value, rename(result)) if marks else result)
        finally:
            _original_texts.reset(previous)

    return apply


class _FieldNames(Walker):
    """Replaces the aliases in dumped models with the names of their fields, which MessagePack and protobuf use."""

    def of(self, declared: Any) -> Convert:
        models = (part for part in nested_types(declared) if sort_of(part) == "model")
        has_aliases = any(map(_names_by_alias, models))
        return self.inside(declared) if has_aliases and not takes_input(declared) else same

    def record(self, declared: Any) -> Convert:
        convert, fields = super().record(declared), fields_of(declared)
        if sort_of(declared) != "model":
            return lambda value: convert(value) if type(value) in (dict, list, tuple) else value
        names = _names_by_alias(declared) | {field.name: field.name for field in fields}

        def rename(value: Any) -> Any:
            if sort_of(type(value)):
                return value
            if isinstance(value, dict):
                value = {key if names.get(key, key) in value else names[key]: value[key] for key in value}
            return convert(value)

        return rename


def _names_by_alias(model: Any) -> dict[str, str]:
    return {
        info.serialization_alias: name
        for name, info in model.model_fields.items()
        if info.serialization_alias
    }


class _Output(Walker):
    """Converts a serializer's output, which may have any type, to the data of a format.

    Attributes:
        filters: Whether the type is the serializer's return type, so that undeclared fields are removed.
    """

    def __init__(self, writers: Writers, *, is_json: bool, filters: bool) -> None:
        super().__init__()
        self.filters = filters
        self._writers, self._is_json = writers, is_json
        self._key: Convert = _json_key if is_json else as_marked_key
        self._writer_of = functools.lru_cache(maxsize=256)(self._class_writer)

    def of(self, declared: Any) -> Convert:
        cls = get_origin(bare(declared)) or bare(declared)
        sort = sort_of(cls)
        is_special = serializers_of(declared) or is_encoded(declared) or custom_of(declared)
        if not (sort or is_special):
            return self.inside(declared) if holds_messages(declared) else self.by_class
        if hasattr(cls, "__is_pydantic_dataclass__"):
            return (self.filters and self._class_writer(cls)) or self.by_class
        is_walked = sort in ("typed dict", "dataclass", "struct") and not (is_special or self.filters)
        write = functools.cache(lambda: self._writers(declared))
        fits: Any = dict if sort == "typed dict" else cls
        fits = fits if isinstance(fits, type) and not (is_union(bare(declared)) or fits is Any) else object

        has_encoding = is_encoded(declared)

        def convert(value: Any) -> Any:
            if has_encoding and _is_encoded_already(declared, value):
                return value.decode() if self._is_json and isinstance(value, bytes) else value
            if is_walked and isinstance(value, dict):
                return self.inside(declared)(value)
            if sort and self.filters:
                is_declared = bool(sort_of(type(value))) or isinstance(value, Mapping)
            else:
                is_declared = type(value) is fits if sort and fits is not dict else isinstance(value, fits)
            return write()(value) if is_declared else self.by_class(value)

        return convert

    def record(self, declared: Any) -> Convert:
        # As in pydantic, a dict in place of an instance skips the serializers of the class's fields.
        is_typed_dict = sort_of(get_origin(declared) or declared) == "typed dict"
        fields = {
            field.name: self.of(field.type)
            for field in fields_of(declared)
            if is_typed_dict or not any(map(serializers_of, nested_types(field.type, ())))
        }
        return lambda value: {
            self._key(name): fields.get(name, self.by_class)(part) for name, part in value.items()
        }

    def key(self, declared: Any) -> Convert:
        if not holds_encoded(declared):
            return self._key
        if self._is_json:
            return serializer_of(declared, parse=same) if serializers_of(declared) else self._key
        return self.of(declared)

    def unfit(self, expected: str, value: Any) -> Any:
        return self.by_class(value)

    def by_class(self, value: Any, key: Convert | None = None) -> Any:
        """Return a copy of a value in which each object is replaced with the fields of its own class."""
        cls: Any = type(value)
        if cls in SCALARS:
            return value
        if write := self._writer_of(cls):
            return self.by_class(write(value), key)
        if isinstance(value, Mapping):
            return {(key or self._key)(name): self.by_class(part, key) for name, part in value.items()}
        if (items := [*value] if isinstance(value, Iterator) else items_of(value)) is None:
            return value if as_marked_key(value) is value else str(value)
        if SCALARS.keys() >= {*map(type, items)}:
            return copy.copy(items)
        return [self.by_class(item, key) for item in items]

    def _class_writer(self, cls: Any) -> Convert | None:
        if hasattr(cls, "__is_pydantic_dataclass__"):
            mode = "json" if self._is_json else "python"
            return functools.partial(cls.__pydantic_serializer__.to_python, mode=mode, by_alias=self._is_json)
        return (
            self._writers(cls)
            if sort_of(cls) or isinstance(custom_of(cls), CustomType | MessageType)
            else None
        )


class _WrappedOutput(_Output):
    """Converts the objects in the output of a wrap serializer. Its handler has already written the other parts."""

    def of(self, declared: Any) -> Convert:
        inner = bare(declared)
        cls = get_origin(inner) or inner
        if not holds_classes(inner) or hasattr(cls, "__is_pydantic_dataclass__"):
            return self.by_class
        if not (sort := sort_of(cls)):
            return self.inside(inner)
        write = functools.cache(lambda: self._writers(inner))

        def convert(value: Any) -> Any:
            if isinstance(value, dict):
                return self.inside(inner)(value)
            return write()(value) if sort != "typed dict" and isinstance(value, cls) else self.by_class(value)

        return convert

    def key(self, declared: Any) -> Convert:
        return self._key


def _is_encoded_already(declared: Any, value: Any) -> bool:
    """Return whether a serializer has applied the encoding of a type, such as `Base64Bytes`, to its input."""
    if isinstance(value, str | bytes) and value not in (originals := _original_texts.get()()):
        with contextlib.suppress(ValueError):
            decoded = adapter_of(declared).validate_python(value)
            return (
                decoded in originals if isinstance(decoded, str | bytes) else isinstance(decoded, dict | list)
            )
    return False


def _texts_in(value: Any) -> Iterator[str | bytes]:
    if isinstance(value, str | bytes):
        yield value
    elif isinstance(value, Mapping | list | tuple | set | frozenset):
        for part in value.values() if isinstance(value, Mapping) else value:
            yield from _texts_in(part)
    elif sort_of(type(value)):
        for field in fields_of(type(value)):
            yield from _texts_in(getattr(value, field.attribute, None))


def _json_key(key: Any) -> Any:
    """Return the keys that msgspec rejects as pydantic writes them."""
    if type(key) is tuple:
        return ",".join(str(_json_key(part)) for part in key)
    return "None" if key is None else str(key).lower() if type(key) is bool else key


def _return_type(note: Any) -> Any:
    """Return the type that a serializer declares for its output, or `Any`."""
    from pydantic_core import PydanticUndefined

    if note.return_type is not PydanticUndefined:
        return note.return_type
    with contextlib.suppress(NameError, TypeError):
        return typing.get_type_hints(note.func, include_extras=True).get("return", Any)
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
