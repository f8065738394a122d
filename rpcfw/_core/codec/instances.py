"""Turns a dict, an ORM row or another object into an instance of the declared type, for all formats.

Validators run once, when the instance is created. An object that is already an instance is not validated again.
"""

from __future__ import annotations

import contextlib
import decimal
import functools
from collections.abc import Mapping
from typing import Any, get_args, get_origin

import msgspec

from rpcfw._core.codec.built_ins import items_of
from rpcfw._core.codec.model_inputs import nested_schemas
from rpcfw._core.codec.models import custom_mode, data_converter, dump
from rpcfw._core.codec.problems import PlacedError, explain_conversion, mismatch
from rpcfw._core.codec.pydantic_types import (
    adapter_of,
    holds_messages,
    holds_secrets,
    is_encoded,
    reads_input,
    serializers_of,
    serializing_type,
)
from rpcfw._core.codec.structure import LISTS, bare, fields_of, is_union, parts_of, remembered, shape_of
from rpcfw._core.codec.targets import construct, converter_of
from rpcfw._core.codec.unions import Selector, members_of
from rpcfw._core.codec.validators import BUILT_IN, validator_of
from rpcfw._core.codec.walker import Convert, Walker, at, same
from rpcfw._core.custom_types import custom_of
from rpcfw._core.hints import MAPS
from rpcfw._core.hints.shape import REQUIRED, Field, sort_of
from rpcfw._core.references import is_reference

_ABSENT: Any = object()
_as_data = data_converter(reveal=True)


@remembered
def instance_maker(declared: Any) -> Convert:
    """Return a function that validates a value and converts it to a type. The function raises PlacedError."""
    return _Instances("validate", {}).of(declared)


def serializer_of(declared: Any, *, is_json: bool) -> Convert:
    """Return a function that applies the serializers in a type's own metadata, and returns Python objects."""
    inner, serializer = bare(declared), adapter_of(serializing_type(declared, is_json=is_json)).serializer
    is_text = is_json and any(note.when_used.startswith("json") for note in serializers_of(declared))
    write: Convert = functools.partial(dump, serializer, mode="python")
    if is_json:
        write = functools.partial(serializer.to_python, mode="json" if is_text else "python", by_alias=True)
    prepare = _Instances("narrow", {}).of(inner)
    if inner is decimal.Decimal:
        return lambda value: write(value if isinstance(value, inner) else instance_maker(inner)(value))
    return lambda value: write(prepare(value))


def given_fields(declared: Any, value: Any) -> dict[str, Any]:
    """Return the values that an object of another class has for the fields of a message class, by attribute.

    Raises PlacedError if the object cannot represent the class.
    """
    cls, shape = get_origin(declared) or declared, shape_of(declared)
    if isinstance(value, tuple | list) and shape.layout == "array":
        head = [shape.tag[1]] if shape.tag else []
        if len(value) > len(head) + len(shape.fields) or [*value[: len(head)]] != head:
            raise mismatch(f"{cls.__name__} with {len(shape.fields)} values", value)
        return {field.attribute: item for field, item in zip(shape.fields, value[len(head) :], strict=False)}
    if isinstance(value, Mapping):
        given = _entries(shape.fields, value)
        is_empty = not value or shape.allows_extra or (shape.tag and [*value] == [shape.tag[0]])
    elif sort_of(type(value)):
        given = {field.attribute: getattr(value, field.attribute, _ABSENT) for field in shape.fields}
        given = {name: part for name, part in given.items() if part is not _ABSENT}
        is_empty = False
    else:
        raise mismatch(cls.__name__, value)
    if not given and not is_empty:
        _reject_unrelated(declared, value)
    return given


def _entries(fields: tuple[Field, ...], value: Mapping[Any, Any]) -> dict[str, Any]:
    given = {field.attribute: value[field.name] for field in fields if field.name in value}
    for field in fields if len(given) < len(value) else ():
        for name in (*field.aliases, field.attribute):
            if name in value and all(name != other.name for other in fields):
                given.setdefault(field.attribute, value[name])
    return given


def _reject_unrelated(declared: Any, value: Any, *, is_validated: bool = False) -> None:
    """Raise PlacedError for an object without any declared field, unless validation will decide whether it fits."""
    cls, fields = get_origin(declared) or declared, fields_of(declared)
    if sort_of(cls) == "model" and reads_input(cls) and not is_validated:
        return
    if fields and (sort_of(cls) == "typed dict" or all(field.default is not REQUIRED for field in fields)):
        names = ", ".join(field.name for field in fields[:5]) + ", ..." * (len(fields) > 5)
        raise PlacedError(
            f"expected {cls.__name__}, got {type(value).__name__} with none of its fields ({names})"
        )


def _is_opaque(declared: Any) -> bool:
    """Return whether the values of a type are passed on unchanged, because each format converts them itself."""
    inner = bare(declared)
    return inner in (Any, object) or is_encoded(declared) or bool(custom_of(declared)) or is_reference(inner)


