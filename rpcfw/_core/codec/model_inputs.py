"""Prepares a received value for pydantic by dropping unset fields and renaming fields to their aliases.

Both steps follow pydantic's core schema, so they also apply to nested models.
"""

from __future__ import annotations

import contextlib
import datetime
import functools
import math
from collections.abc import Callable, Iterator, Mapping
from typing import Annotated, Any, NamedTuple, get_args, get_origin

import msgspec

from rpcfw._core.codec.models import dump, pack_foreign, pack_revealing, packer_of, written_fields
from rpcfw._core.codec.pydantic_types import (
    adapter_of,
    first_path,
    holds_encoded,
    holds_messages,
    holds_secrets,
    is_adapted,
    member_schemas,
    nested_schemas,
    nested_types,
    sees_input,
)
from rpcfw._core.codec.structure import bare, fields_of, is_union, shape_of
from rpcfw._core.codec.unset import PREFIX, expose_marks, is_marked, without_marks
from rpcfw._core.codec.walker import Walker, same
from rpcfw._core.custom_types import custom_of
from rpcfw._core.hints.shape import PLAIN_FACTORIES, sort_of

Schema = Mapping[str, Any]
_SEQUENCES = ("list", "set", "frozenset", "tuple")
_RECORDS = ("model-fields", "typed-dict", "dataclass-args")
_EMPTY: tuple[Any, ...] = (None, "", b"", [], {})
_NESTED = (dict, list)
_ANY: Schema = {"type": "any"}
_encode = msgspec.msgpack.Encoder(enc_hook=pack_revealing).encode
"""Makes values comparable with received data."""
_encode_masked = msgspec.msgpack.Encoder(enc_hook=pack_foreign).encode


class _Walker:
    """Base class for transforming decoded data according to a pydantic core schema.

    It makes a recursive copy of the data. Subclasses define how the fields of each model are handled.
    """

    def __init__(self, schema: Schema) -> None:
        self._schema = schema
        self._definitions = {part["ref"]: part for part in nested_schemas(schema) if "ref" in part}
        self._resolved: dict[int, tuple[Schema, Schema]] = {}

    def _record(self, fields: Mapping[str, Schema], value: dict[Any, Any], owner: Schema) -> Any:
        raise NotImplementedError

    def _other(self, value: Any) -> Any:
        return value

    def _walk(self, schema: Schema, value: Any) -> Any:
        if not isinstance(value, _NESTED):
            return value
        schema, owner = self._resolve(schema)
        if "choices" in schema:
            schema, owner = self._choose(schema, value)
        kind = schema["type"]
        if isinstance(value, dict):
            if kind in _RECORDS:
                return self._record(_fields_in(schema), value, owner)
            if kind == "dict" and not any(map(is_marked, value)):
                inner = schema.get("values_schema", _ANY)
                return {key: self._walk(inner, part) for key, part in value.items()}
        elif items := _items_in(schema):
            return [self._walk(items[min(place, len(items) - 1)], part) for place, part in enumerate(value)]
        return self._other(value)

    def _resolve(self, schema: Schema) -> tuple[Schema, Schema]:
        """Strip the wrappers from a pydantic core schema."""
        # Returns the innermost schema and the schema of the class that it belongs to.
        if id(schema) not in self._resolved:
            self._resolved[id(schema)] = self._unwrap(schema)
        return self._resolved[id(schema)]

    def _unwrap(self, schema: Schema) -> tuple[Schema, Schema]:
        owner = _ANY
        while True:
            kind = schema["type"]
            if kind in ("model", "dataclass", "typed-dict"):
                owner = schema
            if kind == "definition-ref":
                schema = self._definitions[schema["schema_ref"]]
            elif kind == "chain":
                schema = schema["steps"][0]
            elif kind == "json-or-python":
                # the Python schema of a Sequence starts with an instance check
                schema = schema["json_schema"]
            elif kind != "json" and (inner := schema.get("schema") or schema.get("lax_schema")):
                schema = inner
            else:
                return schema, owner

    def _choose(self, union: Schema, value: Any) -> tuple[Schema, Schema]:
        """Return the union member that a value belongs to. Classes are distinguished by their Literal fields."""
        for member in member_schemas(union):
            schema, owner = self._resolve(member)
            if "choices" in schema:
                schema, owner = self._choose(schema, value)
            if isinstance(value, list):
                if _items_in(schema):
                    return schema, owner
            elif schema["type"] == "dict" or (schema["type"] in _RECORDS and _has_tags(schema, value)):
                return schema, owner
        return _ANY, _ANY


