"""Serialization of pydantic models as msgpack maps. See the `validators` module for deserialization."""

from __future__ import annotations

import dataclasses
import functools
import re
from collections.abc import Callable, Collection, Mapping
from typing import Annotated, Any, get_args, get_origin

import msgspec

import rpcfw._core.speedups  # noqa: F401  # before its submodules, or threads can deadlock
from rpcfw._core.codec.built_ins import converter_of
from rpcfw._core.codec.json_text import holds_json_models, unset_remover
from rpcfw._core.codec.problems import MessageError
from rpcfw._core.codec.pydantic_types import (
    adapter_of,
    holds_classes,
    holds_custom,
    is_encoded,
    is_secret,
    mask_of,
    nested_types,
    serializers_of,
    validated_fields,
    writer_of,
)
from rpcfw._core.codec.structure import LISTS, SCALARS, bare, fields_of, is_native, is_union, parts_of
from rpcfw._core.codec.unset import PREFIX, marked_name, sources_of, with_marks, with_prefixes
from rpcfw._core.custom_types import MessageType, custom_of, described_of
from rpcfw._core.hints import MAPS, annotations_of
from rpcfw._core.hints.shape import REQUIRED, sort_of
from rpcfw._core.speedups.choice import records

_MISSING = object()
_MAX_CACHED = 4096
_unconverted: dict[type, tuple[tuple[str, ...], tuple[Any, ...], bool, bool]] = {}
"""The models whose values need no conversion.

Each has its field names, its keys for unset fields, whether it is simple, and whether it contains other models.
"""
_prefixed: dict[type, tuple[tuple[str, ...], tuple[Any, ...], bool, bool]] = {}
"""Like `_unconverted`, with text as the keys for unset fields."""


def _custom_writer(cls: type) -> Callable[[Any], Any] | None:
    """Return the function that converts an instance of a custom type if there is no annotation, or None."""
    if described := described_of(cls):
        return functools.partial(dump, adapter_of(cls).serializer, mode=described.mode)
    custom = next(filter(None, map(custom_of, cls.__mro__)), None)
    # The receiver could not tell a protobuf message from bytes.
    return None if custom is None or isinstance(custom, MessageType) else custom.encode


def _hook(
    write_secret: Callable[[Any], Any], pack_model: Callable[[Any], Callable[[Any], Any]]
) -> Callable[[Any], Any]:
    @functools.lru_cache(maxsize=_MAX_CACHED)
    def packer(cls: Any) -> Callable[[Any], Any]:
        if hasattr(cls, "__pydantic_decorators__"):
            return pack_model(cls)
        convert = (
            write_secret if is_secret(cls) else converter_of(cls) or writer_of(cls) or _custom_writer(cls)
        )
        if convert is None:
            name = f"{cls.__module__}.{cls.__qualname__}"
            raise NotImplementedError(f"objects of type {name} cannot be serialized")
        return convert

    def pack_any(value: Any) -> Any:
        cls: Any = type(value)
        return packer(cls)(value)

    if records is None:
        return pack_any
    known = _unconverted if pack_model is _marking_packer else _prefixed
    return functools.partial(records.fields_of_model, known, pack_any, None)


def _marking_packer(model: Any) -> Callable[[Any], Any]:
    pack = packer_of(model)
    is_root = getattr(model, "__pydantic_root_model__", False)
    return pack if is_root else lambda value: with_marks(value, pack(value))


def _prefixing_packer(model: Any) -> Callable[[Any], Any]:
    pack, mark = packer_of(model), PREFIX.__add__
    if model in _unconverted:
        names = _unconverted[model][0]
        _prefixed.setdefault(model, (names, tuple(map(mark, names)), False, False))
        return lambda value: with_marks(value, pack(value), mark)
    pack_marked = _marking_packer(model)
    return lambda value: with_prefixes(pack_marked(value))


@functools.cache
def _lost_secret() -> Any:
    """Return the placeholder for a mask that cannot be matched with its secret."""
    from pydantic import SecretStr

    return SecretStr("unknown")


def _reveal(secret: Any) -> Any:
    if secret is _lost_secret():
        raise MessageError(
            "a serializer for JSON masks a list of secrets and changes its length; use a validator instead"
        )
    return secret.get_secret_value()


pack_foreign = _hook(mask_of, _marking_packer)
"""The msgspec `enc_hook` for types that msgspec does not support natively.

Models become maps of their fields, and values such as numpy scalars become built-in ones. Secrets are masked. Anything
else is rejected.
"""
pack_revealing = _hook(_reveal, _marking_packer)
"""The msgspec `enc_hook` for call arguments. Unlike `pack_foreign`, it does not mask pydantic secrets."""


