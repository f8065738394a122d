"""Builds the type that msgspec decodes for a declared type, and the function that completes its result."""

# msgspec decodes most types as they are. For the others there are two substitutes:
# - A placeholder class makes msgspec pass built-in data to a hook. It replaces a type that pydantic validates, a union
#   that msgspec cannot distinguish, and the rest of a recursive alias after a few levels have been expanded.
# - A private copy replaces a class whose fields need substitutes or have constraints. The user's class is constructed
#   from the copy afterwards, and is never modified.

from __future__ import annotations

import collections
import contextlib
import dataclasses
import functools
import math
from collections.abc import Callable, Mapping
from typing import Annotated, Any, NewType, NotRequired, TypedDict, get_args, get_origin

import msgspec

from rpcfw._core.codec.constraints import has_constraints, input_validator, validator_of_constraints
from rpcfw._core.codec.problems import PlacedError, steps_of
from rpcfw._core.codec.pydantic_types import adapter_of, is_adapted, nested_types, sees_input
from rpcfw._core.codec.structure import (
    OUTSIDE_MODELS,
    AnyInstance,
    bare,
    is_union,
    remembered,
    shape_of,
    unqualified,
)
from rpcfw._core.codec.unions import Selector, chooser_of, joins_dataclasses, members_of
from rpcfw._core.codec.walker import Convert, Walker, at, same
from rpcfw._core.hints import aliased, is_alias, is_as_written, parts_of, rebuilt, set_annotations
from rpcfw._core.hints.shape import REQUIRED, UNKNOWN, Shape, sort_of

_MAX_EXPANDED_REFERENCES = 64
"""A recursive alias is expanded until its last level would contain this many references to itself."""
_ABSENT: Any = object()


@dataclasses.dataclass(frozen=True, slots=True)
class Dialect:
    """The conventions of decoded built-in data.

    Attributes:
        hook: Creates the values that msgspec does not support, such as pydantic models.
        is_json: Whether keys and binary values are text.
    """

    hook: Callable[[Any, Any], Any]
    is_json: bool = False


class Deferred(metaclass=AnyInstance):
    """A placeholder for a type whose data is converted in a separate step, by the function that `reader` returns."""

    declared: Any
    reader: Callable[[Dialect], Convert]


class Adapted(metaclass=AnyInstance):
    """A placeholder for a type that pydantic validates."""

    __pydantic_validator__: Any
    declared: Any


def decoder_of(declared: Any, dialect: Dialect) -> Callable[[Any], Any]:
    """Return a function that decodes and validates msgpack or JSON. Raises TypeError if the type is not supported."""
    target, finish = target_of(declared)
    make = msgspec.json.Decoder if dialect.is_json else msgspec.msgpack.Decoder
    decode: Callable[[Any], Any] = make(target, dec_hook=dialect.hook).decode
    return decode if finish is same else lambda data: finish(decode(data))


def converter_of(declared: Any, dialect: Dialect, *, is_lax: bool = False) -> Convert:
    """Return a function that validates built-in data and converts it to a type. The function raises ValueError.

    If `is_lax` is true, the function also accepts numbers as text, and instances in place of their data.
    """
    target, finish = target_of(declared)
    holder = msgspec.defstruct("Holder", [("value", target)], array_like=True)  # msgspec only caches classes
    options: dict[str, Any] = {"str_keys": True} if dialect.is_json else {"builtin_types": (bytes, bytearray)}
    convert = functools.partial(
        msgspec.convert, dec_hook=dialect.hook, strict=not is_lax, from_attributes=is_lax, **options
    )

    def convert_data(data: Any) -> Any:
        try:
            value = convert((data,), holder).value
        except msgspec.ValidationError as error:
            text = str(error).replace("`$[0]", "`$").removesuffix(" - at `$`")  # the index in the holder
            if isinstance(error.__cause__, PlacedError):
                raise error.__cause__.within(steps_of(text)) from None
            raise msgspec.ValidationError(text) from error.__cause__
        return value if finish is same else finish(value)

    return convert_data


def read_deferred(placeholder: Any, value: Any, dialect: Dialect) -> Any:
    """Convert the data at a `Deferred` placeholder. Raises ValueError, to which msgspec adds the path."""
    try:
        return placeholder.reader(dialect)(value)
    except msgspec.ValidationError as error:
        raise _NestedError(error) from error


class _NestedError(ValueError):
    """A validation error at a placeholder. It has the `errors` method of pydantic's error if a model was invalid."""

    def __init__(self, error: msgspec.ValidationError) -> None:
        super().__init__(str(error))
        self.errors = getattr(error.__cause__, "errors", None)


@remembered
def target_of(declared: Any) -> tuple[Any, Convert]:
    """Return the type for msgspec to decode, and a function that converts such a value to the declared type."""
    if _is_supported(declared):
        return declared, same
    builder = _Builder()
    return builder.target(declared), builder.finisher(declared)


@remembered
def _is_supported(declared: Any) -> bool:
    """Return whether msgspec decodes and validates a type as it is."""
    # The arguments of methods often share types.
    if sort_of(declared) == "struct" and is_as_written(declared):
        return all(_is_wholly_supported(field.type) for field in shape_of(declared).fields)
    return _is_wholly_supported(declared)


