"""Omits the unset fields of a model in `pydantic.Json[...]`. It is sent as text, which cannot mark them."""

from __future__ import annotations

import contextlib
import json
from collections.abc import Callable
from typing import Any, get_origin

from rpcfw._core.codec.pydantic_types import is_encoded, is_open, nested_types
from rpcfw._core.codec.structure import bare, fields_of, is_union
from rpcfw._core.codec.unions import members_of, tag_names
from rpcfw._core.codec.unset import sources_of
from rpcfw._core.custom_types import described_of
from rpcfw._core.hints.shape import Field, sort_of

_ITEMS = (list, tuple, set, frozenset)


def holds_json_models(declared: Any) -> bool:
    """Return whether a type contains `pydantic.Json[...]` with a model in it, outside of any class."""
    texts = (part for part in nested_types(declared, ()) if is_encoded(part) and not described_of(part))
    return any(sort_of(part) == "model" for text in texts for part in nested_types(text))


def unset_remover(declared: Any) -> Callable[[Any, Any], Any]:
    """Return a function that takes a value and its serialized form, and returns that form without unset fields.

    The function keeps the fields that the receiver cannot restore: those with a varying default, and the tags of the
    members of a union.
    """
    if not holds_json_models(declared):
        return lambda _, data: data
    unions = [[*map(bare, members_of(part))] for part in map(bare, nested_types(declared)) if is_union(part)]
    tags = {each: tag_names(each) for some in unions if len(some) > 1 for each in some if sort_of(each)}
    classes = tuple(
        cls
        for part in nested_types(declared)
        if sort_of(cls := get_origin(part) or part) in ("model", "dataclass")
    )

    def remove(value: Any, data: Any, in_text: bool = False) -> Any:
        cls = type(value)
        if isinstance(data, str):
            if not data.startswith(("[", "{")) or not (sort_of(cls) or isinstance(value, (*_ITEMS, dict))):
                return data
            return (
                data if in_text else json.dumps(remove(value, json.loads(data), True), separators=(",", ":"))
            )
        if getattr(cls, "__pydantic_root_model__", False):
            return remove(value.root, data, in_text)
        is_list = isinstance(data, list | tuple) and isinstance(value, _ITEMS)
        if is_list and len(sources := sources_of([*value], data)) == len(data):
            return [remove(*pair, in_text) for pair in zip(sources, data, strict=True)]
        if not isinstance(data, dict):
            return data
        if isinstance(value, dict) and len(data) == len(value):
            owns = map(value.get, data) if data.keys() == value.keys() else value.values()
            pairs = zip(owns, data.items(), strict=True)
            return {key: remove(own, part, in_text) for own, (key, part) in pairs}
        if not in_text or sort_of(cls) not in ("model", "dataclass") or not isinstance(value, classes):
            return data
        given, data = {*getattr(value, "__pydantic_fields_set__", data), *tags.get(cls, ())}, dict(data)
        for field in (each for each in fields_of(cls) if each.name in data):
            if field.name not in given and _has_default(value, field, data[field.name]):
                del data[field.name]
            elif not is_open(field.type):  # the receiver cannot restore the fields of a model in `Any`
                data[field.name] = remove(getattr(value, field.name, None), data[field.name], True)
        return data

    return remove


def _has_default(model: Any, field: Field, data: Any) -> bool:
    """Return whether a field has its default, and no serializer has replaced that in the JSON."""
    from pydantic_core import to_jsonable_python

    value = getattr(model, field.name, None)
    if type(value) is not type(field.default) or value != field.default:
        return False
    if is_encoded(field.type) or not _has_serializer(type(model), field):
        return True
    with contextlib.suppress(ValueError):  # the model has its own settings for bytes
        return bool(data == to_jsonable_python(value, by_alias=False, fallback=str))
    return False


def _has_serializer(model: Any, field: Field) -> bool:
    """Return whether a serializer that can read the other fields of a model writes a field."""
    decorators = model.__pydantic_decorators__
    names = {name for each in decorators.field_serializers.values() for name in each.info.fields}
    return bool(decorators.model_serializers or names & {field.name, "*"})