def _fields_in(schema: Schema) -> Mapping[str, Schema]:
    fields = schema["fields"]
    return fields if isinstance(fields, dict) else {field["name"]: field for field in fields}


def _items_in(schema: Schema) -> list[Schema]:
    if schema["type"] == "named-tuple":
        return [field["schema"] for field in schema["fields"]]
    items = schema.get("items_schema", _ANY) if schema["type"] in _SEQUENCES else []
    return items if isinstance(items, list) else [items]


def _tags_of(field: Schema) -> list[Any] | None:
    """Return the allowed values of a `Literal` field, or None if the field has another type."""
    while field["type"] != "literal":
        if field["type"] == "nullable" or "schema" not in field:
            return None
        field = field["schema"]
    return [getattr(tag, "value", tag) for tag in field["expected"]]


def _has_tags(schema: Schema, value: dict[Any, Any]) -> bool:
    for name, field in _fields_in(schema).items():
        tags = _tags_of(field)
        if schema["type"] == "dataclass-args" and field["schema"]["type"] != "default" and name not in value:
            return False  # required fields distinguish dataclasses
        if tags and value.get(name, value.get(PREFIX + name, tags[0])) not in tags:
            return False
    return True


class UnsetFields(_Walker):
    """Validates a received pydantic model, and gives it the same `model_fields_set` as the sender's model."""

    # If the value of an unset field equals the receiver's default, the field is omitted, so pydantic does not validate
    # it. Any other unset field, such as an ID from a default factory, is validated and then removed from
    # `model_fields_set`.

    def __init__(
        self, schema: Schema, validate: Callable[[Any], Any], validated: set[str] | None = None
    ) -> None:
        super().__init__(schema)
        self._validated = set[str]() if validated is None else validated  # the names of such fields
        self._validate = validate
        self._defaults: dict[tuple[int, bool], tuple[Any, tuple[Any, ...]]] = {}
        unions = (part for part in nested_schemas(schema) if "choices" in part)
        self._members = {
            self._resolve(each)[1].get("cls") for union in unions for each in member_schemas(union)
        }

    def __call__(self, value: Any) -> Any:
        """Validate decoded data with pydantic, and exclude unset fields from `model_fields_set`."""
        result = self._validate(self.given(value))
        forget_unset(result, value, self._validated)
        return result

    def given(self, value: Any) -> Any:
        """Return decoded data with ordinary names, and without the unset fields that have their default."""
        return self._walk(self._schema, value)

    def _other(self, value: Any) -> Any:
        return without_marks(value)

    def _record(self, fields: Mapping[str, Schema], value: dict[Any, Any], owner: Schema) -> Any:
        given = {}
        for key, part in value.items():
            name = key.removeprefix(PREFIX) if type(key) is str else key
            field = fields.get(name)
            if field is None:
                extras = self._resolve(owner)[0].get("extras_schema")
                given[name] = self._walk(extras, part) if extras else without_marks(part)
            elif (
                name == key
                or owner["type"] != "model"
                or not self._is_default(owner["cls"], name, field, part)
            ):
                given[name] = self._walk(field["schema"], part)
                if name != key:
                    self._validated.add(name)
        return given

    def _is_default(self, model: Any, name: str, field: Schema, value: Any) -> bool:
        default, forms = self._default_of(model, name, field, is_empty=value in _EMPTY)
        if not forms or value in forms:
            return bool(forms)
        comparable = _comparable(value, default)
        return any(_matches(comparable, form) for form in forms)

    def _default_of(
        self, model: Any, name: str, field: Schema, *, is_empty: bool
    ) -> tuple[Any, tuple[Any, ...]]:
        key = id(field), is_empty
        if key not in self._defaults:
            is_tag = model in self._members and _tags_of(field)  # a union needs it to select the model
            self._defaults[key] = (
                (None, ()) if is_tag else _sent_defaults(model, name, field["schema"], is_empty)
            )
        return self._defaults[key]


