"""Reads the fields of protobuf messages from URLs, and writes messages as JSON, with grpc-gateway's conventions."""

import dataclasses
import functools
import json
import re
from collections.abc import Iterator, Sequence
from decimal import Decimal
from typing import Any, Final, NamedTuple, cast

from google.protobuf import json_format

from rpcfw._core.codec import MessageError
from rpcfw._core.custom_types.base64_text import decode_base64
from rpcfw._core.custom_types.messages import JSON_TYPES, message_type, nested_fields
from rpcfw._core.tree import Record, node_of
from rpcfw._protocols.http.json_types import members_of
from rpcfw._protocols.http.schemas.proto_schema import is_map
from rpcfw._protocols.http.transcoding.rules import SCALAR_FILES, WRAPPERS

FIELD_MASK: Final = "google.protobuf.FieldMask"
_UNTYPED_FILE: Final = "google/protobuf/struct.proto"
_MAX_DEPTH: Final = 32
_BOOLEANS: Final = {"true": True, "t": True, "1": True, "false": False, "f": False, "0": False}
_NANOSECONDS: Final = {"ns": 1, "us": 1e3, "µs": 1e3, "ms": 1e6, "s": 1e9, "m": 60e9, "h": 3600e9}
_DURATION: Final = re.compile(rf"([0-9]{{1,20}}(?:\.[0-9]*)?|\.[0-9]+)({'|'.join(_NANOSECONDS)})")


def type_name(field: Any) -> str:
    """Return the full name of a field's type if it holds a single message, or else an empty string."""
    return field.message_type.full_name if field.message_type and not field.is_repeated else ""


class _PythonField(NamedTuple):
    """A protobuf field and its Python attribute. `cls` is the attribute's type, or None outside a dataclass."""

    descriptor: Any
    attribute: str
    cls: Any


@functools.lru_cache(maxsize=4096)
def _by_name(descriptor: Any, cls: Any) -> dict[str, _PythonField]:
    """Return each field with its attribute and its class, by its JSON, Python and original names."""
    entries = [_PythonField(field, field.name, None) for field in descriptor.fields]
    node = node_of(cls)
    if isinstance(node, Record) and node.class_kind == "dataclass":
        # A generated dataclass has its fields in the order of the descriptor, but their names can differ.
        pairs = zip(descriptor.fields, node.fields, strict=False)
        entries = [
            _PythonField(field, own.name, next(iter(members_of(own.type)), None)) for field, own in pairs
        ]
    aliases = {name: each for each in entries for name in (each.descriptor.json_name, each.attribute)}
    return aliases | {each.descriptor.name: each for each in entries}


def resolve(descriptor: Any, cls: Any, path: str) -> tuple[list[Any], str]:
    """Return the fields along a dotted path and its Python spelling, or no fields if unknown. Raises MessageError."""
    fields = list[Any]()
    attributes = list[str]()
    for name in path.split("."):
        if fields and (not type_name(fields[-1]) or len(fields) == _MAX_DEPTH):
            raise MessageError(f"{path:.200}: a URL cannot set the fields of {fields[-1].name!r}")
        # `JSON_TYPES`, such as Timestamp, are written as one value. Only ?mask.paths=... may name a field of one.
        if descriptor.full_name in JSON_TYPES and (descriptor.full_name, name) != (FIELD_MASK, "paths"):
            raise MessageError(f"{path:.200}: pass the whole {descriptor.name} as one parameter")
        if (found := _by_name(descriptor, cls).get(name)) is None:
            return [], path
        descriptor = found.descriptor.message_type
        cls = found.cls
        fields.append(found.descriptor)
        attributes.append(found.attribute)
    return fields, ".".join(attributes)


