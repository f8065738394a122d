"""Gives a received pydantic model the same `model_fields_set` as the sender's.

An unset field arrives with its value and a mark. If the value equals the receiver's default, the field is removed from
the input, so pydantic does not validate it. Any other unset field, such as an ID from a default factory, is validated,
and removed from `model_fields_set` afterwards.

In decoded data, the mark is `PREFIX` at the start of the field's name; see `common.marks`.

The field of a default factory therefore counts as set while validators run. Inside an `Iterable` field, it stays set.

A default can be a sentinel object. JSON cannot represent an arbitrary one, so the field must be set before the model
is returned over HTTP, as in FastAPI. No protocol can send an unset sentinel that a `model_serializer` leaves in its
output.
"""

import contextlib
import datetime
import math
from collections.abc import Iterable, Iterator, Mapping
from typing import Any, NamedTuple

import msgspec

from rpcfw._core.codec.common.core_schemas import (
    Schema,
    adapter_of,
    field_schemas,
    member_schemas,
    nested_schemas,
    schema_of,
)
from rpcfw._core.codec.common.dumping import dump
from rpcfw._core.codec.common.functions import Convert, same
from rpcfw._core.codec.common.marks import PREFIX, expose_marks, is_marked, unmarked, without_marks
from rpcfw._core.codec.common.packing import encode_revealing, encode_value, packer_of
from rpcfw._core.codec.common.walker import Walker
from rpcfw._core.codec.receive.schema_walker import RECORDS, SchemaWalker, item_schemas, literal_values
from rpcfw._core.hints.shape import PLAIN_FACTORIES, class_kind_of
from rpcfw._core.tree import Model, Node, Record, Union, node_of
from rpcfw._core.tree.classes import decorators_of
from rpcfw._core.tree.model_fields import written_fields
from rpcfw._core.tree.traits import has_encoding, holds_messages, holds_secrets, serializers_of
from rpcfw._core.tree.unions import VALUE_KEY, is_untagged, member_names, named_member

_EMPTY: tuple[object, ...] = (None, "", b"", [], {})
_Pairs = Iterable[tuple[object, object]]
"""Parts of a validated value, each with the data that it was created from."""


class _Default(msgspec.Struct, frozen=True):
    """The default of a field, and the forms in which it can arrive. A default that varies has no forms."""

    value: object = None
    forms: tuple[object, ...] = ()


class UnsetFields(SchemaWalker):
    """Removes the marks from the data of a model, and the unset fields that have their default.

    Attributes:
        kept_names: The names of the unset fields that have been left in some data. Pass them to `forget_unset`.
    """

    def __init__(self, schema: Schema, kept_names: set[str] | None = None) -> None:
        super().__init__(schema)
        self.kept_names = set[str]() if kept_names is None else kept_names
        self._defaults: dict[tuple[int, bool], _Default] = {}
        # Collect the classes that are members of unions, because `_default_of` must keep their tags in the data.
        unions = (part for part in nested_schemas(schema) if "choices" in part)
        self._union_classes = {
            self.resolve(each)[1].get("cls") for union in unions for each in member_schemas(union)
        }

    def around(self, validate: Convert) -> Convert:
        """Return a function that validates marked data, and restores `model_fields_set` in the result."""

        def validate_marked(data: object) -> object:
            result = validate(self.convert(data))
            forget_unset(result, data, self.kept_names)
            return result

        return validate_marked

    def _other(self, value: object) -> object:
        return without_marks(value)

    def _record(self, fields: dict[str, Schema], value: dict[object, object], owner: Schema) -> object:
        given = {}
        for key, part in value.items():
            name = unmarked(key)
            if not isinstance(name, str) or name not in fields:
                extras = self.resolve(owner)[0].get("extras_schema")
                given[name] = self._walk(extras, part) if extras else without_marks(part)
                continue
            if name != key:  # the field is marked as unset
                if owner["type"] == "model" and self._is_default(owner["cls"], name, fields[name], part):
                    continue
                self.kept_names.add(name)
            given[name] = self._walk(fields[name]["schema"], part)
        return given

    def _is_default(self, model: type, name: str, field: Schema, value: object) -> bool:
        # A custom default factory may have side effects, such as advancing an ID counter. It is only called if the
        # received value is empty, to recognize a default such as `lambda: []`, and its result is cached.
        is_empty = isinstance(value, str | bytes | list | dict | None) and value in _EMPTY
        default = self._default_of(model, name, field, calls_factory=is_empty)
        if not default.forms:
            return False
        if value in default.forms:
            return True
        comparable = _comparable(value, default.value)
        return any(_matches(comparable, form) for form in default.forms)

    def _default_of(self, model: type, name: str, field: Schema, *, calls_factory: bool) -> _Default:
        key = id(field), calls_factory
        if key not in self._defaults:
            # A union needs the tag to select the model.
            is_tag = model in self._union_classes and literal_values(field)
            self._defaults[key] = (
                _Default() if is_tag else _read_default(model, name, field["schema"], calls_factory)
            )
        return self._defaults[key]


