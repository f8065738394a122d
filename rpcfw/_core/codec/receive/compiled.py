"""Determines which types the C extension can decode.

The supported types are dataclasses and pydantic models whose fields are scalars, lists or other such classes.
Fields of models may also have constraints, or types such as enums and dates, which pydantic validates one by one.
They may also be dicts with text keys, or have validators that receive only the validated value.
"""

import dataclasses
import datetime
import enum
import functools
import inspect
from typing import Any, NamedTuple

import msgspec

from rpcfw._core.codec.common.core_schemas import Schema, definitions_in, is_strict, member_schemas, schema_of
from rpcfw._core.codec.common.functions import Convert, same, then
from rpcfw._core.hints.shape import REQUIRED
from rpcfw._core.speedups import choice
from rpcfw._core.tree import Items, Model, Node, PydanticClass, Record, Scalar, Union, node_of, per_node
from rpcfw._core.tree.model_fields import serializer_mode
from rpcfw._core.tree.traits import is_unknown_to_pydantic
from rpcfw._core.tree.unions import is_untagged

_SCALARS = {type(None): 1, bool: 2, int: 4, float: 8, str: 16, bytes: 32}
"""Bit flags for the scalar types. They must match `records.c`."""
_DICT = 128
"""The bit flag that makes `Shape.item` describe the values of a dict."""
_INT_AS_FLOAT = 256
"""The bit flag that converts an integer to a float, as msgspec does, unless integers are allowed too."""
_TIMESTAMP = 64
"""The bit flag for a msgpack timestamp, which `Shape.validate` receives as encoded bytes."""
_decode_timestamp = msgspec.msgpack.Decoder(datetime.datetime).decode
MAX_FIELDS = 64
"""The maximum number of fields in a class, because `records.c` tracks them in a 64-bit mask."""
_MAX_NODES = 1000
"""The maximum number of nodes in a `Shape` tree.

A class appears once for each field that uses it, so the tree could otherwise grow exponentially.
"""


class Shape(NamedTuple):
    """A description of a type's fields and items, from which the C extension builds a decoder.

    Attributes:
        scalars: The bit flags of the allowed scalar types.
        item: The shape of a list's items.
        cls: The dataclass or model.
        fields: The name and shape of each field.
        state: The state that a model instance stores in addition to its fields, as pairs of slot and value.
        validate: Validates and converts any value except None.
        is_arguments: Whether `cls` holds the arguments of a call, and is called with them.
    """

    scalars: int = 0
    item: Shape | None = None
    cls: type | None = None
    fields: tuple[tuple[str, Shape], ...] = ()
    state: tuple[tuple[object, object], ...] = ()
    validate: Convert | None = None
    is_arguments: bool = False


def quick_decoder(node: Node, decode: Convert, *, is_arguments: bool = False) -> Convert:
    """Return the C extension's faster decoder if it supports the type, and `decode` otherwise.

    `is_arguments` says that the type is the Struct for the arguments of a call.
    """
    if choice.records is None or node.holds(is_untagged):
        return decode
    budget = _Budget()
    try:
        shape = _shape_of_arguments(node, budget) if is_arguments else _shape_of(node, (), budget)
    except _UnsupportedError:
        return decode
    parts = [part for _, part in shape.fields] if is_arguments else [shape]
    # The C decoder is only faster than msgspec for classes and lists of classes.
    if not any(part.cls or (part.item and part.item.cls) for part in parts):
        return decode
    quick: Convert = choice.records.Decoder(shape, decode)
    if (trial := _without_user_code(shape)) == shape:
        return quick
    # If the C decoder fails halfway, `decode` starts again, and the user's validators would run twice. So a trial
    # run without the validators first shows whether the C decoder can handle the message.
    try_decode = choice.records.Decoder(trial, lambda data: None)
    return lambda data: decode(data) if try_decode(data) is None else quick(data)


class _AfterValidator(functools.partial[object]):
    """A user's validator as `Shape.validate`. `built_in_part` is the validation that precedes it."""

    built_in_part: Convert | None = None