def _explained(declared: Any, validate: Convert) -> Convert:
    def convert(value: Any) -> Any:
        try:
            return validate(value)
        except ValueError as error:
            problem = explain_conversion(error, value, declared, has_secrets=holds_secrets(declared))
        raise problem  # outside of the handler, because the original error may show a secret

    return convert


class _Instances(Walker):
    """Replaces the objects that are passed in place of message classes with instances.

    Args:
        mode: "validate" also validates all other values. "keep" is for the values inside an instance, which are not
            validated again. "narrow" also replaces the instances of subclasses, whose fields a serializer would expose.
        family: The walkers for the other modes.
    """

    keeps_classes = True

    def __init__(self, mode: str, family: dict[str, _Instances]) -> None:
        super().__init__()
        self._mode, self._validates, self._family = mode, mode == "validate", family
        family[mode] = self

    def _in(self, mode: str) -> _Instances:
        return self._family.get(mode) or _Instances(mode, self._family)

    def field(self, owner: Any, field: Field) -> Convert:
        is_exposed = self._mode == "narrow" or (sort_of(owner) == "model" and custom_mode(owner, field.name))
        return self._in("narrow" if is_exposed else "keep").of(field.type)

    def of(self, declared: Any) -> Convert:
        if _is_opaque(declared):
            return same
        if holds_messages(declared) or (self._validates and any(map(_is_opaque, parts_of(declared)))):
            inner = bare(declared)
            target, convert = get_origin(inner) or inner, self.inside(declared)
            if target in MAPS or target in LISTS or target is tuple:
                return functools.partial(_collection, target in MAPS, convert) if self._validates else convert
            if is_union(inner) or sort_of(target):
                return convert
        if not self._validates:
            return same
        validate = _explained(declared, converter_of(declared, BUILT_IN))
        return lambda value: validate(_as_data(value))

    def key(self, declared: Any) -> Convert:
        return self.of(declared)

    def union(self, declared: Any) -> Convert:
        if self._mode == "keep" and len(members_of(declared)) > 1:
            # If no member fits exactly, pydantic's serializer writes all fields of the object's own class.
            return self._in("narrow").union(declared)
        convert, selector = super().union(declared), Selector(declared)

        def convert_member(value: Any) -> Any:
            if selector.select(value) is None and not (value is None and selector.is_nullable):
                raise mismatch("one of the types in the union", value)
            return convert(value)

        return convert_member if self._validates else convert

    def record(self, declared: Any) -> Convert:
        cls, shape = get_origin(declared) or declared, shape_of(declared)
        validating = self._in("validate")
        nested = {each.attribute: self.field(declared, each) for each in shape.fields}
        nested = {name: convert for name, convert in nested.items() if convert is not same}
        if shape.sort == "model":
            return _model_maker(cls, nested, validating, narrows=self._mode == "narrow")

        is_dataclass = shape.sort == "dataclass"
        is_copied = shape.sort != "struct" and (nested or self._mode == "narrow")

        @functools.cache
        def steps() -> list[tuple[Field, Convert]]:
            return [(each, validating.of(each.type)) for each in shape.fields]

        def create(value: Any) -> Any:
            if shape.sort == "typed dict" and not self._validates:
                return _with(nested, given_fields(declared, value))
            if shape.sort != "typed dict" and isinstance(value, cls):
                return (
                    _copy(declared, value, nested)
                    if is_copied or (is_dataclass and type(value) is not cls)
                    else value
                )
            given, values = given_fields(declared, value), {}
            for field, convert in steps():
                if given.get(field.attribute, msgspec.UNSET) is not msgspec.UNSET:
                    values[field.attribute] = at(f".{field.name}", convert, given[field.attribute])
                elif field.default is REQUIRED:
                    raise PlacedError(f"object missing required field `{field.name}`")
            return construct(cls, shape, values)

        return create


def _collection(is_map: bool, convert: Convert, value: Any) -> Any:
    if not isinstance(value, Mapping) if is_map else items_of(value) is None:
        raise mismatch("a dict" if is_map else "a list", value)
    return convert(value)


def _with(converters: Mapping[str, Convert], values: dict[str, Any]) -> dict[str, Any]:
    for name, convert in converters.items():
        if values.get(name) is not None and values[name] is not msgspec.UNSET:
            values[name] = at(f".{name}", convert, values[name])
    return values


def _copy(declared: Any, value: Any, converters: Mapping[str, Convert]) -> Any:
    """Return a copy of a dataclass or NamedTuple with converted fields, without running its `__post_init__`."""
    cls, values = get_origin(declared) or declared, _with(converters, given_fields(declared, value))
    if isinstance(value, tuple):
        return cls._make(values.values())
    copy = object.__new__(cls)
    for name, part in values.items():
        object.__setattr__(copy, name, part)
    return copy