def _read_default(cls: type, name: str, schema: Schema, calls_factory: bool) -> _Default:
    factory = None if schema.get("default_factory_takes_data") else schema.get("default_factory")
    if not ("default" in schema or factory in PLAIN_FACTORIES or (factory and calls_factory)):
        return _Default()
    model = node_of(cls)
    assert isinstance(model, Model)
    default = None
    forms = []
    # A serializer may fail here, because it needs other fields. Its form of the default is then not recognized, and is
    # validated like any other value.
    with contextlib.suppress(Exception):
        default = factory() if factory else schema["default"]
        for form in _sent_forms(model, name, default):
            forms.append(_comparable(form, default))  # noqa: PERF401  # the forms before an error still count
    return _Default(default, tuple(forms))


def _sent_forms(model: Model, name: str, default: object) -> Iterator[object]:
    """Yield the data that a receiver can get for the default of a field."""
    from pydantic_core import to_jsonable_python

    node = next(field.node for field in model.fields if field.name == name)
    encoders = (encode_revealing, encode_value) if holds_secrets(node) else (encode_revealing,)
    # A stored value skips the serializer, so the default can arrive as it is, provided that it can be encoded.
    with contextlib.suppress(Exception):
        yield from [_as_received(encode(default)) for encode in encoders]
    if not holds_messages(node) and not holds_secrets(node):
        # The sender may have written the model in pydantic's JSON mode. A default without a JSON form is skipped.
        with contextlib.suppress(ValueError):
            yield to_jsonable_python(default)
    # A stored value has a datetime with a UTC offset as text.
    if isinstance(default, datetime.datetime):
        yield default.isoformat()
    # Run the field's serializer on an instance that only has this field. That is impossible for a SQLModel table,
    # because SQLAlchemy cannot read its other columns.
    if (
        name in written_fields(model)
        and not decorators_of(model.cls).model_serializers
        and not model.is_table
    ):
        blank = object.__new__(model.cls)
        blank.__setstate__({"__dict__": {name: default}, "__pydantic_fields_set__": set()})
        default = packer_of(model)(blank)[name]
    elif node.holds(has_encoding) or node.holds(serializers_of):
        default = dump(adapter_of(node).serializer, default, marks=True, mode="python", warnings=False)
    yield from [_as_received(encode(default)) for encode in encoders]


def _as_received(encoded: bytes) -> object:
    return msgspec.msgpack.decode(expose_marks(encoded) or encoded)


def _matches(data: object, default: object) -> bool:
    """Return whether data equals a default. It may lack the unset fields of nested models, as in protobuf."""
    if isinstance(data, dict) and isinstance(default, dict):
        lacks_only_unset = all(map(is_marked, default.keys() - data.keys()))
        return lacks_only_unset and all(key in default and _matches(data[key], default[key]) for key in data)
    if isinstance(data, list) and isinstance(default, list):
        return len(data) == len(default) and all(map(_matches, data, default, strict=False))
    return data is default or bool(data == default)


def _comparable(data: object, default: object) -> object:
    """Return a copy of data in which NaN equals NaN, and `Base64Bytes` are the same as text and as bytes.

    A list is sorted if `default` has a set in its place, because the order of a set differs between processes.
    """
    if named := named_member(data):
        _, data = named
    if getattr(default, "__pydantic_root_model__", False):
        default = vars(default)["root"]
    if isinstance(data, dict):
        parts = _parts_by_key(data, default)
        return {key: _comparable(part, parts.get(key)) for key, part in data.items()}
    if isinstance(data, list):
        if isinstance(default, set | frozenset):
            return sorted((_comparable(item, next(iter(default), None)) for item in data), key=repr)
        if isinstance(default, list | tuple) and len(default) == len(data):
            return list(map(_comparable, data, default, strict=False))
        return [_comparable(item, None) for item in data]
    if isinstance(data, datetime.timedelta):  # from protobuf; msgpack has it as text
        return msgspec.to_builtins(data)
    if isinstance(data, float) and math.isnan(data):
        return math.nan  # containers compare by identity first
    return data.decode("latin-1") if isinstance(data, bytes) else data