def _without_user_code(shape: Shape) -> Shape:
    """Return a shape that accepts the same messages if the user's validators do."""
    validate = shape.validate
    return shape._replace(
        item=shape.item and _without_user_code(shape.item),
        fields=tuple((name, _without_user_code(part)) for name, part in shape.fields),
        validate=validate.built_in_part if isinstance(validate, _AfterValidator) else validate,
    )


@per_node
def model_shape(model: Model) -> Shape | None:
    """Return the shape of a pydantic model, or None unless the C extension can validate it without the user's code.

    `_protocols/protobuf/compiled.py` uses the shape to decode the model from protobuf.
    """
    try:
        shape = _ModelReader(_Budget()).shape_of(model)
    except _UnsupportedError:
        return None
    return shape if _without_user_code(shape) == shape else None


class _UnsupportedError(Exception):
    """Raised when the C extension cannot decode a type, so the regular decoder must be used."""


class _Budget:
    """Limits the size of one `Shape` tree."""

    def __init__(self) -> None:
        self._nodes = 0

    def count_node(self) -> None:
        self._nodes += 1
        if self._nodes > _MAX_NODES:
            raise _UnsupportedError


def _shape_of_arguments(node: Node, budget: _Budget) -> Shape:
    assert isinstance(node, Record)
    is_positional = len(node.cls.__match_args__) == len(node.fields)
    if not is_positional or len(node.fields) > MAX_FIELDS:
        raise _UnsupportedError
    fields = tuple((field.name, _shape_of(field.node, (), budget)) for field in node.fields)
    return Shape(cls=node.cls, fields=fields, is_arguments=True)


def _shape_of(node: Node, enclosing: tuple[Node, ...], budget: _Budget) -> Shape:
    """Describe a type for the C extension's decoder. `enclosing` holds the classes around it."""
    budget.count_node()
    if node.wrapped or node in enclosing:  # a wrapper may add constraints
        raise _UnsupportedError
    match node:
        case Scalar() if node.cls is float:
            return Shape(_SCALARS[float] | _INT_AS_FLOAT)
        case Scalar() if node.cls in _SCALARS:
            return Shape(_SCALARS[node.cls])
        case Items() if node.cls is list:
            return Shape(item=_shape_of(node.item, enclosing, budget))
        case Union():
            return _union_of([_shape_of(child, enclosing, budget) for child in node.children])
        case Model():
            return _ModelReader(budget).shape_of(node)
        case Record(class_kind="dataclass", arguments=()) if not isinstance(
            node, PydanticClass
        ) and is_simple(node.cls):
            fields = [
                (field.name, _shape_of(field.node, (*enclosing, node), budget)) for field in node.fields
            ]
            return Shape(cls=node.cls, fields=tuple(fields))
    raise _UnsupportedError


def _union_of(parts: list[Shape]) -> Shape:
    """Merge the shapes of a union's members. The C decoder supports at most one collection and one class."""
    scalars, item, record = 0, None, Shape()
    for part in parts:
        if (item and part.item) or (record.cls and part.cls):
            raise _UnsupportedError
        scalars |= part.scalars
        item = item or part.item
        record = record if record.cls else part
    if record.cls and scalars & _DICT:  # a class and a dict are both maps on the wire
        raise _UnsupportedError
    return record._replace(scalars=scalars, item=item)


def is_simple(cls: type) -> bool:
    """Return whether a class's constructor only assigns the fields and runs no other code."""
    fields = dataclasses.fields(cls)
    return (
        0 < len(fields) <= MAX_FIELDS
        and all(field.init for field in fields)
        and inspect.getattr_static(cls, "__new__") is object.__new__
        and not hasattr(cls, "__post_init__")
        and not hasattr(cls, "__del__")  # it would run for discarded objects
        and not inspect.isabstract(cls)
    )


# ------------------------------------------------------------------------------------------------ pydantic models

