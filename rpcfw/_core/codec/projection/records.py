"""Removes undeclared fields from dataclasses, pydantic models and similar objects before they are sent."""

from __future__ import annotations

from collections.abc import Sequence
from operator import attrgetter, itemgetter
from typing import Any, get_args, get_origin

import msgspec

from rpcfw._core.codec.instances import given_fields, instance_maker
from rpcfw._core.codec.models import extra_type, packer_of, written_fields
from rpcfw._core.codec.problems import PlacedError
from rpcfw._core.codec.projection.collections import Make
from rpcfw._core.codec.projection.projection import (
    Part,
    Predicate,
    Projection,
    Purpose,
    always_false,
    fields_predicate,
    reduced,
)
from rpcfw._core.codec.projection.stored import (
    holds_serialized_models,
    is_input,
    restorable_model,
    serialized_fields,
)
from rpcfw._core.codec.pydantic_types import (
    holds_classes,
    holds_encoded,
    nested_types,
)
from rpcfw._core.codec.structure import bare, is_native, shape_of
from rpcfw._core.codec.unset import with_marks
from rpcfw._core.hints.shape import sort_of


def fill_class(made: Projection, declared: Any, of: Make, purpose: Purpose) -> None:
    """Set up a `Projection` to send only the fields that a dataclass, pydantic model or similar class declares."""
    if purpose is not Purpose.STORE or sort_of(declared) != "model" or not serialized_fields(declared):
        _fill_fields(made, declared, of, purpose, frozenset())
    else:
        made.predicates[declared] = always_false
        made.reduce = restorable_model(
            declared, lambda names: _fill_fields(Projection(), declared, of, purpose, names).reduce
        )


def _fill_fields(
    made: Projection, declared: Any, of: Make, purpose: Purpose, skipped: frozenset[str]
) -> Projection:
    # The type checks are registered before the fields are processed, because a field may refer to the class itself.
    cls, shape = get_origin(declared) or declared, shape_of(declared)
    is_model = shape.sort == "model"
    written = frozenset(written_fields(cls) if is_model else ()) - skipped
    purposes = {
        field.name: purpose.as_input()
        if is_model
        and is_input(cls, field.name)
        and not (field.name in skipped and holds_serialized_models(field.type))
        else purpose
        for field in shape.fields
    }
    # pydantic encodes these fields, and they must not be encoded twice
    encoded = {
        field.name
        for field in shape.fields
        if field.name in written and holds_encoded(field.type) and not holds_classes(field.type)
    }
    deep = [
        field
        for field in shape.fields
        if purposes[field.name].may_change(field.type, in_model=is_model) and field.name not in encoded
    ]
    parts: list[Part] = []
    has_extra = is_model and _projects_extra(extra_type(cls), purpose)
    needs_defaults = (
        purpose is not Purpose.SEND and shape.sort == "struct" and cls.__struct_config__.omit_defaults
    )
    if shape.sort == "typed dict":
        made.predicates[dict] = _entries_predicate(frozenset(field.name for field in shape.fields), parts)
    elif skipped or has_extra or needs_defaults:  # the encoder would run the serializers, or omit fields
        made.predicates[cls] = always_false
    else:
        made.predicates[cls] = fields_predicate(parts) if deep else None
    record = _Record(declared, written, skipped)
    made.reduce = record.reduce
    record.extra = of(extra_type(cls), purpose) if has_extra else None
    for field in deep:
        part = of(field.type, purposes[field.name])
        if field.name in written and holds_classes(field.type):
            record.needs_instances = True  # pydantic serializes the classes in this field
        else:
            record.parts[field.name] = part
        get = itemgetter(field.name) if shape.sort == "typed dict" else attrgetter(field.attribute)
        parts.append((get, part))
    has_rows = (
        len(parts) == 1
        and shape.sort in ("dataclass", "struct", "model")
        and not (skipped or has_extra or needs_defaults)
    )
    if has_rows and parts[0][1].items is not None:
        made.rows = parts[0][0], parts[0][1].items
    return made


def _projects_extra(declared: Any, purpose: Purpose) -> bool:
    """Return whether extra fields need a projection, and hold no class that only pydantic can write."""
    parts = map(bare, nested_types(declared, ()))
    return purpose.may_change(declared, in_model=True) and all(
        sort_of(part) == "model"
        or (not sort_of(get_origin(part) or part) and (get_args(part) or is_native(part)))
        for part in parts
        if part is not Ellipsis
    )


def _entries_predicate(names: frozenset[str], parts: Sequence[Part]) -> Predicate:
    fields_pass = fields_predicate(parts)

    def predicate(value: dict[str, Any]) -> bool:
        return value.keys() <= names and fields_pass(value)

    return predicate


class _Record:
    """Extracts the fields of the declared message class from an object."""

    __slots__ = ("_cls", "_declared", "_shape", "_skipped", "_written", "extra", "needs_instances", "parts")

    def __init__(self, declared: Any, written: frozenset[str], skipped: frozenset[str]) -> None:
        self._declared = declared
        self._cls = get_origin(declared) or declared
        self._shape = shape_of(declared)
        self._written = written
        self._skipped = skipped
        self.extra: Projection | None = None
        self.needs_instances = False
        self.parts: dict[str, Projection] = {}

    def reduce(self, value: Any) -> Any:
        """Return the declared fields as a dict, or as a list if the class is sent as an array."""
        shape = self._shape
        if shape.sort == "typed dict":
            given = given_fields(self._declared, value)
        else:
            if not isinstance(value, self._cls) or self.needs_instances:
                value = instance_maker(self._declared)(value)
            if shape.sort == "model":
                return self._reduce_model(value)
            given = {}
            for field in shape.fields:
                part = getattr(value, field.attribute, msgspec.UNSET)
                if part is not msgspec.UNSET or shape.layout == "array":  # it has a value at every position
                    given[field.name] = part
        for name, inner in self.parts.items():
            if given.get(name, msgspec.UNSET) is not msgspec.UNSET:
                given[name] = reduced(inner, given[name], f".{name}")
        if shape.tag:
            given = {shape.tag[0]: shape.tag[1], **given}
        return [*given.values()] if shape.layout == "array" else given

    def _reduce_model(self, value: Any) -> Any:
        """Serialize a pydantic model, and strip undeclared fields from the objects nested in it."""
        packed = packer_of(self._cls, self._skipped, writes_extra=self.extra is None)(value)
        if self._cls.__pydantic_decorators__.model_serializers and not self._skipped:
            return packed if self._shape.is_wrapper else with_marks(value, packed)
        given = {"root": packed} if self._shape.is_wrapper else dict(packed)
        for name, part in self.parts.items():
            try:
                if name in given:
                    given[name] = reduced(part, given[name], "" if self._shape.is_wrapper else f".{name}")
            except PlacedError:
                if name not in self._written:  # a serializer may return another type
                    raise
        if self.extra:
            for name, extra in (value.__pydantic_extra__ or {}).items():
                given[name] = reduced(self.extra, extra, f".{name}")
        return given["root"] if self._shape.is_wrapper else with_marks(value, given)
