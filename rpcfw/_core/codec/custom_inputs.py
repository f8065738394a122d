"""Reads and writes registered classes and numpy arrays, including in the fields of pydantic models.

msgspec passes these types to a hook. pydantic has no such hook, so they are converted before a model is validated.
"""

from __future__ import annotations

import dataclasses
import functools
from collections.abc import Callable, Mapping
from typing import Any, Literal, get_args, get_origin

import msgspec

from rpcfw._core.codec.array_data import unpack_array
from rpcfw._core.codec.models import custom_mode, pack_revealing
from rpcfw._core.codec.problems import MessageError, PlacedError
from rpcfw._core.codec.pydantic_types import adapter_of, holds_custom, is_encoded
from rpcfw._core.codec.structure import bare, fields_of, is_union, remembered, unqualified
from rpcfw._core.custom_types import ArrayType, CustomType, custom_of
from rpcfw._core.hints import MAPS
from rpcfw._core.hints.shape import sort_of

Convert = Callable[[Any], Any]

wire_codecs: dict[str, Callable[[Any], Any]] = {}
"""The factories for the codecs of wire types. `plan` and `json_plan` add them, because they import this module."""
_encode = msgspec.msgpack.Encoder(enc_hook=pack_revealing).encode


def read_custom(custom: CustomType | ArrayType, value: Any, *, is_json: bool = False) -> Any:
    """Validate decoded built-in data and convert it to a custom type. Raises ValueError."""
    if isinstance(custom, ArrayType):
        return unpack_array(custom, value)
    if custom.wire_type in (bytes, str) and type(value) is custom.wire_type:
        return custom.decode(value)
    try:
        wire = (_json_reader if is_json else _reader)(custom.wire_type)(value)
    except MessageError as error:
        raise ValueError(f"invalid {custom.name}: {error.summary.removeprefix('the value: ')}") from None
    return custom.decode(wire)


@remembered
def _reader(wire_type: Any) -> Convert:
    plan = wire_codecs["native"](wire_type)

    def read(value: Any) -> Any:
        data = _encode(value)
        try:
            return plan.decode(data)
        except Exception as error:
            raise plan.decoding_error(error, data) from None

    return read


@remembered
def _json_reader(wire_type: Any) -> Convert:
    decode = wire_codecs["json"](wire_codecs["native"](wire_type))
    return lambda value: decode(msgspec.json.encode(value))


@functools.lru_cache(maxsize=4096)
def is_known_to_pydantic(cls: type) -> bool:
    """Return whether pydantic has its own JSON format for a registered class, which it then uses in models."""
    try:
        adapter_of(cls)
    except TypeError:
        return False
    return True


def _same(value: Any) -> Any:
    return value


def _at(step: str, convert: Convert, value: Any) -> Any:
    try:
        return convert(value)
    except PlacedError as error:
        raise error.within(step) from None


class InputConverter:
    """Builds functions that convert the custom types in decoded data, and leave everything else for pydantic."""

    def __init__(self, *, is_json: bool) -> None:
        self._is_json = is_json

    def of(self, declared: Any) -> Convert:
        """Return the function for a type. It raises PlacedError."""
        if not holds_custom(declared):
            return _same
        declared = unqualified(declared)
        if custom := custom_of(declared):
            is_pydantics = self._is_json and is_known_to_pydantic(custom.cls)
            return _same if is_pydantics else functools.partial(self._read, custom)
        if is_encoded(declared):
            return _same
        return functools.partial(_convert_with, functools.cache(lambda: self._build(bare(declared))))

    def _read(self, custom: CustomType | ArrayType, value: Any) -> Any:
        try:
            return read_custom(custom, value, is_json=self._is_json)
        except ValueError as error:
            raise PlacedError(str(error)) from None

    def _build(self, declared: Any) -> Convert:
        target, arguments = get_origin(declared) or declared, get_args(declared)
        if is_union(declared):
            return self._union([member for member in arguments if member is not type(None)])
        if getattr(target, "__pydantic_root_model__", False):
            return self.of(fields_of(declared)[0].type)
        if sort_of(target) == "named tuple":
            return _positions([self.of(field.type) for field in fields_of(declared)])
        if sort_of(target):
            return self._record(declared)
        if target is tuple and Ellipsis not in arguments:
            return _positions([*map(self.of, arguments)])
        return _entries(self.of(arguments[1])) if target in MAPS else _items(self.of(arguments[0]))

    def _record(self, declared: Any) -> Convert:
        converters: dict[str, Convert] = {}
        infos = getattr(declared, "model_fields", {})
        for field in fields_of(declared):
            convert, names = self.of(field.type), [field.name]
            if infos and custom_mode(declared, field.name):  # the field's serializer may have another format
                convert = functools.partial(_if_possible, convert)
            if infos and self._is_json:
                alias = infos[field.name].validation_alias
                names += [name for name in getattr(alias, "choices", [alias]) if isinstance(name, str)]
            converters |= dict.fromkeys(names, convert)

        def convert_fields(value: Any) -> Any:
            if not isinstance(value, dict):
                return value
            return {name: _at(f".{name}", converters.get(name, _same), part) for name, part in value.items()}

        return convert_fields

    def _union(self, members: list[Any]) -> Convert:
        choices = [(_matcher(member), self.of(member)) for member in members]

        def convert_member(value: Any) -> Any:
            if value is None:
                return None
            for matches, convert in choices:
                if len(choices) == 1 or matches(value):
                    return convert(value)
            return value

        return convert_member


def _convert_with(build: Callable[[], Convert], value: Any) -> Any:
    """Convert a value with a function that is built on first use, because its type may be recursive."""
    return build()(value)


def _if_possible(convert: Convert, value: Any) -> Any:
    try:
        return convert(value)
    except PlacedError:
        return value


def _matcher(member: Any) -> Callable[[Any], bool]:
    """Return a function that checks whether decoded data can belong to a member of a union."""
    member = bare(member)
    target = get_origin(member) or member
    if is_union(member):
        matchers = [*map(_matcher, get_args(member))]
        return lambda value: any(matches(value) for matches in matchers)
    if sort_of(target) in ("", "named tuple"):
        cls = dict if target in MAPS else list
        return lambda value: isinstance(value, cls) and holds_custom(member)
    tags: Mapping[str, list[Any]] = {
        field.name: [getattr(tag, "value", tag) for tag in get_args(bare(field.type))]
        for field in fields_of(member)
        if get_origin(bare(field.type)) is Literal
    }
    fields = dataclasses.fields(target) if sort_of(target) == "dataclass" else ()
    required = {
        field.name for field in fields if field.default is field.default_factory is dataclasses.MISSING
    }
    return lambda value: (
        isinstance(value, dict)
        and required <= value.keys()
        and all(value[name] in allowed for name, allowed in tags.items() if name in value)
    )


def _items(convert: Convert) -> Convert:
    def convert_items(value: Any) -> Any:
        if not isinstance(value, list):
            return value
        return [_at(f"[{place}]", convert, item) for place, item in enumerate(value)]

    return convert_items


def _positions(converters: list[Convert]) -> Convert:
    def convert_positions(value: Any) -> Any:
        if not isinstance(value, list) or len(value) > len(converters):
            return value
        return [_at(f"[{place}]", converters[place], item) for place, item in enumerate(value)]

    return convert_positions


def _entries(convert: Convert) -> Convert:
    def convert_entries(value: Any) -> Any:
        if not isinstance(value, dict):
            return value
        return {key: _at(f"[{key!r}]", convert, part) for key, part in value.items()}

    return convert_entries
