"""Removes undeclared fields from dataclasses, pydantic models and similar objects before they are sent."""

from __future__ import annotations

import typing
from collections.abc import Callable, Mapping, Sequence
from operator import attrgetter, itemgetter
from typing import Any, Literal, get_args, get_origin

import msgspec

from rpcfw._core.codec.models import packer_of, written_fields
from rpcfw._core.codec.problems import PlacedError
from rpcfw._core.codec.projection.projection import (
    Part,
    Predicate,
    Projection,
    fields_predicate,
    holds_messages,
    mismatch,
    reduced,
)
from rpcfw._core.codec.pydantic_types import holds_encoded, is_encoded
from rpcfw._core.codec.structure import bare, fields_of
from rpcfw._core.codec.unset import with_marks
from rpcfw._core.hints.shape import Field, Sort, sort_of


def fill_class(made: Projection, declared: Any, cls: Any, of: Callable[[Any], Projection]) -> None:
    """Set up a `Projection` to send only the fields that a dataclass, pydantic model or similar class declares."""
    # The type checks are registered before the fields are processed, because a field may refer to the class itself.
    sort, fields = sort_of(cls), fields_of(declared)
    written = written_fields(cls) if sort == "model" else {}
    # pydantic encodes these fields, and they must not be encoded twice
    encoded = {field.name for field in fields if field.name in written and holds_encoded(field.type)}
    if getattr(cls, "__pydantic_root_model__", False):
        if encoded or (written and is_encoded(cls.model_fields["root"].rebuild_annotation())):
            made.predicates[cls] = None
            return
        made.predicates[cls] = lambda value: root.passes(value.root)
        root = of(fields[0].type)
        made.reduce = lambda value: reduced(root, value.root if isinstance(value, cls) else value, "")
        made.form = root.form
        return
    deep = [field for field in fields if holds_messages(field.type) and field.name not in encoded]
    parts: list[Part] = []
    if sort == "typed dict":
        made.predicates[dict] = _entries_predicate(frozenset(field.name for field in fields), parts)
    else:
        made.predicates[cls] = fields_predicate(parts) if deep else None
    record = _Record(cls, sort, fields)
    made.reduce, made.constants = record.reduce, record.constants
    made.reads_attributes = record.reads_attributes
    made.names = frozenset(field.name for field in fields)
    made.form = "array" if record.is_array else "map"
    for field in deep:
        part = record.parts[field.name] = of(field.type)
        get = itemgetter(field.name) if sort == "typed dict" else attrgetter(field.attribute)
        parts.append((get, part))
    if len(parts) == 1 and sort in ("dataclass", "struct", "model") and parts[0][1].items is not None:
        made.rows = parts[0][0], parts[0][1].items


def _entries_predicate(names: frozenset[str], parts: Sequence[Part]) -> Predicate:
    fields_pass = fields_predicate(parts)

    def predicate(value: dict[str, Any]) -> bool:
        return value.keys() <= names and fields_pass(value)

    return predicate


def _aliases_of(model: Any) -> dict[str, str]:
    """Return a mapping from the validation aliases of a model's fields to the field names."""
    return {
        alias: name
        for name, info in model.model_fields.items()
        for alias in getattr(info.validation_alias, "choices", [info.validation_alias])
        if isinstance(alias, str) and alias not in model.model_fields
    }