@functools.cache
def data_converter(*kept: type, reveal: bool) -> Callable[[Any], Any]:
    """Return a function that copies a value as built-in data, in which the names of unset fields start with `PREFIX`.

    Binary values and instances of the classes in `kept` are not converted to text.
    """
    hook = _hook(_reveal if reveal else mask_of, _prefixing_packer)
    return functools.partial(
        msgspec.to_builtins, builtin_types=(bytes, bytearray, memoryview, *kept), enc_hook=hook
    )


def _encoder_with(hook: Any) -> msgspec.msgpack.Encoder:
    """Return a msgpack encoder for `pack_foreign` or `pack_revealing`, which uses the C extension for simple models."""
    if records is not None:
        hook = functools.partial(hook.func, *hook.args[:-1], msgspec.Raw)
    return msgspec.msgpack.Encoder(enc_hook=hook)


ENCODER = _encoder_with(pack_foreign)
encode_value: Callable[[Any], bytes] = ENCODER.encode
encode_revealing: Callable[[Any], bytes] = _encoder_with(pack_revealing).encode
"""Encodes call arguments. Unlike `encode_value`, this function does not mask pydantic secrets such as `SecretStr`."""


def _is_simple(declared: Any, seen: set[type]) -> bool:
    """Return whether a type consists only of numbers, strings, lists and models, which the C extension can encode."""
    if get_origin(declared) is Annotated:  # aliases are not resolved, because they may be recursive
        return _is_simple(get_args(declared)[0], seen)
    if is_union(declared) or get_origin(declared) is list:
        return all(_is_simple(part, seen) for part in get_args(declared))
    if not isinstance(declared, type) or sort_of(declared) != "model":
        return declared in (None, type(None), bool, int, float, str)
    model: Any = declared
    if model in seen:  # it may be recursive
        return False
    seen.add(model)
    decorators = model.__pydantic_decorators__
    return (
        model.__getattribute__ is object.__getattribute__
        and not (dataclasses.is_dataclass(model) or decorators.model_serializers)
        and not getattr(model, "__pydantic_root_model__", False)
        and model.model_config.get("extra") != "allow"
        and all(_is_simple(field.annotation, seen) for field in model.model_fields.values())
        and not written_fields(model)
    )


def dump(serializer: Any, value: Any, *, marks: bool = False, **options: Any) -> Any:
    """Serialize a value with pydantic in round-trip mode. Secrets such as `SecretStr` are kept as objects.

    The unset fields of nested models are flagged. Those of the value itself are only flagged if `marks` is true.
    """
    return restore(value, serializer.to_python(value, by_alias=False, round_trip=True, **options), marks)


def restore(original: Any, dumped: Any, marks: bool = True) -> Any:
    """Adjust the output of pydantic's serializer before it is sent.

    Masked secrets are replaced with their real values, and fields that are not in `model_fields_set` are flagged.
    """
    cls = type(original)
    if isinstance(dumped, str):
        is_masked = hasattr(cls, "get_secret_value") and is_secret(cls) and dumped == mask_of(original)
        if is_masked:
            return original
    if getattr(cls, "__pydantic_root_model__", False):
        return restore(original.root, dumped)
    if isinstance(dumped, list | tuple) and not sort_of(type(dumped)):
        sources = sources_of([*original], dumped) if isinstance(original, Collection) else ()
        if len(sources) == len(dumped):
            return list(map(restore, sources, dumped))
        masks = {mask_of(each) for each in sources if is_secret(type(each))} - {""}
        return [_lost_secret() if type(item) is str and item in masks else item for item in dumped]
    elif isinstance(dumped, dict):
        if isinstance(original, Mapping):
            return _restore_entries(original, dumped)
        if sort_of(cls) == "model" or dataclasses.is_dataclass(cls):
            fields = {name: restore(getattr(original, str(name), None), dumped[name]) for name in dumped}
            return with_marks(original, fields) if marks and sort_of(cls) == "model" else fields
    return dumped


def copy_unset(source: Any, created: Any, *, may_move: bool = False) -> None:
    """Mark optional fields as unset, at any depth, if they are unset in the model that they were read from.

    `may_move` says that an enclosing field has a validator, which may have reordered the items of a list.
    """
    cls: Any = type(source)
    if hasattr(cls, "__table__"):  # the loaded columns of a SQLModel row are unset too
        return
    if {cls, type(created)} == {list}:
        for old, new in zip(source, created, strict=False):
            normalized = () if may_move else getattr(old, "__pydantic_fields_set__", ())
            if _has_same_scalars(old, new, ignored=normalized):
                copy_unset(old, new, may_move=may_move)
    elif cls is not type(created) and sort_of(cls) == "model" == sort_of(type(created)):
        for field in fields_of(type(created)) if not created.__pydantic_root_model__ else ():
            if field.name in source.__pydantic_fields_set__:
                old, new = source.__dict__.get(field.name), created.__dict__.get(field.name)
                copy_unset(old, new, may_move=may_move or field.name in validated_fields(created.__class__))
            elif field.default is not REQUIRED and field.name in cls.model_fields:
                created.__pydantic_fields_set__.discard(field.name)