def _parts_by_key(data: dict[object, object], default: object) -> dict[object, object]:
    """Return the part of a default that belongs to each key of some data."""
    # A key may have become text, such as "1" for 1, so pair the entries by position first. If a key also exists in the
    # default, the entry with that key takes precedence.
    if isinstance(default, Mapping):
        return dict(zip(data, default.values(), strict=False)) | dict(default)
    attributes = _attributes_of(default)
    return {
        key: getattr(default, attributes[unmarked(key)], None) for key in data if unmarked(key) in attributes
    }


def _attributes_of(value: object) -> dict[object, str]:
    """Return the attribute for each name on the wire, if a value is an instance of a class with fields."""
    node = node_of(type(value))
    return {field.name: field.attribute for field in node.fields} if isinstance(node, Record) else {}


def forget_unset(result: Any, data: object, names: set[str]) -> None:
    """Remove the fields that the sender did not set from `model_fields_set`, in every nested pydantic model.

    Only `names` are removed. The other unset fields were omitted from the input, so they are already correct. Leaving
    them alone is safer, because a model may be paired with the wrong data if a validator has reordered a list.
    """
    if not names or not isinstance(data, dict | list):
        return
    pairs: _Pairs = ()
    if named := named_member(data):
        pairs = [(result, named[1])]
    elif getattr(result, "__pydantic_root_model__", False):
        pairs = [(result.root, data)]
    elif isinstance(data, list):
        pairs = _paired_items(result, data)
    elif isinstance(result, dict) and result.keys() == data.keys():
        pairs = [(result[key], part) for key, part in data.items()]
    elif isinstance(result, dict) and len(result) == len(data):  # the keys were converted
        pairs = zip(result.values(), data.values(), strict=True)
    elif class_kind_of(type(result)):
        pairs = _forget_fields(result, data, names)
    for inner, part in pairs:
        forget_unset(inner, part, names)


def _forget_fields(result: object, data: dict[object, object], names: set[str]) -> _Pairs:
    """Update `model_fields_set` of one object, and yield its nested values with their data."""
    given: set[str] = getattr(result, "__pydantic_fields_set__", set())
    attributes = _attributes_of(result) if isinstance(result, msgspec.Struct) else {}
    for key, part in data.items():
        if type(key) is str:
            name = key.removeprefix(PREFIX)
            if name != key and name in names:
                given.discard(name)
            if isinstance(part, dict | list):
                yield getattr(result, attributes.get(name, name), None), part


def _paired_items(result: object, data: list[Any]) -> _Pairs:
    if isinstance(result, set | frozenset):
        by_content = {_content_key(item): item for item in data}
        return [(item, by_content.get(_content_key(item))) for item in result]
    if isinstance(result, list | tuple):
        if pairs := _paired_if_reordered(result, data):
            return pairs
        return zip(result, data, strict=True) if len(result) == len(data) else ()
    if isinstance(result, msgspec.Struct):  # its tag is first, and defaults at its end may be omitted
        fields = data if result.__struct_config__.tag is None else data[1:]
        return zip(msgspec.structs.astuple(result), fields, strict=False)
    return ()


def _paired_if_reordered(models: Iterable[object], data: list[Any]) -> list[tuple[object, object]]:
    """Pair models with their data by their scalar fields, if a validator has reordered or removed some of them.

    An empty list means that the order is unchanged, or that the models cannot be paired in this way.
    """
    if len(data) < 2 or not all(type(item) is dict for item in data):
        return []
    # These errors mean that a serializer has changed values too.
    with contextlib.suppress(KeyError, AttributeError, TypeError, NotImplementedError):
        names = [
            key.removeprefix(PREFIX) for key, part in data[0].items() if not isinstance(part, dict | list)
        ]
        sent = [
            encode_revealing([item.get(name, item.get(PREFIX + name)) for name in names]) for item in data
        ]
        held = [encode_revealing([getattr(model, name) for name in names]) for model in models]
        if sent != held:
            by_scalars = dict(zip(sent, data, strict=True))
            return [(model, by_scalars[scalars]) for model, scalars in zip(models, held, strict=True)]
    return []


