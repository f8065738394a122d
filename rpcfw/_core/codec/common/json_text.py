"""Preserves `model_fields_set` for a model inside `pydantic.Json[...]`.

A field that the sender did not set is normally sent with a mark on its name; see `marks`. `Json[...]` sends a model as
JSON text, which has no such marks, so its unset fields are left out of the text instead.

A union member's tag, and a field whose value differs from its default, arrive as set.
"""

import contextlib
import json
from typing import Any

from rpcfw._core.codec.common.dumping import sources_of
from rpcfw._core.hints.shape import class_kind_of
from rpcfw._core.tree import Model, Node, Reach, Record, TypedField, node_of
from rpcfw._core.tree.classes import applies_to, decorators_of
from rpcfw._core.tree.traits import has_encoding, is_encoded, is_open
from rpcfw._core.tree.unions import tags_of

_COLLECTIONS = (list, tuple, set, frozenset)


def holds_json_models(node: Node) -> bool:
    """Return whether a type contains `pydantic.Json[...]` with a model in it, outside of any class."""
    return any(has_encoding(part) and part.holds(Model) for part in node.walk(Reach.OUTSIDE_CLASSES))


class UnsetRemover:
    """Removes the unset fields from the JSON texts in the serialized values of a type.

    It keeps the fields that the receiver cannot restore: those with a varying default, and the tags of union members.
    """

    def __init__(self, node: Node) -> None:
        records = [part for part in node.walk() if isinstance(part, Record)]
        self._classes = tuple(record.cls for record in records if record.class_kind in ("model", "dataclass"))
        members = [member for part in node.walk() if len(part.members) > 1 for member in part.members]
        self._tags = {member.cls: tags_of(member) for member in members if isinstance(member, Record)}

    def remove(self, value: Any, data: object, in_text: bool = False) -> object:
        """Return `data`, which is the serialized form of `value`, without unset fields in its JSON texts.

        `in_text` is true once the recursion has entered such a text.
        """
        if isinstance(data, str):
            has_parts = class_kind_of(type(value)) or isinstance(value, (*_COLLECTIONS, dict))
            if in_text or not has_parts or not data.startswith(("[", "{")):
                return data
            return json.dumps(self.remove(value, json.loads(data), True), separators=(",", ":"))
        if getattr(type(value), "__pydantic_root_model__", False):
            return self.remove(value.root, data, in_text)
        if isinstance(data, list | tuple) and isinstance(value, _COLLECTIONS) and len(value) == len(data):
            pairs = zip(sources_of([*value], data), data, strict=True)
            return [self.remove(source, item, in_text) for source, item in pairs]
        if not isinstance(data, dict):
            return data
        if isinstance(value, dict) and len(data) == len(value):
            sources = map(value.get, data) if data.keys() == value.keys() else value.values()
            return {
                key: self.remove(each, data[key], in_text) for each, key in zip(sources, data, strict=True)
            }
        return self._remove_fields(value, data) if in_text and isinstance(value, self._classes) else data

    def _remove_fields(self, value: object, data: dict[str, object]) -> object:
        record = node_of(type(value))
        assert isinstance(record, Record)
        # A dataclass does not record which fields are set, so all keys of its data are kept.
        kept = {*getattr(value, "__pydantic_fields_set__", data), *self._tags.get(record.cls, ())}
        remaining = dict(data)
        for field in record.fields:
            if field.name not in data:
                continue
            if field.name not in kept and _has_default(value, field, data[field.name]):
                del remaining[field.name]
            elif not is_open(field.node):  # the receiver cannot restore the fields of a model in `Any`
                remaining[field.name] = self.remove(getattr(value, field.name, None), data[field.name], True)
        return remaining


def _has_default(model: object, field: TypedField, data: object) -> bool:
    """Return whether a field has its default, and no serializer has replaced that in the JSON."""
    from pydantic_core import to_jsonable_python

    value = getattr(model, field.name, None)
    if type(value) is not type(field.default) or value != field.default:
        return False
    decorators = decorators_of(type(model))
    has_serializer = any(applies_to(each, field.name) for each in decorators.field_serializers.values())
    # The JSON of an encoded type, such as `Base64Bytes`, differs from the plain JSON of its value even without a
    # serializer. The comparison below cannot detect a replacement there, so the test of the value above decides.
    if is_encoded(field.node) or not (has_serializer or decorators.model_serializers):
        return True
    # `to_jsonable_python` lacks the model's settings for bytes, so it raises ValueError for bytes that are not UTF-8.
    with contextlib.suppress(ValueError):
        return bool(data == to_jsonable_python(value, by_alias=False, fallback=str))
    return False
