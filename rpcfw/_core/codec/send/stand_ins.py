"""Reads the fields of a *stand-in*: a dict, a tuple, a row or another object that is passed in place of a class.

For example, a method that is declared to return `User` may return an ORM row. A field of a pydantic model is *unset* if
it is not in `model_fields_set`. In built-in data, its name then has a *mark*; see `common.marks`.
"""

import contextlib
import datetime
import enum
from collections.abc import Callable, Collection, Mapping
from contextvars import ContextVar
from typing import Any

from rpcfw._core.codec.common.core_schemas import adapter_of
from rpcfw._core.codec.common.dumping import dump
from rpcfw._core.codec.common.errors import PlacedError, mismatch
from rpcfw._core.codec.common.marks import without_marks
from rpcfw._core.codec.common.packing import data_converter
from rpcfw._core.codec.common.requests import in_request
from rpcfw._core.hints import UnresolvedAnnotation
from rpcfw._core.hints.shape import REQUIRED, class_kind_of
from rpcfw._core.tree import Custom, Model, PydanticClass, Reach, Record, node_of, per_node
from rpcfw._core.tree.built_ins import SCALARS
from rpcfw._core.tree.classes import has_validators, is_secret_class, reads_input
from rpcfw._core.tree.model_fields import mode_of_encoded
from rpcfw._core.tree.traits import has_extra_items, has_validator_note, is_encoded, is_table

ABSENT = object()
_revealing = ContextVar("rpcfw_revealing", default=False)


def revealing[**P, T](convert: Callable[P, T]) -> Callable[P, T]:
    """Wrap a conversion for a request, in which a secret that is passed for a plain field keeps its value."""

    def convert_revealing(*args: P.args, **kwargs: P.kwargs) -> T:
        previous = _revealing.set(True)
        try:
            return convert(*args, **kwargs)
        finally:
            _revealing.reset(previous)

    return convert_revealing


def is_revealing() -> bool:
    """Return whether the current conversion is for a message in which secrets keep their values."""
    return _revealing.get()


def as_data(value: object, *, keeps_secrets: bool = False) -> object:
    """Return a value as built-in data, with the marks of unset fields."""
    return data_converter(reveal=keeps_secrets or _revealing.get())(value)


def as_plain_data(value: object) -> object:
    """Return a value as built-in data, without the marks of unset fields."""
    return without_marks(as_data(value))


def given_fields(node: Record, value: object) -> dict[str, object]:
    """Return the values that a stand-in has for the fields of a class, by attribute.

    Raises PlacedError if the object cannot represent the class.
    """
    shape = node.shape
    if isinstance(value, tuple | list) and shape.layout == "array" and not _shares_names(node, value):
        # `shape.tag` is the name and the value of a Struct's tag. In an array, that value comes first.
        head = [shape.tag[1]] if shape.tag else []
        if len(value) > len(head) + len(node.fields) or [*value[: len(head)]] != head:
            raise mismatch(f"{node.cls.__name__} with {len(node.fields)} values", value)
        return {field.attribute: item for field, item in zip(node.fields, value[len(head) :], strict=False)}
    if isinstance(value, Mapping):
        given = _entries(node, value)
        if len(given) < len(value) and has_extra_items(node):
            return dict(value)
        if shape.closed and node.class_kind == "struct" and in_request():
            _reject_unknown_keys(node, value)
        # A mapping may lack all declared fields if it is empty, if its keys become extra fields, or if it only has a
        # Struct's tag.
        may_be_empty = not value or shape.allows_extra or (shape.tag and [*value] == [shape.tag[0]])
    elif class_kind_of(type(value)):
        attributes = {field.attribute: getattr(value, field.attribute, ABSENT) for field in node.fields}
        given = {name: part for name, part in attributes.items() if part is not ABSENT}
        may_be_empty = False
    else:
        raise mismatch(node.cls.__name__, value)
    # A validator that receives the raw input may derive the fields from other keys.
    if not given and not may_be_empty and not (isinstance(node, PydanticClass) and reads_input(node.cls)):
        reject_unrelated(node, value)
    return given


def _shares_names(node: Record, value: object) -> bool:
    """Return whether a named tuple or a database row has a field of a class, so that it is read by name."""
    names = getattr(value, "_fields", ())
    return any(field.attribute in names for field in node.fields)


def _entries(node: Record, value: Mapping[object, object]) -> dict[str, object]:
    given = {field.attribute: value[field.name] for field in node.fields if field.name in value}
    if len(given) == len(value):
        return given
    names = {field.name for field in node.fields}
    for field in node.fields:
        if not field.aliases and field.attribute == field.name:
            continue
        aliases = [alias for alias in field.aliases if alias in value and alias not in names]
        if aliases:  # as in pydantic, an alias has priority
            given[field.attribute] = value[aliases[0]]
        elif field.attribute in value and field.attribute not in names:  # a Struct's field that is renamed
            given.setdefault(field.attribute, value[field.attribute])
    return given


def _reject_unknown_keys(struct: Record, value: Mapping[object, object]) -> None:
    known = {key for field in struct.fields for key in (field.name, field.attribute)}
    if struct.shape.tag:
        known.add(struct.shape.tag[0])
    for key in value:
        if key not in known:
            raise PlacedError(f"object contains unknown field `{key}`")