def _content_key(item: object) -> bytes:
    """Return a key that is equal for an item of a set and for the data that it was created from."""
    return encode_revealing(without_marks(msgspec.msgpack.decode(encode_revealing(item))))


class UnsetFieldsAnywhere(Walker):
    """Applies `UnsetFields` to the data of the models in any type."""

    def __init__(self) -> None:
        self.kept_names: set[str] = set()

    def of(self, node: Node) -> Convert:
        """Return the function for a type."""
        if isinstance(node, Model):
            return UnsetFields(schema_of(node.bare), self.kept_names).convert
        return self.inside(node) if holds_messages(node) else same

    def union(self, node: Union) -> Convert:
        """Return the function for a union.

        An untagged union can arrive as a map with a member's name and its value. If no member has exactly that name,
        the marks remain. The caller in `constraints.py` removes them, and passes their names to `forget_unset`.
        """
        convert = super().union(node)
        names = member_names(node) if is_untagged(node) else ()
        by_name = dict(zip(names, map(self.of, node.members), strict=False))

        def convert_member(data: Any) -> object:
            if (named := named_member(data)) is None:
                return convert(data)
            name, content = named
            return data | {VALUE_KEY: by_name.get(name, same)(content)}

        return convert_member


def marked_names(data: object) -> set[str]:
    """Return the names of the fields that are marked as unset, at any depth of some data."""
    names, pending = set[str](), [data]
    while pending:
        part = pending.pop()
        if type(part) is dict:
            names.update(key.removeprefix(PREFIX) for key in part if is_marked(key))
            pending += part.values()
        elif type(part) is list:
            pending += part
    return names


class DefaultsMap(NamedTuple):
    """Where a list or map may have unset fields, and how their defaults are encoded.

    With it, the C extension removes such fields from a message, which pydantic then validates directly. Any other
    message goes through `UnsetFields`, which has the same result. No field is removed from a part without a map.

    Attributes:
        item: The map of a list's items.
        value: The map of a dict's values.
        fields: The name of each field of a record, the encoded forms of its default, and its map.
    """

    item: DefaultsMap | None
    value: DefaultsMap | None
    fields: list[tuple[bytes, tuple[bytes, ...], DefaultsMap | None]]


class ModelDefaults(UnsetFields):
    """Builds the `DefaultsMap` of a model from its core schema, and stores it in `root`.

    The map omits unions and tuples with several item types, because it can only describe one type for each place.
    """

    def __init__(self, schema: Schema) -> None:
        super().__init__(schema)
        self._maps: dict[tuple[int, int], DefaultsMap | None] = {}
        self.root = self._map_of(schema)

    def _map_of(self, schema: Schema) -> DefaultsMap | None:
        schema, owner = self.resolve(schema)
        key = id(schema), id(owner)
        if key in self._maps:
            return self._maps[key]
        self._maps[key] = None  # the schema may be recursive
        if len(items := item_schemas(schema)) == 1:
            self._maps[key] = DefaultsMap(self._map_of(items[0]), None, [])
        elif schema["type"] == "dict" and "values_schema" in schema:
            self._maps[key] = DefaultsMap(None, self._map_of(schema["values_schema"]), [])
        elif schema["type"] in RECORDS:
            record = self._maps[key] = DefaultsMap(None, None, [])
            for name, field in field_schemas(schema).items():
                defaults = (
                    self._encoded_defaults(owner["cls"], name, field) if owner["type"] == "model" else ()
                )
                if (inner := self._map_of(field["schema"])) is not None or defaults:
                    record.fields.append((name.encode(), defaults, inner))
        return self._maps[key]

    def _encoded_defaults(self, model: type, name: str, field: Schema) -> tuple[bytes, ...]:
        """Return msgpack values for which `_is_default` is true. A custom default factory is not called."""
        default = self._default_of(model, name, field, calls_factory=False)
        if not default.forms:
            return ()
        found = set[bytes]()
        for form in (default.value, *default.forms):
            with contextlib.suppress(Exception):  # only the field's serializer can encode it
                encoded = encode_revealing(form)
                if self._is_default(model, name, field, _as_received(encoded)):
                    found.add(encoded)
        return tuple(found)