_SCALAR_KINDS = {"none": 1, "bool": 2, "int": 4, "float": 8, "str": 16, "bytes": 32}
"""The bit flag of each scalar type, keyed by its name in pydantic's core schema."""
_CONVERTED_KINDS = {
    **dict.fromkeys(("date", "time", "timedelta", "decimal", "uuid"), _SCALARS[str]),
    "datetime": _SCALARS[str] | _TIMESTAMP,
    "enum": _SCALARS[str] | _SCALARS[int],
}
"""The types that pydantic creates from scalars, with the bit flags of those scalars."""
_CONSTRAINTS = frozenset(
    {"gt", "ge", "lt", "le", "multiple_of", "allow_inf_nan", "min_length", "max_length", "pattern"}
)
"""The core schema keys that may reject a value, but never change it."""
_COMMON_KEYS = frozenset({"type", "schema", "ref", "metadata", "serialization", "strict"})
"""The keys that are harmless in every kind of core schema."""
_HARMLESS_KEYS = {
    **dict.fromkeys((*_SCALAR_KINDS, "nullable"), _COMMON_KEYS),
    "union": _COMMON_KEYS | {"choices"},
    "list": _COMMON_KEYS | {"items_schema"},
    "dict": _COMMON_KEYS | {"keys_schema", "values_schema"},
    "function-after": _COMMON_KEYS | {"function"},
    "default": _COMMON_KEYS
    | {"default", "default_factory", "default_factory_takes_data", "validate_default"},
    "definitions": _COMMON_KEYS | {"definitions"},
    "definition-ref": _COMMON_KEYS | {"schema_ref"},
    "model": _COMMON_KEYS | {"cls", "config", "custom_init", "frozen", "generic_origin", "root_model"},
    "model-fields": _COMMON_KEYS | {"computed_fields", "fields", "model_name"},
    "model-field": _COMMON_KEYS
    | {"frozen", "serialization_alias", "serialization_exclude", "validation_alias"},
    "config": _COMMON_KEYS
    | {"title", "extra_fields_behavior", "from_attributes", "revalidate_instances", "validate_default"}
    | {"hide_input_in_errors", "serialize_by_alias", "validate_by_alias", "validate_by_name"},
}
"""The core schema keys that do not affect values that have exactly their declared types."""


