"""Support for pydantic types, such as `SecretStr` and `HttpUrl`, when they are used outside a pydantic model.

This includes parameters, return values, dataclass fields and collection items.
"""

from __future__ import annotations

import dataclasses
import datetime
import functools
import ipaddress
import pathlib
import sys
from collections.abc import Callable, Iterator, Mapping
from typing import Annotated, Any, NewType, get_args, get_origin

from rpcfw._core.codec.structure import (
    LISTS,
    OUTSIDE_MODELS,
    AnyInstance,
    bare,
    fields_of,
    is_native,
    is_union,
    remembered,
)
from rpcfw._core.custom_types import ArrayType, MessageType, custom_of, described_of
from rpcfw._core.custom_types.classes import unwrapped
from rpcfw._core.hints import MAPS, aliased, is_alias, parts_of
from rpcfw._core.hints.shape import Sort, sort_of
from rpcfw._core.references import is_reference

_ALL_SORTS: tuple[Sort, ...] = (*OUTSIDE_MODELS, "model")
_NO_SCHEMA = ("config", "metadata", "serialization", "default", "strict_schema")
_ENCODINGS = frozenset({"EncodedBytes", "EncodedStr", "Json", "ImportString"})
_WRITTEN_AS_TEXT = frozenset({"AnyUrl", "MongoDsn", "NatsDsn", "PostgresDsn", "NameEmail"})
_TEXT_LIKE = (
    pathlib.PurePath,
    ipaddress.IPv4Address,
    ipaddress.IPv6Address,
    ipaddress.IPv4Network,
    ipaddress.IPv6Network,
)


def _pydantic_names(cls: Any) -> set[str]:
    """Return the names of all classes in `cls.__mro__` that are defined by pydantic."""
    bases = cls.__mro__ if isinstance(cls, type) else ()
    return {base.__name__ for base in bases if str(base.__module__).startswith("pydantic.")}


def is_secret(cls: Any) -> bool:
    """Return whether a class is `SecretStr`, `SecretBytes` or a `Secret`."""
    return not _pydantic_names(cls).isdisjoint(("Secret", "SecretBytes", "SecretStr"))


def is_datetime(cls: Any) -> bool:
    """Return whether a class is `datetime`, or one of pydantic's names for it, such as `AwareDatetime`."""
    return cls is datetime.datetime or any(name.endswith("Datetime") for name in _pydantic_names(cls))


def mask_of(secret: Any) -> str:
    """Return the placeholder text, such as ``**********``, that pydantic writes to JSON instead of a secret."""
    text = str(secret)
    return text.removeprefix("b").strip("'") if "SecretBytes" in _pydantic_names(type(secret)) else text


def nested_types(declared: Any, inside: tuple[Sort, ...] = _ALL_SORTS) -> Iterator[Any]:
    """Yield a type and every type nested in it, keeping any `Annotated` wrappers."""
    seen: set[Any] = set()
    pending = [declared]
    while pending:
        part = pending.pop()
        key = hashable(part)
        if key in seen:
            continue
        seen.add(key)
        yield part
        if described_of(part):
            continue
        if isinstance(part, NewType):
            pending.append(part.__supertype__)
        elif is_alias(part):
            pending.append(aliased(part))
        elif isinstance(part, AnyInstance):
            pending.append(part.declared)
        elif get_origin(part) is not Annotated and custom_of(part):
            continue
        elif get_origin(part) is not Annotated and sort_of(get_origin(part) or part) in inside:
            pending += [field.type for field in fields_of(part)]
        else:
            pending += parts_of(part)


def nested_schemas(schema: Any) -> Iterator[Mapping[str, Any]]:
    """Yield a pydantic core schema and every schema nested in it."""
    if isinstance(schema, Mapping):
        is_schema = isinstance(schema.get("type"), str)  # otherwise it maps names of fields to schemas
        if is_schema:
            yield schema
        for key, part in schema.items():
            if not is_schema or key not in _NO_SCHEMA:
                yield from nested_schemas(part)
    elif isinstance(schema, list | tuple):
        for part in schema:
            yield from nested_schemas(part)


