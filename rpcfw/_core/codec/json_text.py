"""Omits the unset fields of a model in `pydantic.Json[...]`. It is sent as text, which cannot mark them."""

from __future__ import annotations

import json
from collections.abc import Callable
from typing import Any

from rpcfw._core.codec.pydantic_types import is_encoded, nested_types
from rpcfw._core.codec.structure import bare, fields_of, is_union
from rpcfw._core.codec.unions import members_of, tag_names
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
        if isinstance(data, list | tuple) and isinstance(value, _ITEMS) and len(data) == len(value):
            return [remove(*pair, in_text) for pair in zip(value, data, strict=True)]
        if not isinstance(data, dict):
            return data
        if isinstance(value, dict) and len(data) == len(value):
            pairs = zip(value.values(), data.items(), strict=True)
            return {key: remove(own, part, in_text) for own, (key, part) in pairs}
        if not in_text or sort_of(cls) not in ("model", "dataclass"):
            return data
        given = {*getattr(value, "__pydantic_fields_set__", data), *tags.get(cls, ())}
        unset = {each.name for each in fields_of(cls) if each.name not in given and _has_default(value, each)}
        return {
            name: remove(getattr(value, name, None), data[name], True) for name in data if name not in unset
        }

    return remove


def _has_default(model: Any, field: Field) -> bool:
    value = getattr(model, field.name, None)
    return type(value) is type(field.default) and bool(value == field.default)