class _ModelReader:
    """Converts pydantic core schemas to type descriptions for the C extension's decoder.

    The only code of the user that the C extension runs is an "after" validator of a value that contains no model.
    Models with other validators, and unrecognized schemas, are left to pydantic.
    """

    def __init__(self, budget: _Budget) -> None:
        self._budget = budget
        self._definitions: dict[str, Schema] = {}
        self._is_strict = False
        self._conversions = 0  # the number of parts so far whose type is in `_CONVERTED_KINDS`
        self._has_dicts_or_validators = False
        self._has_plain_defaults = True

    def shape_of(self, model: Model) -> Shape:
        """Describe a pydantic model for the C extension's decoder. Raises _UnsupportedError if that is not possible."""
        try:
            schema = schema_of(model)
        except TypeError as error:  # such as a name that is defined later
            raise _UnsupportedError from error
        self._is_strict = is_strict(schema)
        self._definitions = definitions_in(schema)
        shape = self._shape_in(schema, ())
        # A model with a dict or a user's validator is left to pydantic in two cases:
        # 1. A default is not plain. An unset field is sent with its default, which the C decoder treats like any other
        #    value. That could run a validator on the default, or change the items of a default dict.
        # 2. The model contains a custom type or a Struct. `models._ModelInput` creates the values of these types, and
        #    the C decoder skips that step.
        if self._has_dicts_or_validators and (
            not self._has_plain_defaults or model.holds(is_unknown_to_pydantic)
        ):
            raise _UnsupportedError
        return shape

    def _shape_in(self, schema: Schema, enclosing: tuple[str, ...]) -> Shape:
        """Convert a core schema. `enclosing` holds the names of the definitions around it, to detect recursion."""
        self._budget.count_node()
        if schema.get("type") in (*_CONVERTED_KINDS, "literal") or not _CONSTRAINTS.isdisjoint(schema):
            return self._validated_shape(schema, enclosing)
        match _checked(schema):
            case {"type": kind} if kind in _SCALAR_KINDS:
                return Shape(_SCALAR_KINDS[kind])
            case {"type": "model"}:
                return self._shape_of_fields(schema, enclosing)
            case {"type": "list", "items_schema": items}:
                return Shape(item=self._shape_in(items, enclosing))
            case {"keys_schema": keys, "values_schema": values} if self._shape_in(keys, enclosing) == Shape(
                _SCALARS[str]
            ):
                self._has_dicts_or_validators = True
                return Shape(_DICT, self._shape_in(values, enclosing))
            case {"function": {"type": "no-info", "function": function}}:
                self._has_dicts_or_validators = True
                return self._followed_by(function, self._shape_in(schema["schema"], enclosing))
            case {"type": "union"}:
                parts = [self._shape_in(member, enclosing) for member in member_schemas(schema)]
                if not any(map(_is_validated, parts)):  # otherwise, pydantic would try the other members too
                    return _union_of(parts)
            case {"schema_ref": name} if name not in enclosing:
                return self._shape_in(self._definitions[name], (*enclosing, name))
            case {"type": "nullable"}:
                return _union_of([Shape(_SCALARS[type(None)]), self._shape_in(schema["schema"], enclosing)])
            case {"type": "definitions"}:
                return self._shape_in(schema["schema"], enclosing)
            case {"type": "default"}:
                return self._shape_with_default(schema, enclosing)
        raise _UnsupportedError

    def _shape_with_default(self, schema: Schema, enclosing: tuple[str, ...]) -> Shape:
        """Describe a field that has a default. If the field is unset, the C decoder receives that default as data."""
        conversions_before = self._conversions
        shape = self._shape_in(schema["schema"], enclosing)
        if not _has_plain_default(schema, shape):
            self._has_plain_defaults = False  # `shape_of` decides once it has seen the whole model
        if not _default_keeps_type(schema, is_converted=self._conversions > conversions_before):
            raise _UnsupportedError
        return shape

    def _validated_shape(self, schema: Schema, enclosing: tuple[str, ...]) -> Shape:
        """Describe a scalar or a list that the C decoder passes to a pydantic validator."""
        from pydantic_core import SchemaValidator

        kind = schema["type"]
        if self._is_strict or "missing" in schema:  # an enum's `_missing_` method is user code
            raise _UnsupportedError
        if kind in _CONVERTED_KINDS:
            self._conversions += 1
            shape = Shape(_CONVERTED_KINDS[kind])
        elif kind == "literal":
            shape = _union_of([_shape_of(node_of(type(tag)), (), self._budget) for tag in schema["expected"]])
            shape = shape._replace(scalars=shape.scalars & ~_INT_AS_FLOAT)  # pydantic must see the integer
        elif kind in (*_SCALAR_KINDS, "list"):
            shape = self._shape_in({key: schema[key] for key in schema.keys() - _CONSTRAINTS}, enclosing)
        else:
            raise _UnsupportedError
        # The C decoder has already created the items of a list, so pydantic only checks the list itself.
        own: Any = {key: schema[key] for key in schema.keys() - {"items_schema"}}
        validate = SchemaValidator(own).validate_python
        is_checked = not schema.keys().isdisjoint({*_CONSTRAINTS, "tz_constraint", "now_op"})
        read_timestamp = then(_decode_timestamp, validate) if is_checked else _decode_timestamp

        def validate_datetime(value: str | bytes) -> object:
            return read_timestamp(value) if type(value) is bytes else validate(value)

        return shape._replace(validate=validate_datetime if kind == "datetime" else validate)

    def _shape_of_fields(self, schema: Schema, enclosing: tuple[str, ...]) -> Shape:
        from pydantic_core import SchemaValidator

        cls, fields = schema["cls"], _checked(schema["schema"]).get("fields", {})
        config = _checked({"type": "config", **schema.get("config", {})})
        # The C decoder fills an instance directly, without pydantic. So reject a model that runs its own code when it
        # is created or freed, or that does not store its fields in the usual way.
        attributes = {name for base in cls.__mro__ for name in vars(base)}
        if (
            schema.get("custom_init")
            or schema.get("root_model")
            or config.get("extra_fields_behavior") == "allow"
            or cls.__new__ is not object.__new__
            or hasattr(cls, "__del__")
            or not isinstance(cls.__pydantic_validator__, SchemaValidator)  # a plugin observes validation
            or _serializes_defaults(cls)
            or not 0 < len(fields) <= MAX_FIELDS
            or not attributes.isdisjoint(fields)  # a class attribute of that name may be a descriptor
            or not all(inspect.ismemberdescriptor(getattr(cls, name, None)) for name in _empty_state())
        ):
            raise _UnsupportedError
        shapes = tuple((name, self._shape_in(_checked(fields[name])["schema"], enclosing)) for name in fields)
        # The only set in a model's state is `model_fields_set`, which starts with all fields.
        state = tuple(
            (getattr(cls, name), set(fields) if isinstance(part, set) else part)
            for name, part in _empty_state().items()
        )
        return Shape(cls=cls, fields=shapes, state=state)

    def _followed_by(self, function: Convert, shape: Shape) -> Shape:
        """Return a shape that also runs a user's "after" validator."""
        part = shape
        while part.item and not part.cls:
            part = part.item
        # The C decoder never passes None to `validate`, so a nullable type is left to pydantic too.
        if part.cls or shape.scalars & _SCALARS[type(None)] or self._is_strict:
            raise _UnsupportedError
        first = shape.validate
        validate = _AfterValidator(then(first or same, function))
        validate.built_in_part = first.built_in_part if isinstance(first, _AfterValidator) else first
        return shape._replace(validate=validate)


