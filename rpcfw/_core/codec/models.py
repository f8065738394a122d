"""Encoding pydantic models, as maps of their fields. Decoding is in `validators`."""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterator
from typing import Any, get_args

from rpcfw._core.codec.plain import converter_of
from rpcfw._core.codec.structure import is_native
from rpcfw._core.speedups.choice import records

_MISSING = object()
_MOST_KNOWN = 4096
_unconverted: dict[type, tuple[str, ...]] = {}
"""The fields of models whose values are all sent unchanged."""


def _pack(value: Any) -> Any:
    cls: Any = type(value)
    return _packer(cls)(value)


pack_foreign: Callable[[Any], Any] = (
    _pack if records is None else functools.partial(records.fields_of_model, _unconverted, _pack)
)
"""msgspec's hook for objects that it does not know.

Models become maps of their fields, and values such as numpy scalars become built-in ones. Anything else is refused.
"""


@functools.lru_cache(maxsize=_MOST_KNOWN)
def _packer(cls: Any) -> Callable[[Any], Any]:
    if hasattr(cls, "__pydantic_decorators__"):
        return packer_of(cls)
    convert = converter_of(cls)
    if convert is None:
        raise NotImplementedError(f"objects of type {cls.__module__}.{cls.__qualname__} cannot be serialized")
    return convert


@functools.lru_cache(maxsize=_MOST_KNOWN)
def packer_of(model: Any) -> Callable[[Any], Any]:
    """Make the function that converts an instance of a model, or of a subclass, to a map of the model's fields.

    Values that msgpack supports are not converted. pydantic converts all others, as for JSON.
    """
    decorators = model.__pydantic_decorators__
    serialize = model.__pydantic_serializer__.to_python
    if decorators.model_serializers:
        (serializer,) = decorators.model_serializers.values()
        return functools.partial(serialize, mode=_mode(serializer.info.when_used), by_alias=False)
    if getattr(model, "__pydantic_root_model__", False):
        return lambda value: value.root
    written = written_fields(model)
    as_they_are = {
        name: None for name in model.model_fields if name not in written
    }  # in the order of the fields
    groups = [(mode, {name for name in written if written[name] == mode}) for mode in set(written.values())]
    keeps_more = model.model_config.get("extra") == "allow"
    if not groups and not keeps_more and len(_unconverted) < _MOST_KNOWN:
        _unconverted[model] = tuple(model.model_fields)

    def pack(value: Any) -> Any:
        state = value.__dict__
        if not groups and not keeps_more and state.keys() == as_they_are.keys():
            return state
        packed = {}
        for name in as_they_are:
            # an ORM may load it on access
            field = state[name] if name in state else getattr(value, name, _MISSING)
            if field is not _MISSING:
                packed[name] = field
        for mode, names in groups:
            packed |= serialize(value, mode=mode, include=names, by_alias=False)
        return {**packed, **(value.__pydantic_extra__ or {})} if keeps_more else packed

    return pack


def written_fields(model: Any) -> dict[str, str]:
    """The fields that pydantic has to convert, each with the serialization mode."""
    return {name: mode for name in model.model_fields if (mode := _written(model, name))}


def _written(model: Any, name: str) -> str:
    """The serialization mode of a field; empty if its value is sent unchanged."""
    info = model.model_fields[name]
    for serializer in model.__pydantic_decorators__.field_serializers.values():
        if name in serializer.info.fields or "*" in serializer.info.fields:
            return _mode(serializer.info.when_used)
    for note in (*info.metadata, *_notes(info.annotation)):
        if hasattr(note, "when_used"):
            return _mode(note.when_used)
    return "" if getattr(info, "exclude_if", None) is None and is_native(info.annotation) else "json"


def _mode(when_used: str) -> str:
    return "json" if when_used.startswith("json") else "python"


def _notes(declared: Any) -> Iterator[Any]:
    yield from getattr(declared, "__metadata__", ())
    for part in get_args(declared):
        yield from _notes(part)