def _matches(data: Any, default: Any) -> bool:
    """Return whether data equals a default. It may lack the unset fields of nested models, as in protobuf."""
    if isinstance(data, dict) and isinstance(default, dict):
        return all(map(is_marked, default.keys() - data.keys())) and all(
            key in default and _matches(part, default[key]) for key, part in data.items()
        )
    if isinstance(data, list) and isinstance(default, list):
        return len(data) == len(default) and all(map(_matches, data, default))
    return data is default or bool(data == default)


def _comparable(data: Any, default: Any) -> Any:
    """Return a copy of data in which NaN equals NaN, and `Base64Bytes` are the same as text and as bytes.

    A list is sorted if `default` has a set in its place, because the order of a set differs between processes.
    """
    default = default.root if getattr(default, "__pydantic_root_model__", False) else default
    if isinstance(data, dict):
        if isinstance(default, Mapping):  # its keys may have been converted to text
            values = dict(zip(data, default.values(), strict=False)) | dict(default)
            return {key: _comparable(part, values.get(key)) for key, part in data.items()}
        names = {key: str(key).removeprefix(PREFIX) for key in data}
        known = (
            {each.name: each.attribute for each in fields_of(type(default))} if sort_of(type(default)) else {}
        )
        return {
            key: _comparable(part, getattr(default, known[names[key]], None) if names[key] in known else None)
            for key, part in data.items()
        }
    if isinstance(data, list):
        if isinstance(default, set | frozenset):
            return sorted((_comparable(item, next(iter(default), None)) for item in data), key=repr)
        parts = (
            default if isinstance(default, list | tuple) and len(default) == len(data) else [None] * len(data)
        )
        return [*map(_comparable, data, parts)]
    if isinstance(data, float) and math.isnan(data):
        return math.nan  # containers compare by identity first
    return data.decode("latin-1") if isinstance(data, bytes) else data


def _sent_defaults(model: Any, name: str, schema: Schema, is_empty: bool) -> tuple[Any, tuple[Any, ...]]:
    """Return the default of a pydantic field and the forms in which it arrives. A varying default has none."""
    # A custom default factory may have side effects, so it is called at most once, and only if the received value is
    # empty.
    from pydantic_core import to_jsonable_python

    factory = None if schema.get("default_factory_takes_data") else schema.get("default_factory")
    if not ("default" in schema or factory in PLAIN_FACTORIES or (factory and is_empty)):
        return None, ()
    declared, original, forms = model.model_fields[name].rebuild_annotation(), None, []
    with contextlib.suppress(Exception):  # a serializer may need other fields, so the value must be validated
        default = original = schema["default"] if factory is None else factory()
        encoders = (_encode, _encode_masked) if holds_secrets(declared) else (_encode,)
        with contextlib.suppress(Exception):  # a stored value skips the serializer
            forms += [_as_received(encode(default)) for encode in encoders]
        if not holds_messages(declared) and not holds_secrets(declared):
            with contextlib.suppress(ValueError):  # pydantic may have written the model in JSON mode
                forms.append(to_jsonable_python(default))
        if isinstance(default, datetime.datetime):
            forms.append(default.isoformat())
        if name in written_fields(model) and not model.__pydantic_decorators__.model_serializers:
            blank = object.__new__(model)
            blank.__setstate__({"__dict__": {name: default}, "__pydantic_fields_set__": set()})
            default = packer_of(model)(blank)[name]
        elif any(map(holds_encoded, nested_types(declared))):
            default = dump(
                adapter_of(declared).serializer, default, marks=True, mode="python", warnings=False
            )
        forms += [_as_received(encode(default)) for encode in encoders]
    return original, tuple(_comparable(form, original) for form in forms)


def _as_received(encoded: bytes) -> Any:
    return msgspec.msgpack.decode(expose_marks(encoded) or encoded)