def _has_same_scalars(source: Any, created: Any, ignored: Collection[str]) -> bool:
    others = getattr(created, "__dict__", {})
    scalars = [item for item in getattr(source, "__dict__", {}).items() if type(item[1]) in SCALARS]
    return all((others.get(name, part) == part) is True for name, part in scalars if name not in ignored)


def _restore_entries(original: Mapping[Any, Any], dumped: dict[Any, Any]) -> dict[Any, Any]:
    if original and is_secret(type(next(iter(original)))):  # masked keys are all equal, so entries were lost
        return dict(original)
    if dumped.keys() <= original.keys():
        return {key: restore(original[key], part) for key, part in dumped.items()}
    if len(original) == len(dumped):  # the keys were converted to text
        keys = map(_restore_key, original, dumped)
        return dict(zip(keys, map(restore, original.values(), dumped.values()), strict=True))
    return dumped


def _restore_key(original: Any, text: Any) -> Any:
    """Return a number or a boolean that pydantic's JSON mode has converted to text, and any other key as it is."""
    number = getattr(original, "value", original)
    return number if type(number) in (bool, int, float) and str(number).lower() == text else text


@functools.lru_cache(maxsize=_MAX_CACHED)
def packer_of(
    model: Any, skipped: frozenset[str] = frozenset(), *, writes_extra: bool = True
) -> Callable[[Any], Any]:
    """Return a function that converts an instance of a model or its subclass to a map of the model's fields.

    Values that msgpack supports are left unchanged. All other values are serialized by pydantic in JSON mode.
    The fields in `skipped` bypass their serializers. If there are any, the model's own serializer is bypassed too.
    Without `writes_extra`, the caller converts the extra fields.
    """
    decorators = model.__pydantic_decorators__
    serialize = functools.partial(dump, model.__pydantic_serializer__)
    if decorators.model_serializers and not skipped:
        *_, serializer = decorators.model_serializers.values()  # pydantic uses the last
        return functools.partial(serialize, mode=_mode(serializer.info.when_used))
    written = {name: mode for name, mode in written_fields(model).items() if name not in skipped}
    if getattr(model, "__pydantic_root_model__", False):
        return functools.partial(serialize, mode=written["root"]) if written else lambda value: value.root
    # A dict keeps the order of the fields.
    as_they_are = {name: None for name in model.model_fields if name not in written}
    groups = [(mode, {name for name in written if written[name] == mode}) for mode in set(written.values())]
    customized = {name for name in written if custom_mode(model, name) or is_conditional(model, name)}
    removers = {
        name: unset_remover(declared)
        for name in written.keys() - customized
        if holds_json_models(declared := model.model_fields[name].rebuild_annotation())
    }
    allows_extra = model.model_config.get("extra") == "allow"
    has_typed_extra = writes_extra and extra_type(model) is not Any
    if not groups and not allows_extra and not skipped and len(_unconverted) < _MAX_CACHED:
        declared = tuple(model.model_fields)
        seen: set[type] = set()
        is_simple = _is_simple(model, seen)
        is_nested = is_simple and len(seen) > 1
        # The C extension borrows the entries, so they must never be replaced.
        _unconverted.setdefault(model, (declared, tuple(map(marked_name, declared)), is_simple, is_nested))

    def pack(value: Any) -> Any:
        state = value.__dict__
        if not groups and not allows_extra and state.keys() == as_they_are.keys():
            return state
        packed = {}
        for name in as_they_are:
            # an ORM may load it on access
            field = state[name] if name in state else getattr(value, name, _MISSING)
            if field is not _MISSING:
                packed[name] = field
        for mode, names in groups:
            # pydantic does not validate defaults, so the field's serializer may not accept them
            unset = names - getattr(value, "__pydantic_fields_set__", names) - customized
            empty = {name: None for name in unset if state.get(name, _MISSING) is None}
            packed |= empty | serialize(value, mode=mode, include=names - empty.keys(), warnings=not unset)
        for name in removers.keys() & packed.keys() if removers else ():
            packed[name] = removers[name](getattr(value, name), packed[name])
        extra = (value.__pydantic_extra__ or {}) if allows_extra else {}
        if extra and has_typed_extra:  # pydantic removes the fields of subclasses
            extra = serialize(value, mode="python", include=set(extra))
        return {**packed, **extra} if extra else packed

    return pack