def member_schemas(union: Mapping[str, Any]) -> list[Any]:
    """Return the members of a union in a pydantic core schema, without their tags or labels."""
    choices = union["choices"].values() if isinstance(union["choices"], Mapping) else union["choices"]
    return [each[0] if isinstance(each, tuple) else each for each in choices]


def first_path(alias: Any) -> list[Any]:
    """Return the steps of the first path in a validation alias of a pydantic core schema."""
    if isinstance(alias, str):
        return [alias]
    return list(alias[0] if isinstance(alias[0], list) else alias)


def hashable(part: Any) -> Any:
    """Return a key that identifies a type in a set or dict."""
    try:
        hash(part)
    except TypeError:  # not hashable, because the metadata of an Annotated may be any object
        return repr(part)
    return part


def _is_encoding(part: Any) -> bool:
    if described_of(part):
        return True
    notes = (part, *getattr(part, "__metadata__", ()))
    return any(_pydantic_names(note if isinstance(note, type) else type(note)) & _ENCODINGS for note in notes)


def is_encoded(declared: Any) -> bool:
    """Return whether a type (or a member of a union) is serialized by pydantic, as `Base64Bytes` is."""
    return _is_encoding(declared) or any(map(is_encoded, _alternatives(declared)))


def is_foreign(declared: Any) -> bool:
    """Return whether a type requires pydantic for decoding.

    For a union, each member is checked. The items of collections and the fields of classes are not checked.
    """
    alternatives = _alternatives(declared)
    if _is_encoding(declared) or any(map(is_foreign, alternatives)):
        return True
    target = get_origin(bare(declared)) or bare(declared)
    if alternatives or not isinstance(target, type) or is_native(target) or is_reference(target):
        return False
    if custom_of(declared):
        return False
    return hasattr(target, "__get_pydantic_core_schema__") or issubclass(target, _TEXT_LIKE)


@remembered
def is_adapted(declared: Any) -> bool:
    """Return whether pydantic validates all of a type that is not itself a model."""
    if "pydantic" not in sys.modules:
        return False
    if is_foreign(declared):
        return True
    inner = bare(declared)
    inner = bare(get_args(inner)[0]) if get_origin(inner) is list and get_args(inner) else inner
    parts = [part for part in nested_types(inner, ()) if bare(part) is part and not is_union(part)]
    parts = [part for part in parts if part is not type(None)]
    is_models = all(sort_of(part) == "model" for part in parts)
    return is_models and (len(parts) > 1 or (bool(parts) and sees_input(declared)))


def serializers_of(declared: Any, *, is_json: bool = True) -> list[Any]:
    """Return the `PlainSerializer` and `WrapSerializer` in a type's own metadata that apply to a format."""
    notes = [note for note in _own_notes(declared) if hasattr(note, "when_used")]
    return [note for note in notes if is_json or not note.when_used.startswith("json")]


def sees_input(declared: Any) -> bool:
    """Return whether a type's own metadata has a validator or serializer whose data may not match the type."""
    return takes_input(declared) or bool(serializers_of(declared, is_json=False))


def takes_input(declared: Any) -> bool:
    """Return whether a type's own metadata has a validator that runs before the type is checked."""
    return any(map(is_input_validator, _own_notes(declared)))


def reads_input(model: Any, name: str = "") -> bool:
    """Return whether a model has a validator that receives its input, or the input of the field `name`."""
    decorators = model.__pydantic_decorators__
    of_fields = (*decorators.field_validators.values(), *decorators.validators.values())
    found = [each for each in of_fields if name and {name, "*"} & {*each.info.fields}]
    found += (*decorators.model_validators.values(), *decorators.root_validators.values())
    return any(each.info.mode != "after" for each in found)


def is_wrap_serializer(note: Any) -> bool:
    """Return whether an item of `Annotated` metadata is a serializer that receives a handler."""
    return "WrapSerializer" in _pydantic_names(type(note))


def is_input_validator(note: Any) -> bool:
    """Return whether an item of `Annotated` metadata is a validator that runs before the type is checked."""
    return bool(_pydantic_names(type(note)) & {"BeforeValidator", "WrapValidator", "PlainValidator"})


