"""Replaces an instance of a dataclass, a Struct or a NamedTuple with its declared fields, for msgpack and JSON.

A *stand-in* is a dict, an ORM row or another object that is passed in place of the declared class.
"""

import functools
from collections.abc import Mapping

import msgspec

from rpcfw._core.codec.common.dumping import dump
from rpcfw._core.codec.common.errors import PlacedError
from rpcfw._core.codec.common.functions import Convert, then
from rpcfw._core.codec.send.conform import instance_maker
from rpcfw._core.tree import PydanticClass, Record
from rpcfw._core.tree.model_fields import model_serializer_mode, serializer_methods


def fields_reader(node: Record, *, omits_defaults: bool = False) -> Convert:
    """Return a function that returns the declared fields of an instance or of a stand-in, by their names on the wire.

    If `omits_defaults` is true, a Struct with `omit_defaults` loses the same fields as when msgspec writes it.
    """
    is_map = node.shape.layout == "map"  # an array has a value at every position
    omits_defaults = (
        omits_defaults and node.class_kind == "struct" and node.cls.__struct_config__.omit_defaults
    )

    def read(value: object) -> dict[str, object]:
        instance = value if isinstance(value, node.cls) else instance_maker(node)(value)
        fields = {}
        for field in node.fields:
            part = getattr(instance, field.attribute, msgspec.UNSET)
            is_omitted = part is msgspec.UNSET or (omits_defaults and _is_default(part, field.default))
            if not (is_map and is_omitted):
                fields[field.name] = part
        return fields

    return read


def _is_default(value: object, default: object) -> bool:
    # This is msgspec's test for `omit_defaults`: the same object, or an empty collection of the default's class.
    is_empty = type(value) in (list, set, dict) and not value
    return value is default or (is_empty and type(value) is type(default))


def without_excluded(node: Record, read: Convert) -> Convert:
    """Wrap a function that returns the fields of a value, so that it omits those with ``exclude=True``."""
    excluded = {field.name for field in node.fields if field.is_excluded}
    if not excluded:
        return read
    return lambda value: {name: part for name, part in read(value).items() if name not in excluded}


def record_writer(node: Record, read: Convert, converters: Mapping[str, Convert]) -> Convert:
    """Return a function that reads the fields of a value, converts some of them, and returns a dict or a list."""
    shape = node.shape

    def write(value: object) -> object:
        fields = read(value)
        for name, convert in converters.items():
            try:
                if fields.get(name, msgspec.UNSET) is not msgspec.UNSET:
                    fields[name] = convert(fields[name])
            except PlacedError as error:
                raise error.within(f".{name}") from None
        if shape.tag:
            tag_field, tag = shape.tag
            fields = {tag_field: tag, **fields}
        return list(fields.values()) if shape.layout == "array" else fields

    return write


def has_serializer_methods(node: Record) -> bool:
    """Return whether a class is a pydantic dataclass with a `field_serializer` or a `model_serializer`."""
    if not isinstance(node, PydanticClass) or node.class_kind != "dataclass":
        return False
    return bool(model_serializer_mode(node) or serializer_methods(node))


def with_serializer_methods(node: Record, write: Convert) -> Convert:
    """Wrap the `record_writer` of a pydantic dataclass so that its serializer methods run."""
    serialize = functools.partial(dump, node.cls.__pydantic_serializer__)
    if whole_mode := model_serializer_mode(node):
        return then(instance_maker(node), functools.partial(serialize, mode=whole_mode))

    def write_serialized(instance: object) -> object:
        fields = write(instance)
        for name, mode in serializer_methods(node).items():
            fields |= serialize(instance, mode=mode, include={name})
        return fields

    return then(instance_maker(node), write_serialized)