@remembered
def _is_wholly_supported(declared: Any) -> bool:
    for part in nested_types(declared, OUTSIDE_MODELS):
        cls = get_origin(part) or part
        if _is_substituted(part) or has_constraints(part):
            return False
        if sort_of(cls) in OUTSIDE_MODELS and not is_as_written(cls):
            return False
    with contextlib.suppress(TypeError, RecursionError):  # an unsupported or recursive alias
        msgspec.msgpack.Decoder(declared)
        return True
    return False


def _is_substituted(declared: Any) -> bool:
    """Return whether a type itself, as opposed to one of its parts, is validated by a hook."""
    return is_adapted(declared) or sees_input(declared) or (is_union(declared) and _needs_selection(declared))


def _needs_selection(union: Any) -> bool:
    members = members_of(union)
    return len(members) > 1 and (
        joins_dataclasses(union)
        or any(sort_of(bare(each)) == "model" or sees_input(each) for each in members)
        or any(map(_is_deferred_alias, get_args(union)))
    )


def _is_deferred_alias(declared: Any) -> bool:
    """Return whether a type is a recursive alias whose values must be completed, one level at a time."""
    return (
        is_alias(declared)
        and _references(declared) > 0
        and any(has_constraints(part) or _is_class(part) for part in nested_types(declared, ()))
    )


def _is_complete(declared: Any) -> bool:
    """Return whether a hook returns the final value of a type."""
    return _is_substituted(declared) or _is_deferred_alias(declared)


def _is_class(declared: Any) -> bool:
    return (
        get_origin(declared) is not Annotated and sort_of(get_origin(declared) or declared) in OUTSIDE_MODELS
    )


def _is_copied(declared: Any) -> bool:
    return _is_class(declared) and not _is_supported(declared)


class _Builder(Walker):
    """Creates the substitutes in one type, and the functions that replace the private copies of classes."""

    keeps_classes = True

    def __init__(self) -> None:
        super().__init__()
        self._copies: list[tuple[Any, Any]] = []

    def target(self, declared: Any, around: tuple[Any, ...] = ()) -> Any:
        """Return the type for msgspec to decode. `around` holds the aliases that are being expanded."""
        declared = unqualified(declared)
        if _is_supported(declared):
            return declared
        if is_adapted(declared):
            return _adapted(declared)
        if _is_complete(declared):
            return _deferred(declared, _reader_of(declared))
        if _is_class(declared):
            return self._copy(declared)
        if isinstance(declared, NewType):
            return self.target(declared.__supertype__, around)
        if is_alias(declared) and around.count(declared) < _levels_of(declared):
            return self.target(aliased(declared), (*around, declared))
        parts = tuple(self.target(part, around) for part in parts_of(declared) if not is_alias(declared))
        has_placeholder = any(isinstance(part, AnyInstance) for part in parts)
        if is_alias(declared) or (is_union(declared) and has_placeholder and len(members_of(declared)) > 1):
            return _deferred(declared, functools.partial(converter_of, declared))  # with a new expansion
        return rebuilt(declared, parts)

    def finisher(self, declared: Any) -> Convert:
        """Return the function that creates the classes in a decoded value and then enforces its constraints."""
        build, check = self.of(declared), validator_of_constraints(declared, _is_complete)
        return build if check is None else check if build is same else lambda value: check(build(value))

    def of(self, declared: Any) -> Convert:
        inner = bare(declared)
        if _is_complete(declared) or _is_complete(inner) or not any(map(_is_copied, nested_types(inner, ()))):
            return same
        return self.record(inner) if _is_class(inner) else self.inside(inner)

    def union(self, declared: Any) -> Convert:
        members = [(member, self.of(member)) for member in members_of(declared)]
        by_class = {}
        for member, convert in members:
            target = self.target(bare(member))
            cls = get_origin(target) or target
            by_class[dict if sort_of(cls) == "typed dict" else cls] = convert
        select = super().union(declared)
        return lambda value: by_class.get(type(value), select)(value)

    def record(self, declared: Any) -> Convert:
        cls, shape = get_origin(declared) or declared, shape_of(declared)
        template = {"typed dict": "[{name!r}]", "named tuple": "[{place}]"}.get(shape.sort, ".{name}")

        @functools.cache
        def steps() -> list[tuple[str, str, Convert]]:  # on first use, as the class may be recursive
            return [
                (field.attribute, template.format(name=field.name, place=place), self.finisher(field.type))
                for place, field in enumerate(shape.fields)
            ]

        defaulted = [
            each
            for each in shape.fields
            if each.factory or not (each.default is REQUIRED or each.default is UNKNOWN)
        ]
        checked_defaults = [
            (each, check)
            for each in defaulted
            if (check := validator_of_constraints(each.type, _is_complete))
        ]

        def create(copy: Any) -> Any:
            values = {}
            for attribute, step, finish in steps():
                value = copy.get(attribute, _ABSENT) if type(copy) is dict else getattr(copy, attribute)
                if value is not _ABSENT:
                    values[attribute] = value if finish is same else at(step, finish, value)
            for field, check in checked_defaults:
                if field.attribute not in values:
                    default = field.factory() if field.factory else field.default
                    values[field.attribute] = at(f".{field.name}", check, default)
            return construct(cls, shape, values)

        return create

    def _copy(self, declared: Any) -> Any:
        """Return a class of the same kind and layout as a message class, but without its methods and defaults."""
        for other, copy in self._copies:
            if other == declared:
                return copy
        shape = shape_of(declared)
        copy = _empty_copy((get_origin(declared) or declared).__name__, shape)
        self._copies.append((declared, copy))  # before its fields, as the class may be recursive
        for field in shape.fields:
            validator_of_constraints(field.type, _is_complete)  # reports invalid constraints at startup
        set_annotations(copy, {field.attribute: self.target(field.type) for field in shape.fields})
        return copy