def has_required_fields(node: Record) -> bool:
    """Return whether validation rejects an object that has none of the fields of a class."""
    # A TypedDict does not count, because a sender sometimes filters its keys without validating it.
    return node.class_kind != "typed dict" and any(field.default is REQUIRED for field in node.fields)


def reject_unrelated(node: Record, value: object) -> None:
    """Raise PlacedError for an object without any of the declared fields, unless validation will reject it."""
    if node.fields and not has_required_fields(node):
        names = [field.name for field in node.fields[:5]]
        if len(node.fields) > 5:
            names.append("...")
        raise PlacedError(
            f"expected {node.cls.__name__}, got {type(value).__name__} with none of its fields ({', '.join(names)})"
        )


def as_sent(node: Record, source: object, given: dict[str, object]) -> dict[str, object]:
    """Turn the values of another class's instance into input: omit unset defaults, and encode `Base64Bytes`."""
    origin = node_of(type(source))
    assert isinstance(origin, Record)
    try:
        source_fields = {field.attribute: field for field in origin.fields}
    except UnresolvedAnnotation:
        # The class is not declared, so it may import its types only for type checkers.
        return given
    # A SQLModel row does not list its loaded columns in `model_fields_set`, so all of its fields count as set.
    fields_set = (
        source_fields if is_table(origin) else getattr(source, "__pydantic_fields_set__", source_fields)
    )
    for field in node.fields:
        if field.name not in given or field.name not in source_fields:
            continue
        value = given[field.name]
        # Custom types are not compared, because `==` may not return a bool, as for an array.
        is_comparable = type(value) is type(field.default) and not isinstance(field.node, Custom)
        if field.name not in fields_set and is_comparable and value == field.default:
            del given[field.name]
        elif is_encoded(field.node) and is_encoded(source_fields[field.name].node):
            given[field.name] = dump(
                adapter_of(field.node).serializer, value, mode=mode_of_encoded(field.node)
            )
    return given


def as_scalar_input(classes: tuple[type, ...], value: object) -> object:
    """Convert a value to its wire form unless it is an instance of `classes`, such as a UUID for a `str` field."""
    if type(value) in (str, int, float, bool, type(None)):
        return value
    if type(value) is memoryview and memoryview not in classes:
        return bytes(value)
    # A datetime with a time zone is sent as a msgpack timestamp rather than as text, so it needs no conversion.
    is_timestamp = isinstance(value, datetime.datetime) and value.tzinfo
    # An enum member for a `str` field is left for pydantic, which converts it to text even if its value is a number.
    if is_timestamp or isinstance(value, classes) or (classes == (str,) and isinstance(value, enum.Enum)):
        return value
    with contextlib.suppress(NotImplementedError, TypeError):
        return as_data(value, keeps_secrets=any(map(is_secret_class, classes)))
    return value


def copy_unset(source: object, created: Any, *, may_be_reordered: bool = False) -> None:
    """Mark optional fields as unset, at any depth, if they are unset in the model that they were read from.

    `may_be_reordered` is true if an enclosing field has a validator, which can sort or filter a list.
    """
    if type(source) is list and type(created) is list:
        for old, new in zip(source, created, strict=False):
            # Items are paired by position, and different scalar fields show that a pair is wrong. If the order cannot
            # have changed, the fields that were set may still differ, for example by stripped whitespace.
            normalized = () if may_be_reordered else getattr(old, "__pydantic_fields_set__", ())
            if _has_same_scalars(old, new, ignored=normalized):
                copy_unset(old, new, may_be_reordered=may_be_reordered)
        return
    if (
        type(source) is type(created)
        or (fields_set := getattr(source, "__pydantic_fields_set__", None)) is None
    ):
        return
    origin, model = node_of(type(source)), node_of(type(created))
    # A SQLModel row does not list its loaded columns in `model_fields_set`, so all of its fields count as set.
    if not isinstance(model, Model) or model.shape.is_wrapper or is_table(origin):
        return
    for field in model.fields:
        if field.name in fields_set:
            old, new = vars(source).get(field.name), vars(created).get(field.name)
            copy_unset(old, new, may_be_reordered=may_be_reordered or field.name in _validated_fields(model))
        elif field.default is not REQUIRED and field.name in origin.cls.model_fields:
            created.__pydantic_fields_set__.discard(field.name)


def _has_same_scalars(source: object, created: object, ignored: Collection[str]) -> bool:
    others = getattr(created, "__dict__", {})
    scalars = [item for item in getattr(source, "__dict__", {}).items() if type(item[1]) in SCALARS]
    # `is True` is needed because `==` does not always return a bool, for example for an array.
    return all((others.get(name, part) == part) is True for name, part in scalars if name not in ignored)


@per_node
def _validated_fields(model: Model) -> frozenset[str]:
    """Return the fields of a model that have a validator. The validators of nested classes do not count."""
    return frozenset(
        field.name
        for field in model.fields
        if has_validators(model.cls, field.name)
        or field.node.holds(has_validator_note, Reach.OUTSIDE_CLASSES)
    )
