"""Turns a dict, an ORM row or another object into an instance of the declared type, for all formats.

Validators run once, when the instance is created. An object that is already an instance is not validated again.
"""

from __future__ import annotations

import contextlib
import dataclasses
import datetime
import decimal
import enum
import functools
from collections.abc import Callable, Mapping
from contextvars import ContextVar
from typing import Any, get_args, get_origin

import msgspec

from rpcfw._core.codec.constraints import with_validators
from rpcfw._core.codec.models import (
    copy_unset,
    data_converter,
    dump,
    mode_of_encoded,
    untyped_computed_fields,
    writes_own_classes,
)
from rpcfw._core.codec.problems import PlacedError, explained, mismatch
from rpcfw._core.codec.pydantic_types import (
    adapter_of,
    changes_writers,
    holds_classes,
    holds_encoded,
    holds_messages,
    holds_secrets,
    is_encoded,
    is_secret,
    nested_types,
    reads_input,
    takes_input,
)
from rpcfw._core.codec.structure import (
    LISTS,
    OUTSIDE_MODELS,
    bare,
    fields_of,
    is_union,
    parts_of,
    remembered,
    shape_of,
)
from rpcfw._core.codec.targets import blank, construct, converter_of, target_of
from rpcfw._core.codec.unions import Selector, members_of
from rpcfw._core.codec.unset import without_marks
from rpcfw._core.codec.validators import BUILT_IN, validator_of
from rpcfw._core.codec.walker import Convert, Walker, at, same
from rpcfw._core.custom_types import ArrayType, custom_of, described_of
from rpcfw._core.hints import MAPS
from rpcfw._core.hints.shape import REQUIRED, Field, sort_of
from rpcfw._core.references import is_reference

_ABSENT: Any = object()
_PLAIN = frozenset({str, int, float, bool, type(None)})
_revealing = ContextVar("rpcfw_revealing", default=False)