class _Record:
    """Extracts the fields of the declared message class from an object."""

    __slots__ = (
        "_aliases",
        "_allows_extra",
        "_cls",
        "_fields",
        "_sort",
        "_tag",
        "_written",
        "constants",
        "is_array",
        "parts",
        "reads_attributes",
    )

    def __init__(self, cls: Any, sort: Sort, fields: Sequence[Field]) -> None:
        self._cls = cls
        self._sort = sort
        self._fields = fields
        self.parts: dict[str, Projection] = {}
        config = cls.__struct_config__ if sort == "struct" else None
        self._tag: dict[str, Any] = (
            {} if config is None or config.tag is None else {config.tag_field: config.tag}
        )
        self.is_array = sort == "named tuple" or (config is not None and config.array_like)
        self._written = frozenset(written_fields(cls) if sort == "model" else ())
        self._aliases = _aliases_of(cls) if sort == "model" else {}
        self._allows_extra = sort == "model" and cls.model_config.get("extra") == "allow"
        self.reads_attributes = sort == "model" and bool(cls.model_config.get("from_attributes"))
        literals = [(field.name, bare(field.type)) for field in fields]
        self.constants = {name: get_args(hint) for name, hint in literals if get_origin(hint) is Literal}
        self.constants |= {name: (value,) for name, value in self._tag.items()}

    def reduce(self, value: Any) -> Any:
        """Return the declared fields as a dict, or as a list if the class is sent as an array."""
        if self._sort == "model" and isinstance(value, self._cls):
            return self._reduce_model(value)
        if self.reads_attributes and not isinstance(value, Mapping) and not self._has_fields(value):
            return self._reduce_model(self._from_attributes(value))
        given = self._read(value)
        for name, part in self.parts.items():
            if name in given:
                given[name] = reduced(part, given[name], f".{name}")
        if self.is_array:
            return [
                *self._tag.values(),
                *(given[field.name] for field in self._fields if field.name in given),
            ]
        return {**self._tag, **given} if self._tag else given

    def _reduce_model(self, value: Any) -> Any:
        """Serialize a pydantic model, and strip undeclared fields from the objects nested in it."""
        # If a custom pydantic serializer returns a value of a different type, that value is left unchanged.
        packed = packer_of(self._cls)(value)
        if not isinstance(packed, dict):
            return packed
        given = dict(packed)
        for name, part in self.parts.items():
            if name in given:
                try:
                    given[name] = reduced(part, given[name], f".{name}")
                except PlacedError:
                    if name not in self._written:
                        raise
        return with_marks(value, given)

    def _with_names(self, value: Mapping[Any, Any]) -> dict[Any, Any]:
        """Return a copy of a mapping in which field aliases are replaced with field names.

        An alias is left unchanged if the mapping already contains the field name.
        """
        renamed = {alias: name for alias, name in self._aliases.items() if name not in value}
        return {renamed.get(key, key): part for key, part in value.items()}

    def _has_fields(self, value: Any) -> bool:
        """Return whether a value is an instance of a message class and has an attribute for every declared field."""
        return bool(sort_of(type(value))) and all(hasattr(value, field.attribute) for field in self._fields)

    def _from_attributes(self, value: Any) -> Any:
        """Build a model from the attributes of an object, such as an ORM row."""
        from pydantic import ValidationError

        try:
            return self._cls.model_validate(value, from_attributes=True, by_name=True)
        except ValidationError as error:
            problem = error.errors()[0]
        raise PlacedError(problem["msg"], path="".join(f".{step}" for step in problem["loc"]))

    def _read(self, value: Any) -> dict[str, Any]:
        if self._sort not in ("dataclass", "struct") or not isinstance(value, self._cls):
            given = self._read_foreign(value)
            if given is not None:
                return given
        given = {}
        for field in self._fields:
            part = getattr(value, field.attribute, _ABSENT)
            # an array needs a value at every position
            if part is not _ABSENT and (part is not msgspec.UNSET or self.is_array):
                given[field.name] = part
        return given

    def _read_foreign(self, value: Any) -> dict[str, Any] | None:
        """Read field values from a dict or sequence that was passed in place of an instance of the declared class.

        Return None if the value's fields must be read with `getattr` instead.
        """
        cls, fields = self._cls, self._fields
        if isinstance(value, Mapping):
            if self._aliases:
                value = self._with_names(value)
            if self._allows_extra:
                return dict(value)
            return {field.name: value[field.name] for field in fields if field.name in value}
        if isinstance(value, tuple | list) and self.is_array:
            items = value[len(self._tag) :]
            if len(items) > len(fields) or [*value[: len(self._tag)]] != [*self._tag.values()]:
                raise mismatch(f"{cls.__name__} with {len(fields)} values", value)
            return {field.name: item for field, item in zip(fields, items, strict=False)}
        if not sort_of(type(value)):
            raise mismatch(cls.__name__, value)
        return None


_ABSENT: typing.Final = object()