def forget_unset(result: Any, value: Any, names: set[str]) -> None:
    """Remove the fields that the sender did not set from `model_fields_set`, in every nested pydantic model.

    Only `names` are removed. The other unset fields were omitted from the input, and a validator may reorder models.
    """
    if not names or not isinstance(value, _NESTED):
        return
    is_model = hasattr(result, "__pydantic_fields_set__")
    if is_model and result.__pydantic_root_model__:
        forget_unset(result.root, value, names)
        return
    pairs: Any = ()
    if isinstance(value, list):
        if isinstance(result, set | frozenset):
            by_content = {_content(item): item for item in value}
            pairs = [(item, by_content.get(_content(item))) for item in result]
        elif isinstance(result, list | tuple):
            pairs = _moved(result, value) or (
                zip(result, value, strict=True) if len(result) == len(value) else ()
            )
        elif isinstance(result, msgspec.Struct):  # its tag is first, and defaults at its end may be omitted
            items = value[bool(shape_of(type(result)).tag) :]
            pairs = zip(msgspec.structs.astuple(result), items, strict=False)
    elif isinstance(result, dict):
        if result.keys() == value.keys():
            pairs = [(result[key], part) for key, part in value.items()]
        elif len(result) == len(value):  # the keys were converted
            pairs = zip(result.values(), value.values(), strict=True)
    elif is_model or sort_of(type(result)):
        pairs = _forget_fields(result, value, names)
    for inner, part in pairs:
        forget_unset(inner, part, names)


def _moved(models: Any, data: list[Any]) -> list[tuple[Any, Any]]:
    """Pair models with their data by their scalar fields, if a validator has reordered or removed some of them."""
    if len(data) < 2 or not all(type(item) is dict for item in data):
        return []
    # The values have changed too.
    with contextlib.suppress(KeyError, AttributeError, TypeError, NotImplementedError):
        names = [key.removeprefix(PREFIX) for key, part in data[0].items() if not isinstance(part, _NESTED)]
        sent = [_encode([item.get(name, item.get(PREFIX + name)) for name in names]) for item in data]
        held = [_encode([getattr(model, name) for name in names]) for model in models]
        if sent != held:
            return [*zip(models, map(dict(zip(sent, data, strict=True)).__getitem__, held), strict=True)]
    return []


def _forget_fields(result: Any, value: dict[Any, Any], names: set[str]) -> Iterator[tuple[Any, Any]]:
    given: set[str] = getattr(result, "__pydantic_fields_set__", set())
    fields = fields_of(type(result)) if isinstance(result, msgspec.Struct) else ()
    attributes = {field.name: field.attribute for field in fields}
    for key, part in value.items():
        if type(key) is str:
            name = key.removeprefix(PREFIX)
            if name != key and name in names:
                given.discard(name)
            if isinstance(part, _NESTED):
                yield getattr(result, attributes.get(name, name), None), part


def _content(item: Any) -> bytes:
    return _encode(without_marks(msgspec.msgpack.decode(_encode(item))))


class Layout(NamedTuple):
    """Where a list or map may have unset fields, and how their defaults are encoded.

    With a layout, the C extension removes such fields from a message, which pydantic then validates directly. Any other
    message goes through `UnsetFields`, which has the same result. No field is removed from a part without a layout.
    """

    # item: The layout of a list's items.
    # value: The layout of a dict's values.
    # fields: The name of each field of a record, the encoded forms of its default, and its layout.

    item: Layout | None
    value: Layout | None
    fields: list[tuple[bytes, tuple[bytes, ...], Layout | None]]


def layout_of(declared: Any, known: dict[type, Layout] | None = None) -> Layout | None:
    """Return the layout of a type. `known` has the classes that were already visited."""
    known = {} if known is None else known
    origin, parts = get_origin(declared), get_args(declared)
    if sort_of(declared) == "model":
        with contextlib.suppress(Exception):  # it is not complete, which only matters once it is received
            schema = adapter_of(declared).core_schema
            return _ModelLayouts(schema, same).layout_of(schema, {})
        return None
    if is_adapted(declared) or sees_input(declared) or custom_of(declared):
        return None
    if is_union(declared):
        members = [part for part in parts if part is not type(None)]
        return layout_of(members[0], known) if len(members) == 1 else None
    if origin is Annotated:
        return layout_of(parts[0], known)
    if origin in (list, dict) and parts:
        inner = layout_of(parts[-1], known)
        return Layout(inner, None, []) if origin is list else Layout(None, inner, [])
    if sort_of(declared) not in ("struct", "dataclass") or hasattr(declared, "__pydantic_validator__"):
        return None
    if declared not in known:
        layout = known[declared] = Layout(None, None, [])
        for field in fields_of(declared):
            if (inner := layout_of(field.type, known)) is not None:
                layout.fields.append((field.name.encode(), (), inner))
    return known[declared]