def revealing(convert: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap a conversion for a request, in which a secret that is passed for a plain field keeps its value."""

    def convert_revealing(*arguments: Any) -> Any:
        previous = _revealing.set(True)
        try:
            return convert(*arguments)
        finally:
            _revealing.reset(previous)

    return convert_revealing


def is_revealing() -> bool:
    """Return whether the current conversion is for a message in which secrets keep their values."""
    return _revealing.get()


def _as_data(value: Any, *, keeps_secrets: bool = False) -> Any:
    return data_converter(reveal=keeps_secrets or _revealing.get())(value)


def as_plain_data(value: Any) -> Any:
    """Return a value as built-in data, without the marks of unset fields."""
    return without_marks(_as_data(value))


@remembered
def instance_maker(declared: Any) -> Convert:
    """Return a function that validates a value and converts it to a type. The function raises PlacedError."""
    return _Instances().of(declared)


@remembered
def writable_maker(model: Any) -> Convert:
    """Return an `instance_maker` for a model's own serializer, which keeps subclasses that override its methods.

    They are only kept if pydantic writes every class as declared, because their fields would be sent otherwise.
    """
    walker = _Instances()
    walker.keeps_subclasses = not any(map(writes_own_classes, nested_types(model)))
    return walker.of(model)


def narrowing(declared: Any, serialize: Convert) -> Convert:
    """Wrap a pydantic serializer so that it only receives instances of exactly the declared classes."""
    narrow = _Instances().keeping.of(declared)
    return serialize if narrow is same else lambda value: serialize(narrow(value))


def secret_maker(cls: Any) -> Convert:
    """Return a function that wraps a plain value in a secret class, so that it is masked like a secret."""
    return lambda value: value if value is None or is_secret(type(value)) else cls(value)


def given_fields(declared: Any, value: Any) -> dict[str, Any]:
    """Return the values that an object of another class has for the fields of a message class, by attribute.

    Raises PlacedError if the object cannot represent the class.
    """
    cls, shape = get_origin(declared) or declared, shape_of(declared)
    has_names = (
        not {field.attribute for field in shape.fields}.isdisjoint(getattr(value, "_fields", ()))
        if isinstance(value, tuple)
        else False
    )
    if isinstance(value, tuple | list) and shape.layout == "array" and not has_names:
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
    for field in fields if len(given) < len(value) else ():  # as in pydantic, an alias has priority
        for name in (*field.aliases, field.attribute):
            if name in value and all(name != other.name for other in fields):
                if name in field.aliases or field.attribute not in given:
                    given[field.attribute] = value[name]
                break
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


def _is_flat(declared: Any) -> bool:
    """Return whether msgspec can create a dataclass from a dict on its own, without running any of the user's code."""
    if sort_of(declared) != "dataclass" or hasattr(declared, "__post_init__"):
        return False
    fields = fields_of(declared)
    return (
        not any(holds_messages(field.type) for field in fields)
        and any(field.default is REQUIRED for field in fields)
        and target_of(declared)[0] is declared
    )


def rows_maker(declared: Any) -> Convert | None:
    """Return a function that tries to convert a list of dicts in one step, or None unless the items are flat."""
    if get_origin(declared) is not list or not any(map(_is_flat, get_args(declared))):
        return None

    def create(value: Any) -> Any:
        if type(value) is list and {*map(type, value)} == {dict}:
            with contextlib.suppress(msgspec.ValidationError):  # the values may need conversion
                return msgspec.convert(value, declared, builtin_types=(bytes, bytearray))
        return value

    return create


def _is_opaque(declared: Any) -> bool:
    """Return whether the values of a type are passed on unchanged, because each format converts them itself."""
    inner = bare(declared)
    return inner in (Any, object) or is_encoded(declared) or bool(custom_of(declared)) or is_reference(inner)


class _Instances(Walker):
    """Replaces the objects that are passed in place of message classes with instances of exactly those classes.

    Args:
        validating: The walker that also validates all other values, unless it is this one. The values inside an
            instance are not validated again.
    """

    keeps_classes = rejects_objects = True
    keeps_subclasses = in_field = False

    def __init__(self, validating: _Instances | None = None) -> None:
        super().__init__()
        self._validates = validating is None
        self._validating = validating or self
        self.keeping: _Instances = _Instances(self) if validating is None else self

    def of(self, declared: Any) -> Convert:
        inner = bare(declared)
        if is_encoded(declared) and not described_of(declared) and holds_classes(inner):
            return self.keeping.inside(inner)  # such as `Json[User]`, whose value is an instance
        if _is_opaque(declared):
            check = same if is_encoded(declared) or is_reference(inner) else self._validated(declared, same)
            if check is not same and isinstance(array := custom_of(declared), ArrayType):
                return lambda value: check(array.decode(array.encode(value)))
            return check
        target = get_origin(inner) or inner
        has_parts = is_union(inner) or sort_of(target) or target in MAPS or target in LISTS or target is tuple
        is_mixed = holds_secrets(declared) or (self._validates and any(map(_is_opaque, parts_of(declared))))
        if target in MAPS and self._validates and is_mixed and not holds_messages(declared):
            entries = self.inside(declared)
            return self._validated(
                declared, lambda value: entries(as_plain_data(value) if sort_of(type(value)) else value)
            )
        if has_parts and (holds_messages(declared) or is_mixed):
            return self._validated(declared, self.inside(declared))
        if not self._validates:
            return secret_maker(target) if is_secret(target) else same
        validate, is_hidden = explained(declared, converter_of(declared, BUILT_IN)), holds_secrets(declared)
        item = get_args(declared)[0] if get_origin(declared) is list and get_args(declared) else None

        def convert(value: Any) -> Any:
            if type(value) is declared or (item and type(value) is list and {*map(type, value)} <= {item}):
                return value
            return validate(without_marks(_as_data(value, keeps_secrets=is_hidden), [declared]))

        return convert

    def _validated(self, declared: Any, convert: Convert) -> Convert:
        return with_validators(declared, convert) if self.in_field else convert

    def key(self, declared: Any) -> Convert:
        return self.of(declared)

    def union(self, declared: Any) -> Convert:
        is_fragile = type(self) is _Instances and not self._validates and is_fragile_union(declared)
        convert = _ExactNumbers(self._validating).union(declared) if is_fragile else super().union(declared)
        is_nullable = Selector(declared).is_nullable
        return lambda value: None if value is None and is_nullable else convert(value)

    def unfit(self, expected: str, value: Any) -> Any:
        if self._validates:
            raise mismatch(expected, value)
        return super().unfit(expected, value)

    def record(self, declared: Any) -> Convert:
        cls, shape = get_origin(declared) or declared, shape_of(declared)
        nested = {each.attribute: self.keeping.of(each.type) for each in shape.fields}
        nested = {name: convert for name, convert in nested.items() if convert is not same}
        if shape.sort == "model":
            return _model_maker(cls, nested, self._validating)
        is_flat = _is_flat(declared)
        has_hook = shape.sort == "dataclass" and hasattr(cls, "__post_init__")
        derived = {each.name for each in dataclasses.fields(cls) if not each.init} if has_hook else ()

        @functools.cache
        def steps() -> list[tuple[Field, Convert]]:
            walker = self._validating if self._validating.in_field else _Instances()
            walker.in_field, walker.keeps_subclasses = True, self._validating.keeps_subclasses
            return [(each, walker.of(each.type)) for each in shape.fields]

        def create(value: Any) -> Any:
            if shape.sort == "typed dict" and not self._validates:
                return _with(nested, given_fields(declared, value))
            if shape.sort != "typed dict" and isinstance(value, cls):
                return value if type(value) is cls and not nested else _copy(declared, value, nested)
            if is_flat and type(value) is dict:
                try:  # `suppress` is slow
                    return msgspec.convert(value, cls, builtin_types=(bytes, bytearray))
                except msgspec.ValidationError:  # the values may need conversion
                    pass
            given, values = given_fields(declared, value), {}
            for field, convert in steps():
                try:
                    if (part := given.get(field.attribute, msgspec.UNSET)) is not msgspec.UNSET:
                        values[field.attribute] = convert(part)
                        continue
                except PlacedError as error:
                    raise error.within(f".{field.name}") from None
                if field.default is REQUIRED and field.name not in derived:
                    raise PlacedError(f"object missing required field `{field.name}`")
            return construct(cls, shape, values)

        return create


class _ExactNumbers(_Instances):
    """Also converts the numbers in `Decimal` fields."""

    def of(self, declared: Any) -> Convert:
        if bare(declared) is decimal.Decimal:
            return as_decimal
        has_numbers = decimal.Decimal in parts_of(declared, OUTSIDE_MODELS) and not _is_opaque(declared)
        return self.inside(declared) if has_numbers else super().of(declared)


def as_decimal(value: Any) -> Any:
    """Return a number as a Decimal, and any other value unchanged."""
    return instance_maker(decimal.Decimal)(value) if type(value) in (int, float) else value


def is_fragile_union(declared: Any) -> bool:
    """Return whether pydantic would skip the serializers in a union because of a number in a `Decimal` field."""
    is_choice = is_union(declared) and len(members_of(declared)) > 1
    return is_choice and holds_encoded(declared) and decimal.Decimal in parts_of(declared, OUTSIDE_MODELS)


def _with(converters: Mapping[str, Convert], values: dict[str, Any]) -> dict[str, Any]:
    for name, convert in converters.items():
        if values.get(name) is not None and values[name] is not msgspec.UNSET:
            values[name] = at(f".{name}", convert, values[name])
    return values


def _copy(declared: Any, value: Any, converters: Mapping[str, Convert]) -> Any:
    """Return a copy with the declared class and converted fields. A dataclass's `__post_init__` does not run."""
    cls, values = get_origin(declared) or declared, _with(converters, given_fields(declared, value))
    if type(value) is cls and sort_of(cls) == "struct":
        struct = value.__copy__()
        for name, part in values.items():
            msgspec.structs.force_setattr(struct, name, part)
        return struct
    if sort_of(cls) != "dataclass":
        return cls(**values)
    copy = blank(cls)
    if hasattr(copy, "__dict__"):  # serializers may use the attributes that are not fields
        others = value.__dataclass_fields__.keys() - cls.__dataclass_fields__.keys()
        copy.__dict__.update((name, part) for name, part in vars(value).items() if name not in others)
    for name, part in values.items():
        object.__setattr__(copy, name, part)
    if isinstance(copy, BaseException):
        object.__setattr__(copy, "args", tuple(values.values()))
    return copy


def _model_maker(cls: Any, nested: dict[str, Convert], validating: _Instances) -> Convert:
    names = [field.name for field in fields_of(cls)]
    generic = cls.__pydantic_generic_metadata__["origin"]
    as_input, validate = _ModelData().of(cls), explained(cls, validator_of(cls) or same)

    @functools.cache
    def parameterized() -> dict[str, Convert]:
        pairs = zip(fields_of(cls), fields_of(generic), strict=True)
        return nested | {
            own.name: with_validators(
                own.type, _leniently(own.type, validating.of(bare(own.type))), open_.type
            )
            for own, open_ in pairs
            if own.type != open_.type
        }

    def create(value: Any) -> Any:
        if isinstance(value, cls):
            if type(value) is cls and not nested and all(name in value.__dict__ for name in names):
                return value
            is_kept = validating.keeps_subclasses and changes_writers(value.__class__, cls)
            return _model_copy(type(value) if is_kept else cls, value, names, nested)
        if generic is not None and isinstance(value, generic):  # its type argument is missing or different
            return _model_copy(cls, value, names, parameterized())
        if _is_row(cls, value):
            created = _from_row(cls, value)
        else:
            created = validate(data := as_input(value))
            is_related = isinstance(data, dict) and not data.keys().isdisjoint(names)
            if data and not is_related and not created.__pydantic_fields_set__:
                _reject_unrelated(cls, value, is_validated=True)
        if type(value) is not dict:
            copy_unset(value, created)
        return _model_copy(cls, created, names, nested) if nested else created

    return create


def _leniently(declared: Any, convert: Convert) -> Convert:
    """Wrap the conversion of a model's field, so that it also accepts what pydantic does, such as 1 for True."""
    as_input = _ModelData().of(declared)

    def convert_leniently(value: Any) -> Any:
        try:
            return convert(value)
        except PlacedError:
            with contextlib.suppress(ValueError, TypeError):
                return adapter_of(bare(declared)).validate_python(
                    as_input(value), by_alias=False, by_name=True
                )
            raise

    return convert_leniently


def _model_copy(cls: Any, value: Any, names: list[str], converters: Mapping[str, Convert]) -> Any:
    """Return a copy of a model with converted fields and the same `model_fields_set`, without validating it."""
    loaded = {name: getattr(value, name, _ABSENT) for name in names}  # an ORM may load them on access
    state = _with(converters, {name: part for name, part in loaded.items() if part is not _ABSENT})
    copy = object.__new__(cls)
    others = type(value).model_fields.keys() - cls.model_fields.keys() | untyped_computed_fields(cls)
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
    if not sort_of(type(value)) or _reads_more_than_fields(model):
        return True
    return not all(hasattr(value, field.name) for field in fields_of(model))


@remembered
def _reads_more_than_fields(model: Any) -> bool:
    """Return whether a model has aliases, or validators that take its input, at any depth."""
    fields = [
        (each, field) for each in nested_types(model) if sort_of(each) == "model" for field in fields_of(each)
    ]
    return any(
        each.model_fields[field.name].validation_alias
        or reads_input(each, field.name)
        or takes_input(field.type)
        for each, field in fields
    )


def _from_row(model: Any, row: Any) -> Any:
    validate = functools.partial(model.model_validate, from_attributes=True, by_name=True)
    try:
        created = explained(model, validate)(row)
    except (PlacedError, AttributeError, TypeError):  # a validator may expect a dict
        if not sort_of(type(row)) or not all(hasattr(row, field.name) for field in fields_of(model)):
            raise
        # Its values may need conversion, as a UUID does.
        return instance_maker(model)(given_fields(model, row))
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
        if target in MAPS and not get_args(inner):
            return lambda value: self.unfit("a dict", value)
        if is_union(inner) or sort_of(target) or target in MAPS or target in LISTS or target is tuple:
            return self.inside(declared)
        return functools.partial(
            _scalar, target if isinstance(target, type) else tuple(map(type, get_args(inner)))
        )

    def key(self, declared: Any) -> Convert:
        return self.of(declared)

    def unfit(self, expected: str, value: Any) -> Any:
        return as_plain_data(value) if sort_of(type(value)) and expected == "a dict" else value

    def record(self, declared: Any) -> Convert:
        from pydantic_core import PydanticUndefined

        cls, shape, convert = get_origin(declared) or declared, shape_of(declared), super().record(declared)
        is_model = shape.sort == "model"
        own: Any = () if shape.sort in ("typed dict", "named tuple") else cls
        own = (cls.__pydantic_generic_metadata__["origin"] or cls) if is_model else own
        known = {name for field in shape.fields for name in (field.name, *field.aliases)}
        reads_rows = all(
            shape_of(part).reads_attributes for part in nested_types(cls) if sort_of(part) == "model"
        )
        paths = [
            (name, alias.search_dict_for_path)
            for name, info in getattr(cls, "model_fields", {}).items()
            for alias in reversed(getattr(info.validation_alias, "choices", [info.validation_alias]))
            if hasattr(alias, "search_dict_for_path")
        ]

        is_flat = (
            is_model and not (paths or shape.is_wrapper or shape.closed) and len(known) == len(shape.fields)
        )

        def as_input(value: Any) -> Any:
            if (
                is_flat
                and type(value) is dict
                and value.keys() <= known
                and _PLAIN.issuperset(map(type, value.values()))
            ):
                return value.copy()  # a validator may modify it
            if isinstance(value, own):
                return instance_maker(declared)(value)
            if shape.is_wrapper:
                return convert(value)
            if is_model and _is_row(cls, value):
                is_related = reads_rows and any(hasattr(value, name) for name in known)
                return (
                    value
                    if is_related and not _reads_more_than_fields(cls) and not sort_of(type(value))
                    else _from_row(cls, value)
                )
            if not isinstance(value, Mapping | tuple | list) and not sort_of(type(value)):
                return value  # a validator may accept it
            given = given_fields(declared, value)
            if not given and not isinstance(value, Mapping | tuple | list):
                return value if shape.fields else {}
            if isinstance(value, Mapping):
                given |= {
                    name: part for name, path in paths if (part := path(value)) is not PydanticUndefined
                }
            elif sort_of(type(value)):
                given = _as_sent(shape.fields, value, given)
            if isinstance(value, Mapping) and is_model and not shape.closed:
                given |= {key: part for key, part in value.items() if key not in known}
            return convert(_in_order(shape.fields, given) if shape.layout == "array" else given)

        return as_input


def _in_order(fields: tuple[Field, ...], given: dict[str, Any]) -> list[Any]:
    """Return the values of a named tuple up to the last given one, with defaults in the gaps."""
    for field in fields:
        if field.default is REQUIRED and field.attribute not in given:
            raise PlacedError(f"object missing required field `{field.name}`")
    count = max((place for place, field in enumerate(fields, 1) if field.attribute in given), default=0)
    return [given.get(field.attribute, field.default) for field in fields[:count]]


def _as_sent(fields: tuple[Field, ...], source: Any, given: dict[str, Any]) -> dict[str, Any]:
    """Turn another message's values into input: encode `Base64Bytes`, and omit unset fields with equal defaults."""
    own = {field.attribute: field for field in fields_of(type(source))}
    for field in (field for field in fields if field.name in given and field.name in own):
        value = given[field.name]
        is_unset = field.name not in getattr(source, "__pydantic_fields_set__", own)
        is_comparable = type(value) is type(field.default) and not custom_of(field.type)
        # The loaded columns of a SQLModel row are unset too.
        if is_unset and not hasattr(type(source), "__table__") and is_comparable and value == field.default:
            del given[field.name]
        elif is_encoded(field.type) and is_encoded(own[field.name].type):
            given[field.name] = dump(
                adapter_of(field.type).serializer, value, mode=mode_of_encoded(field.type)
            )
    return given


def _scalar(classes: Any, value: Any) -> Any:
    """Return a value of another class as it would be sent, such as a UUID as text for a `str` field."""
    if type(value) in _PLAIN:
        return value
    if type(value) is memoryview and classes is not memoryview:
        return bytes(value)
    if isinstance(value, datetime.datetime) and value.tzinfo:  # it is not sent as text
        return value
    if not isinstance(value, classes) and not (classes is str and isinstance(value, enum.Enum)):
        with contextlib.suppress(NotImplementedError, TypeError):
            return _as_data(value, keeps_secrets=is_secret(classes))
    return value