@remembered
def holds_validators(declared: Any) -> bool:
    """Return whether decoding a type runs a user's validator or initializer, at any depth."""
    for part in nested_types(declared):
        if has_validators(get_origin(part) or part) or any(map(_is_validator, _own_notes(part))):
            return True
    return False


def has_validators(cls: Any, name: str = "") -> bool:
    """Return whether a class has a validator or an initializer that can change any field, or the field `name`."""
    decorators = getattr(cls, "__pydantic_decorators__", None)
    if decorators is None:
        return hasattr(cls, "__post_init__")
    hooks = ("__post_init__", "__pydantic_custom_init__")
    post_init = getattr(cls, "model_post_init", None)  # pydantic defines one for private attributes
    of_fields = (*decorators.field_validators.values(), *decorators.validators.values())
    return (
        any(getattr(cls, hook, None) for hook in hooks)
        or not getattr(post_init, "__module__", "pydantic.").startswith("pydantic.")
        or bool(decorators.model_validators or decorators.root_validators)
        or any(not name or {name, "*"} & {*each.info.fields} for each in of_fields)
    )


@functools.lru_cache(maxsize=4096)
def validated_fields(model: Any) -> frozenset[str]:
    """Return the fields of a model that have a validator. The validators of nested classes do not count."""
    return frozenset(
        field.name
        for field in fields_of(model)
        if has_validators(model, field.name)
        or any(_is_validator(note) for part in nested_types(field.type, ()) for note in _own_notes(part))
    )


def _is_validator(note: Any) -> bool:
    return hasattr(note, "__get_pydantic_core_schema__") and not hasattr(note, "when_used")


def _own_notes(declared: Any) -> list[Any]:
    return unwrapped(declared)[1] if "pydantic" in sys.modules else []


def _alternatives(declared: Any) -> tuple[Any, ...]:
    if isinstance(declared, NewType):
        return (declared.__supertype__,)
    if is_alias(declared):
        return (aliased(declared),)
    return parts_of(declared) if is_union(declared) or get_origin(declared) is Annotated else ()


@remembered
def holds_encoded(declared: Any) -> bool:
    """Return whether an annotation uses a serializer, `Base64Bytes` or a similar type outside a pydantic model."""
    parts = nested_types(declared, OUTSIDE_MODELS) if "pydantic" in sys.modules else ()
    return any(_is_encoding(part) or serializers_of(part) for part in parts)


@remembered
def holds_custom(declared: Any) -> bool:
    """Return whether a type contains a registered class or a numpy array at any depth."""
    return any(map(custom_of, nested_types(declared)))


@remembered
def holds_unknown(declared: Any) -> bool:
    """Return whether a type contains a class that pydantic cannot create or serialize, such as a msgspec Struct."""
    return holds_custom(declared) or any(
        sort_of(get_origin(part) or part) == "struct" for part in nested_types(declared)
    )


@remembered
def holds_arrays(declared: Any) -> bool:
    """Return whether a type contains a numpy array at any depth."""
    return any(isinstance(custom_of(part), ArrayType) for part in nested_types(declared))


@remembered
def holds_messages(declared: Any) -> bool:
    """Return whether a type contains a dataclass or similar class, a custom type, or a type like `Base64Bytes`."""
    return (
        any(sort_of(get_origin(part) or part) or is_reference(part) for part in nested_types(declared, ()))
        or holds_encoded(declared)
        or holds_custom(declared)
    )


def holds_classes(declared: Any) -> bool:
    """Return whether a type contains a dataclass, pydantic model or similar class."""
    return any(sort_of(get_origin(part) or part) for part in map(bare, nested_types(declared, ())))


def is_open(declared: Any) -> bool:
    """Return whether a type contains `Any` or a collection without an item type, outside of any class."""
    return any(bare(part) in (Any, object, tuple, *LISTS, *MAPS) for part in nested_types(declared, ()))


def protobuf_types(declared: Any) -> list[MessageType]:
    """Return the ``_pb2`` classes in a type, including those in the wire types of registered classes."""
    customs = map(custom_of, nested_types(declared)) if holds_custom(declared) else ()
    inner = [each for wire in wire_types(declared) for each in protobuf_types(wire)]
    return [each for each in customs if isinstance(each, MessageType)] + inner