def _has_plain_default(schema: Schema, shape: Shape) -> bool:
    """Return whether decoding a field's default results in the same value, without running a user's validator."""
    default, factory = schema.get("default"), schema.get("default_factory")
    if _without_user_code(shape) != shape:  # a validator may also raise PydanticUseDefault
        return False
    if factory is not None:
        # The items that a custom factory puts in a collection are unknown, and may not have their declared types.
        return factory in (list, dict) or shape.item is None
    is_scalar = type(default) in _SCALARS or isinstance(default, enum.Enum)
    return is_scalar or (type(default) in (list, dict) and not default)


def _serializes_defaults(cls: type) -> bool:
    """Return whether an unset field may be sent as another value than its default, which must then be restored."""
    model = node_of(cls)
    assert isinstance(model, Model)
    return any(serializer_mode(model, field) for field in model.fields if field.default is not REQUIRED)


def _checked(schema: Schema) -> Schema:
    """Return a core schema if the C decoder supports all of its options, and raise `_UnsupportedError` otherwise."""
    if not schema.keys() <= _HARMLESS_KEYS.get(schema.get("type", ""), frozenset()):
        raise _UnsupportedError
    return schema


def _is_validated(shape: Shape) -> bool:
    """Return whether a shape or any of its parts has a pydantic validator."""
    parts = [part for _, part in shape.fields] + ([shape.item] if shape.item else [])
    return shape.validate is not None or any(map(_is_validated, parts))


def _default_keeps_type(schema: Schema, *, is_converted: bool) -> bool:
    """Return whether a field's default keeps its type if it is sent and then decoded like any other value."""
    default, factory = schema.get("default"), schema.get("default_factory")
    # If a field is declared as a list, a default that is a tuple or a set would arrive as a list.
    if factory in (tuple, set, frozenset):
        return False
    # pydantic does not validate defaults, so an unset `status: Status = "open"` must remain a string. The C decoder
    # would convert the string to a `Status`.
    if is_converted:
        return factory not in (str, int) and (default in (None, [], {}) or isinstance(default, enum.Enum))
    return not isinstance(default, enum.Enum | tuple | set | frozenset)


@functools.cache
def _empty_state() -> dict[str, object]:
    """Return the attributes of a pydantic model that has no fields, by name."""
    from pydantic import create_model

    return {name: part for name, part in create_model("Empty")().__getstate__().items() if name != "__dict__"}