def _empty_copy(name: str, shape: Shape) -> Any:
    names = [field.attribute for field in shape.fields]
    optional = {field.attribute for field in shape.fields if field.default is not REQUIRED}
    if shape.sort == "named tuple":
        return collections.namedtuple(name, names, defaults=[_ABSENT] * len(optional))
    if shape.sort == "typed dict":
        make: Any = TypedDict  # type checkers require literal fields in a call of TypedDict
        return make(name, {each: NotRequired[Any] if each in optional else Any for each in names})
    fields: list[Any] = [(each, Any, _ABSENT) if each in optional else (each, Any) for each in names]
    if shape.sort == "dataclass":
        return dataclasses.make_dataclass(name, fields, init=False, repr=False, eq=False, kw_only=True)
    tag_field, tag = shape.tag or (None, None)
    return msgspec.defstruct(
        name,
        fields,
        rename={field.attribute: field.name for field in shape.fields},
        tag_field=tag_field,
        tag=tag,
        array_like=shape.layout == "array",
        forbid_unknown_fields=shape.closed,
        kw_only=True,
        eq=False,
    )


def blank(cls: Any) -> Any:
    """Return an instance of a dataclass without any attributes."""
    if not issubclass(cls, BaseException):
        return object.__new__(cls)
    return OSError.__new__(cls) if issubclass(cls, OSError) else BaseException.__new__(cls)


def construct(cls: Any, shape: Shape, values: Mapping[str, Any]) -> Any:
    """Create an instance from validated attributes as msgspec does, with `__post_init__` but without `__init__`.

    Raises PlacedError if `__post_init__` rejects the values.
    """
    try:
        if shape.sort != "dataclass":
            return cls(**values)
        instance = blank(cls)
        for field in shape.fields:
            value = values.get(field.name, _ABSENT)
            if value is _ABSENT:
                value = field.default if field.factory is None else field.factory()
            if value is not REQUIRED:  # otherwise, `__post_init__` sets it
                object.__setattr__(instance, field.name, msgspec.UNSET if value is UNKNOWN else value)
        if hasattr(cls, "__post_init__"):
            instance.__post_init__()
    except (ValueError, TypeError) as error:
        raise PlacedError(str(error)) from error
    return instance


@remembered
def _adapted(declared: Any) -> Any:
    known = {"__pydantic_validator__": adapter_of(declared).validator, "declared": declared}
    return type("Adapted", (Adapted,), known)


def _deferred(declared: Any, reader: Callable[[Dialect], Convert]) -> Any:
    return type("Deferred", (Deferred,), {"declared": declared, "reader": functools.cache(reader)})


def _reader_of(declared: Any) -> Callable[[Dialect], Convert]:
    if sees_input(declared):
        # Reports invalid constraints at startup.
        input_validator(declared, lambda *_, **__: same, is_json=False)
        return lambda dialect: input_validator(
            declared, functools.partial(converter_of, dialect=dialect), is_json=dialect.is_json
        )
    if is_union(declared):
        return functools.partial(_union_reader, declared)
    return functools.partial(converter_of, aliased(declared))


def _union_reader(declared: Any, dialect: Dialect) -> Convert:
    """Return a function that selects the member of a union for built-in data, and converts the data to it."""
    selector = Selector(declared)
    choose = chooser_of(selector) if joins_dataclasses(declared) else selector.select
    converters = [converter_of(member, dialect) for member in selector.members]
    fallback = next((place for place, each in enumerate(selector.members) if sees_input(each)), 0)

    def read(value: Any) -> Any:
        if value is None and selector.is_nullable:
            return None
        place = choose(value)
        return converters[fallback if place is None else place](value)

    return read


def _levels_of(alias: Any) -> int:
    return int(math.log(_MAX_EXPANDED_REFERENCES, max(_references(alias), 2))) or 1


@functools.lru_cache(maxsize=4096)
def _references(alias: Any) -> int:
    """Return how often an alias refers to itself."""
    seen: list[Any] = []

    def occurrences(declared: Any) -> int:
        if declared == alias and seen:
            return 1
        if is_alias(declared):
            if declared in seen:
                return 0
            seen.append(declared)
            declared = aliased(declared)
        return sum(map(occurrences, parts_of(declared)))

    return occurrences(alias)