def _model_maker(cls: Any, nested: dict[str, Convert], validating: Walker, *, narrows: bool) -> Convert:
    names = [field.name for field in fields_of(cls)]
    generic = cls.__pydantic_generic_metadata__["origin"]
    as_input, validate = _ModelData().of(cls), _explained(cls, validator_of(cls) or same)

    @functools.cache
    def parameterized() -> dict[str, Convert]:
        pairs = zip(fields_of(cls), fields_of(generic), strict=True)
        return nested | {
            own.name: validating.of(bare(own.type)) for own, open_ in pairs if own.type != open_.type
        }

    def create(value: Any) -> Any:
        if isinstance(value, cls):
            if not (nested or narrows) and all(name in value.__dict__ for name in names):
                return value
            return _model_copy(cls if narrows else type(value), value, names, nested)
        if generic is not None and isinstance(value, generic):  # its type argument is missing or different
            return _model_copy(cls, value, names, parameterized())
        if _is_row(cls, value):
            return _from_row(cls, value)
        data = as_input(value)
        created = validate(data)
        if data and not created.__pydantic_fields_set__:
            _reject_unrelated(cls, value, is_validated=True)
        return created

    return create


def _model_copy(cls: Any, value: Any, names: list[str], converters: Mapping[str, Convert]) -> Any:
    """Return a copy of a model with converted fields and the same `model_fields_set`, without validating it."""
    loaded = {name: getattr(value, name, _ABSENT) for name in names}  # an ORM may load them on access
    state = _with(converters, {name: part for name, part in loaded.items() if part is not _ABSENT})
    copy = object.__new__(cls)
    others = type(value).model_fields.keys() - cls.model_fields.keys()
    state = {name: part for name, part in value.__dict__.items() if name not in others} | state
    object.__setattr__(copy, "__dict__", state)
    object.__setattr__(copy, "__pydantic_fields_set__", set(getattr(value, "__pydantic_fields_set__", names)))
    for name in ("__pydantic_extra__", "__pydantic_private__") if not cls.__pydantic_root_model__ else ():
        object.__setattr__(copy, name, getattr(value, name, None))
    return copy


def _is_row(model: Any, value: Any) -> bool:
    """Return whether pydantic must read the attributes of an object to create a model."""
    if not shape_of(model).reads_attributes or isinstance(value, Mapping):
        return False
    return not (sort_of(type(value)) and all(hasattr(value, field.name) for field in fields_of(model)))


def _from_row(model: Any, row: Any) -> Any:
    created = _explained(model, functools.partial(model.model_validate, from_attributes=True, by_name=True))(
        row
    )
    if not created.__pydantic_fields_set__:
        _reject_unrelated(model, row, is_validated=True)
    return created


class _ModelData(Walker):
    """Converts the objects that are passed in place of a model to the input of its validator."""

    def of(self, declared: Any) -> Convert:
        inner = bare(declared)
        target = get_origin(inner) or inner
        if _is_opaque(declared):
            return same
        if is_union(inner) or sort_of(target) or target in MAPS or target in LISTS or target is tuple:
            return self.inside(declared)
        return functools.partial(
            _scalar, target if isinstance(target, type) else tuple(map(type, get_args(inner)))
        )

    def key(self, declared: Any) -> Convert:
        return self.of(declared)

    def record(self, declared: Any) -> Convert:
        cls, shape, convert = get_origin(declared) or declared, shape_of(declared), super().record(declared)
        is_model = shape.sort == "model"
        own: Any = () if shape.sort == "typed dict" else cls
        own = (cls.__pydantic_generic_metadata__["origin"] or cls) if is_model else own
        has_aliases = is_model and any(
            "validation_alias" in part for part in nested_schemas(cls.__pydantic_core_schema__)
        )
        known = {name for field in shape.fields for name in (field.name, *field.aliases)}

        def as_input(value: Any) -> Any:
            if isinstance(value, own):
                return instance_maker(declared)(value)
            if shape.is_wrapper:
                return convert(value)
            if is_model and _is_row(cls, value):
                is_related = any(hasattr(value, name) for name in known)
                return value if is_related and not has_aliases else _from_row(cls, value)
            if not isinstance(value, Mapping | tuple | list) and not sort_of(type(value)):
                return value  # a validator may accept it
            given = given_fields(declared, value)
            if not given and not isinstance(value, Mapping | tuple | list):
                return value if shape.fields else {}
            given = _without_unset(shape.fields, value, given)
            if isinstance(value, Mapping) and is_model and not shape.closed:
                given |= {key: part for key, part in value.items() if key not in known}
            return convert([*given.values()] if shape.layout == "array" else given)

        return as_input


def _without_unset(fields: tuple[Field, ...], source: Any, given: dict[str, Any]) -> dict[str, Any]:
    """Omit the fields that another model did not set, if the declared class has the same default."""
    for field in fields if hasattr(source, "__pydantic_fields_set__") else ():
        is_unset = (
            field.name in type(source).model_fields and field.name not in source.__pydantic_fields_set__
        )
        if is_unset and given.get(field.name, _ABSENT) == field.default:
            del given[field.name]
    return given


def _scalar(classes: Any, value: Any) -> Any:
    """Return a value of another class as it would be sent, such as a UUID as text for a `str` field."""
    if not isinstance(value, classes):
        with contextlib.suppress(NotImplementedError, TypeError):
            return _as_data(value)
    return value