class _ModelLayouts(UnsetFields):
    """Follows a core schema as `UnsetFields` does, except into unions and tuples, where that depends on the value."""

    def layout_of(self, schema: Schema, known: dict[tuple[int, int], Layout | None]) -> Layout | None:
        schema, owner = self._resolve(schema)
        key = id(schema), id(owner)
        if key in known:
            return known[key]
        known[key] = None  # the schema may be recursive
        if len(items := _items_in(schema)) == 1:
            known[key] = Layout(self.layout_of(items[0], known), None, [])
        elif schema["type"] == "dict" and "values_schema" in schema:
            known[key] = Layout(None, self.layout_of(schema["values_schema"], known), [])
        elif schema["type"] in _RECORDS:
            layout = known[key] = Layout(None, None, [])
            for name, field in _fields_in(schema).items():
                defaults = (
                    self._encoded_defaults(owner["cls"], name, field) if owner["type"] == "model" else ()
                )
                if (inner := self.layout_of(field["schema"], known)) is not None or defaults:
                    layout.fields.append((name.encode(), defaults, inner))
        return known[key]

    def _encoded_defaults(self, model: Any, name: str, field: Schema) -> tuple[bytes, ...]:
        """Return msgpack values for which `_is_default` is true. A custom default factory is not called."""
        default, forms = self._default_of(model, name, field, is_empty=False)
        found = set[bytes]()
        for form in (default, *forms) if forms else ():
            with contextlib.suppress(Exception):  # only the field's serializer can encode it
                if self._is_default(model, name, field, _as_received(encoded := _encode(form))):
                    found.add(encoded)
        return tuple(found)


class Unmarked(Walker):
    """Applies `UnsetFields.given` to the data of the models in any type."""

    def __init__(self) -> None:
        super().__init__()
        self.validated: set[str] = set()

    def of(self, declared: Any) -> Callable[[Any], Any]:
        if sort_of(bare(declared)) == "model":
            return UnsetFields(adapter_of(bare(declared)).core_schema, same, self.validated).given
        return self.inside(declared) if holds_messages(declared) else same


class Aliases(_Walker):
    """Renames the keys of a decoded value from field names to the aliases that pydantic expects."""

    def __call__(self, value: Any) -> Any:
        """Return decoded data with each field name replaced by the field's pydantic validation alias."""
        return self._walk(self._schema, value)

    def _record(self, fields: Mapping[str, Schema], value: dict[Any, Any], owner: Schema) -> Any:
        config = owner.get("config", {})
        given = {key: part for key, part in value.items() if key not in fields}
        for name, field in fields.items():
            if name in value:
                alias = field.get("validation_alias") if config.get("validate_by_alias", True) else None
                is_named = owner.get("custom_init") and name in _parameters_of(owner["cls"])
                path = [name] if alias is None or is_named else first_path(alias)
                given = _put(given, path, self._walk(field["schema"], value[name]))
        return given


@functools.lru_cache(maxsize=4096)
def _parameters_of(cls: Any) -> frozenset[str]:
    """Return the named parameters of a pydantic model's custom `__init__` method."""
    code = getattr(cls.__init__, "__code__", None)
    return frozenset(code.co_varnames[1 : code.co_argcount + code.co_kwonlyargcount] if code else ())


def _put(container: Any, path: list[Any], value: Any) -> Any:
    """Store a value in a container at the location given by an `AliasPath`, and return the container."""
    if not path:
        return value
    step = path[0]
    if isinstance(step, int):
        container = container if isinstance(container, list) else []
        container += [None] * (max(step + 1, -step) - len(container))
        container[step] = _put(container[step], path[1:], value)
    else:
        container = container if isinstance(container, dict) else {}
        container[step] = _put(container.get(step), path[1:], value)
    return container


def needs_aliases(schema: Schema) -> bool:
    """Return whether a model's input must use field aliases instead of field names.

    pydantic ignores `by_name=True` in models that have a custom `__init__`.
    """
    parts = list(nested_schemas(schema))
    return any("validation_alias" in part for part in parts) and any(
        part.get("custom_init") for part in parts
    )