def check_spellings(descriptor: Any, cls: Any, document: Any) -> None:
    """Raise MessageError if a JSON document names a field only by a protobuf name that differs from its Python name.

    For example, rpcfw's JSON decoder expects ``page_size``, and would silently drop ``pageSize``.
    """
    if not dataclasses.is_dataclass(cls):
        # Check the items of a list, or the values of a dict.
        if descriptor and (arguments := node_of(cls).arguments) and isinstance(document, list | dict):
            inner = (
                descriptor.fields_by_name["value"].message_type
                if descriptor.GetOptions().map_entry
                else descriptor
            )
            for item in document.values() if isinstance(document, dict) else document:
                check_spellings(inner, arguments[-1], item)
        return
    if not isinstance(document, dict):
        return
    for key, value in document.items():
        if key == "@type" and descriptor.full_name == "google.protobuf.Any":
            raise MessageError(
                "unknown field '@type'; use type_url and value, or enable proto_json on the server"
            )
        if found := _by_name(descriptor, cast("Any", cls)).get(key):
            if found.attribute not in document:
                raise MessageError(
                    f"unknown field {key!r}; use {found.attribute!r}, or enable proto_json on the server"
                )
            check_spellings(found.descriptor.message_type, found.cls, value)


@functools.lru_cache(maxsize=4096)
def _holds_untyped(descriptor: Any) -> bool:
    return any(field.file.name == _UNTYPED_FILE for field in nested_fields(descriptor))


def without_untyped(descriptor: Any, value: Any) -> Any:
    """Return a dataclass with its Struct and Value fields emptied, without modifying the original.

    A JSON request is encoded as protobuf only to check that its values fit their fields. Struct and Value fields are
    slow to encode, so that check uses this copy. The method still receives the original request.
    """
    if value is None or hasattr(value, "DESCRIPTOR") or descriptor is None or not _holds_untyped(descriptor):
        return value
    if descriptor.file.name == _UNTYPED_FILE:
        return type(value)() if type(value) in (dict, list) else value
    if isinstance(value, dict):
        # The descriptor is that of a map's entries, whose second field is the value.
        return {key: without_untyped(descriptor.fields[1].message_type, item) for key, item in value.items()}
    if isinstance(value, list):
        return [without_untyped(descriptor, item) for item in value]
    pairs = zip(descriptor.fields, dataclasses.fields(value), strict=False)
    return dataclasses.replace(
        value,
        **{own.name: without_untyped(field.message_type, getattr(value, own.name)) for field, own in pairs},
    )


def value_at(message: Any, fields: Sequence[Any]) -> Any:
    """Return the value of a nested field."""
    return functools.reduce(getattr, (field.name for field in fields), message)


def populate(message: Any, fields: Sequence[Any], key: str, texts: Sequence[str]) -> None:
    """Set a nested field to the values of the URL parameter `key`, such as ``labels[env]``. Raises MessageError."""
    try:
        for depth, field in enumerate(fields):
            oneof = field.containing_oneof
            other = value_at(message, fields[:depth]).WhichOneof(oneof.name) if oneof else None
            if other not in (None, field.name):
                raise ValueError(f"{other!r} is also set, but {oneof.name!r} allows only one field")
        _set(value_at(message, fields[:-1]), fields[-1], key, texts)
    except Exception as error:
        raise MessageError(f"{key:.200}: {error!s:.300}") from None


def _set(message: Any, field: Any, key: str, texts: Sequence[str]) -> None:
    if is_map(field):
        is_valid_key = "[" in key and key.endswith("]")
    else:
        is_valid_key = "[" not in key and not key.endswith("]")
    if not is_valid_key:
        suffix = "[key]" if is_map(field) else ""
        raise ValueError(f"pass this field as {field.json_name}{suffix}=value")
    # A mask can be passed as ?mask=a,b or as ?mask.paths=a,b. In the second case, `message` is the mask.
    mask = getattr(message, field.name) if type_name(field) == FIELD_MASK else message
    if mask.DESCRIPTOR.full_name == FIELD_MASK:
        # Bypass protobuf's JSON parser, which rejects a path with an underscore, such as "page_size".
        mask.paths.extend([path for text in texts for path in text.split(",") if path])
        return
    if len(texts) > 1 and (is_map(field) or not field.is_repeated):
        raise ValueError(f"expected one value, got {len(texts)}")
    if is_map(field):
        map_key = key.partition("[")[2].removesuffix("]")
        value: Any = {map_key: _from_text(field.message_type.fields_by_name["value"], texts[0])}
    else:
        value = (
            [_from_text(field, text) for text in texts] if field.is_repeated else _from_text(field, texts[0])
        )
    if not field.is_repeated:
        message.ClearField(field.name)
    message.MergeFrom(message_type(type(message)).part_from_json({field.json_name: value}))