def extra_type(model: Any) -> Any:
    """Return the type that a model declares for the values of its extra fields, or `Any`."""
    info = getattr(model, "__pydantic_extra_info__", None)
    return (Any, *get_args(bare(info.annotation)))[-1] if info else Any


def written_fields(model: Any) -> dict[str, str]:
    """Return the fields of a model that must be serialized by pydantic.

    The result maps each field name to its serialization mode, either "json" or "python".
    """
    return {name: mode for name in model.model_fields if (mode := _written(model, name))}


def is_plain_field(model: Any, name: str) -> bool:
    """Return whether msgpack can hold every value of a field without pydantic's serializer."""
    declared = model.model_fields[name].rebuild_annotation()
    is_open = any(part in (Any, object, tuple, *LISTS, *MAPS) for part in parts_of(declared))
    is_special = is_conditional(model, name) or any(map(is_encoded, nested_types(declared, ())))
    return is_native(declared) and not is_open and not is_special


def _written(model: Any, name: str) -> str:
    """Return the pydantic serialization mode for a field: "json", "python", or "" if no conversion is needed."""
    info = model.model_fields[name]
    declared = info.rebuild_annotation()
    if any(map(described_of, nested_types(declared, ()))):
        return mode_of_encoded(declared)
    if mode := custom_mode(model, name):
        return mode
    if holds_custom(declared):  # in Python mode, pydantic leaves custom types for the projection to convert
        return "python" if is_conditional(model, name) else ""
    leaves = [
        part for part in map(bare, nested_types(declared, ())) if not get_args(part) and part is not ...
    ]
    others = [each for each in leaves if not is_native(each)]
    if (
        bytes in leaves
        and others
        and all(is_secret(each) or (isinstance(each, type) and writer_of(each)) for each in others)
    ):
        return "python"  # JSON cannot represent binary data
    if is_conditional(model, name) or not is_native(info.annotation):
        return "json"
    if any(map(is_encoded, nested_types(declared, ()))):
        return mode_of_encoded(declared)
    return ""


def mode_of_encoded(declared: Any) -> str:
    """Return the pydantic serialization mode, "json" or "python", for `Base64Bytes` or a similar type."""
    # JSON mode is used only if necessary, because JSON cannot represent binary data.
    if modes := {found.mode for found in map(described_of, nested_types(declared, ())) if found}:
        return "json" if "json" in modes else "python"
    notes = (note for part in nested_types(declared, ()) for note in getattr(part, "__metadata__", ()))
    is_import = any(type(note).__name__ == "ImportString" for note in notes)
    return "python" if is_native(declared) and not is_import else "json"


def is_conditional(model: Any, name: str) -> bool:
    """Return whether a field has `exclude_if`."""
    return getattr(model.model_fields[name], "exclude_if", None) is not None


def custom_mode(model: Any, name: str) -> str:
    """Return the mode ("json" or "python") of a field's custom pydantic serializer, or "" if the field has none."""
    for serializer in model.__pydantic_decorators__.field_serializers.values():
        if name in serializer.info.fields or "*" in serializer.info.fields:
            return _mode(serializer.info.when_used)
    for part in nested_types(model.model_fields[name].rebuild_annotation(), ()):
        for note in getattr(part, "__metadata__", ()):
            if hasattr(note, "when_used"):
                return _mode(note.when_used)
    return ""


def _mode(when_used: str) -> str:
    return "json" if when_used.startswith("json") else "python"


_UNTYPED = re.compile(r"(?i)\b(any|object|jsonvalue|(dict|mapping|list|tuple|sequence)(?!\[))\b")
"""Matches an annotation, quoted or not, that does not select the fields of its value."""


def writes_own_classes(part: Any) -> bool:
    """Return whether pydantic may write the objects in a type with the fields of their own classes."""
    if sort_of(part) != "model":
        as_any = any(
            type(note).__name__ in ("SerializeAsAny", "SkipValidation", "InstanceOf", "PlainValidator")
            for note in getattr(part, "__metadata__", ())
        )
        return holds_classes(part) and (as_any or bool(serializers_of(part)))
    if part.__pydantic_decorators__.model_serializers or part.model_config.get("polymorphic_serialization"):
        return True
    return bool(untyped_computed_fields(part)) or any(
        holds_classes(field.type) and custom_mode(part, field.name) for field in fields_of(part)
    )


@functools.lru_cache(maxsize=_MAX_CACHED)
def untyped_computed_fields(model: Any) -> frozenset[str]:
    """Return the computed fields of a model whose types do not limit what pydantic writes."""

    def hint(info: Any) -> str:
        getter = getattr(info.wrapped_property, "fget", None) or getattr(info.wrapped_property, "func", None)
        return str(annotations_of(getter).get("return", info.return_type))

    return frozenset(
        name for name, info in model.model_computed_fields.items() if _UNTYPED.search(hint(info))
    )