def wire_types(declared: Any) -> list[Any]:
    """Return the wire types of the registered classes in a type."""
    customs = filter(None, map(custom_of, nested_types(declared))) if holds_custom(declared) else ()
    return [custom.wire_type for custom in customs if not isinstance(custom, ArrayType)]


@remembered
def holds_references(declared: Any) -> bool:
    """Return whether a type contains ``Ref[...]`` at any depth."""
    return any(map(is_reference, nested_types(declared)))


@remembered
def holds_secrets(declared: Any) -> bool:
    """Return whether a type contains a pydantic secret type, such as `SecretStr`, at any depth.

    Raises TypeError if the secret type is nested in `Json[...]`.
    """
    parts = list(nested_types(declared)) if "pydantic" in sys.modules else []
    for part in parts:
        if get_origin(part) is Annotated and _is_encoding(part) and holds_secrets(bare(part)):
            raise TypeError(
                f"cannot send {part} because pydantic would replace its secret values with asterisks; declare the "
                "type without Json[...]"
            )
    return any(is_secret(get_origin(part) or part) for part in parts) or any(
        is_secret(get_origin(part) or part) for wire in wire_types(declared) for part in nested_types(wire)
    )


@remembered
def reads_secrets(declared: Any) -> bool:
    """Return whether a type has a computed field, a serializer or a validator that may read a secret."""
    return holds_secrets(declared) and (
        holds_validators(declared)
        or any(_has_writers(part) or serializers_of(part) for part in nested_types(declared))
    )


@functools.lru_cache(maxsize=4096)
def changes_writers(subclass: Any, model: Any) -> bool:
    """Return whether a subclass overrides a method or class variable that the serializers of a model may read."""
    if subclass is model or not issubclass(subclass, model) or not _has_writers(model):
        return False
    names = {name for each in subclass.__mro__ if each not in model.__mro__ for name in vars(each)}
    return any(
        hasattr(model, name) for name in names if not name.startswith(("__", "_abc_", "_sa_", "model_"))
    )


def _has_writers(cls: Any) -> bool:
    found = getattr(cls, "__pydantic_decorators__", None)
    return bool(found and (found.computed_fields or found.field_serializers or found.model_serializers))


@remembered
def serializes_text(declared: Any) -> bool:
    """Return whether a type contains a serializer inside `Json[...]`. A stored copy cannot skip it."""
    texts = (part for part in nested_types(declared) if _is_encoding(part) and holds_classes(bare(part)))
    inner = (part for text in texts for part in nested_types(bare(text)))
    return any(_has_writers(part) or serializers_of(part) for part in inner)


@remembered
def adapter_of(declared: Any) -> Any:
    """Return pydantic's `TypeAdapter` for a type. Raises TypeError if pydantic does not support the type."""
    from pydantic import PydanticUserError, TypeAdapter

    try:
        return TypeAdapter(declared)
    except PydanticUserError as error:
        raise TypeError(
            f"pydantic failed to build a validator for {declared}: {str(error).splitlines()[0]}; replace the "
            "unsupported type with a dataclass or a pydantic model"
        ) from error


def serializing_type(declared: Any, *, is_json: bool) -> Any:
    """Return a type for pydantic that applies the serializers in an annotation's own metadata."""
    inner, notes = unwrapped(declared)[0], serializers_of(declared, is_json=is_json)
    try:
        adapter_of(inner)
    except TypeError:
        inner = Any
    always = {"json": "always", "json-unless-none": "unless-none"}  # the caller has selected the format
    notes = [
        dataclasses.replace(note, when_used=always.get(note.when_used, note.when_used)) for note in notes
    ]
    return Annotated[(inner, *notes)]


@functools.lru_cache(maxsize=4096)
def writer_of(cls: type) -> Callable[[Any], Any] | None:
    """Return the function that serializes instances of a class, or None if there is none.

    The function is `str` for URLs, paths, IP addresses and other classes that are sent as strings.
    """
    return str if _pydantic_names(cls) & _WRITTEN_AS_TEXT or issubclass(cls, _TEXT_LIKE) else None