def _from_text(field: Any, text: str) -> Any:
    """Return the JSON value for the text of a URL parameter."""
    if (inner := field.message_type) is None:
        if field.type == field.TYPE_BYTES:
            # Decode only to raise an error for invalid characters, which json_format would skip.
            decode_base64(text)
        if field.type in (field.TYPE_FLOAT, field.TYPE_DOUBLE) and text[-1:].isdigit():
            # json_format checks the range of a number, but not that of a number in a string.
            return float(text)
        return _BOOLEANS.get(text.lower(), text) if field.type == field.TYPE_BOOL else text
    if inner.file.name == WRAPPERS:
        return _from_text(inner.fields[0], text)
    if inner.full_name == "google.protobuf.Duration" and re.fullmatch(f"[+-]?({_DURATION.pattern})+|0", text):
        # Convert Go's format, such as 1h30m, to seconds.
        total = sum(Decimal(number) * int(_NANOSECONDS[unit]) for number, unit in _DURATION.findall(text))
        sign = "-" if text.startswith("-") else ""
        return f"{sign}{total / Decimal(10**9):.9f}s"
    if inner.full_name not in JSON_TYPES:
        raise ValueError(
            f"a {inner.name} cannot be a URL parameter; pass its fields, or use a route with a body"
        )
    return text if inner.file.name in SCALAR_FILES or inner.full_name == FIELD_MASK else json.loads(text)


def mask_paths(descriptor: Any, document: Any, path: str = "") -> Iterator[str]:
    """Yield the paths that a JSON value sets. Within a Struct, `descriptor` is None. Raises MessageError."""
    if not (isinstance(document, dict) and document):
        # An empty body yields the path "", which names no field. A mask without any paths would replace every field.
        yield path
        return
    for key, value in document.items():
        name = key
        inner = None
        is_leaf = False
        if descriptor and descriptor.full_name not in JSON_TYPES:
            if (found := _by_name(descriptor, None).get(key)) is None:
                raise MessageError(f"{descriptor.full_name} has no field {key!r:.100} to update")
            name = found.descriptor.name
            inner = found.descriptor.message_type
            is_leaf = type_name(found.descriptor) in ("", "google.protobuf.Any")
        yield from mask_paths(inner, None if is_leaf else value, f"{path}.{name}" if path else name)


def is_nullable(field: Any) -> bool:
    """Return whether a field is written as null if it is not set."""
    return field.has_presence and not field.containing_oneof


def as_json(message: Any, pool: Any) -> Any:
    """Return the JSON value of a message, including its unpopulated fields. `pool` is a `TypeFinder`."""
    document = json_format.MessageToDict(
        message, always_print_fields_with_no_presence=True, descriptor_pool=pool
    )
    _add_nulls(message.DESCRIPTOR, document, pool)
    return document


def _add_nulls(descriptor: Any, document: Any, pool: Any) -> None:
    """Add null for each unset field to a message's JSON, as grpc-gateway does. json_format omits these fields."""
    if descriptor.full_name == "google.protobuf.Any" and document:
        descriptor = pool.FindMessageTypeByName(document["@type"].rpartition("/")[2])
    if descriptor.full_name in JSON_TYPES:
        return
    for field in descriptor.fields:
        value = document.get(field.json_name)
        inner = field.message_type
        if value is None and is_nullable(field):
            document[field.json_name] = None
        elif value is not None and inner:
            if is_map(field):
                value, inner = value.values(), inner.fields_by_name["value"].message_type
            if inner:
                items = value if field.is_repeated else [value]
                for item in items:
                    _add_nulls(inner, item, pool)
