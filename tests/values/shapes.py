"""The test's own description of a type, and a walk over a value of that type."""

from __future__ import annotations

import dataclasses
import functools
from collections.abc import Iterator
from typing import Any, NamedTuple

MODELS = ("model", "root model", "table")
PYDANTIC = (*MODELS, "pydantic dataclass")
RECORDS = (*PYDANTIC, "dataclass", "struct", "typed dict", "named tuple")
UNIONS = ("union", "untagged")
SETS = ("set", "frozenset")


@dataclasses.dataclass(eq=False)
class Shape:
    kind: str  # one of RECORDS or UNIONS, a collection, "optional", "hooked", or the annotation of a leaf
    text: str  # the annotation
    items: list[Shape] = dataclasses.field(default_factory=list)
    fields: list[Member] = dataclasses.field(default_factory=list)
    options: set[str] = dataclasses.field(default_factory=set)  # class keywords, as source text
    hooks: list[str] = dataclasses.field(default_factory=list)  # each name starts with its mode

    @property
    def name(self):
        return self.text.partition("[")[0]

    @property
    def is_leaf(self):
        return not (self.items or self.fields)

    @property
    def has_key_union(self):
        return self.kind == "dict" and self.items[0].kind == "key union"

    @property
    def unhooked(self):
        return self.items[0].unhooked if self.kind == "hooked" else self

    @property
    def has_input_validator_outside_models(self):
        hooks = [name for part in self.parts(stop=PYDANTIC) if part.kind == "hooked" for name in part.hooks]
        return any(name.startswith(("before", "wrap")) for name in hooks)

    def parts(self, stop=(), found=None):
        """Return this shape and all shapes in it, without entering the kinds in `stop`."""
        found = [] if found is None else found
        if self not in found:
            found.append(self)
            for part in [] if self.kind in stop else self.items + [field.shape for field in self.fields]:
                part.parts(stop, found)
        return found

    def contains(self, *kinds):
        return any(part.kind in kinds for part in self.parts())

    def all_hooks(self):
        return [name for part in self.parts() for name in part.hooks]

    def excluded_fields(self):
        """Return the fields with `exclude=True`, at any depth."""
        return [field for part in self.parts() for field in part.fields if field.is_excluded]

    def member_for(self, value):
        """Return the member of a union that a value belongs to, or None."""
        return next((member for member in self.items if member.describes(value)), None)

    def describes(self, value):
        """Return whether a value has this type, as far as it differs from the other members of a union."""
        if self.kind == "list":
            return type(value) is list and all(map(self.items[0].describes, value))
        if self.kind == "iterable":
            return isinstance(value, list | Iterator)
        if self.kind == "hooked":
            return self.items[0].describes(value)
        if self.kind == "typed dict":
            return type(value) is dict and self.fields[0].name in value  # a required key
        return type(value).__name__ == self.name


@dataclasses.dataclass(eq=False)
class Member:
    name: str
    shape: Shape
    read_as: str  # the key in a JSON request
    written_as: str  # the key in a JSON response
    presence: str = "required"  # or "not required", "constant", "factory", "varying"
    default: str = ""  # source text
    default_repr: str | None = None  # known once the program is loaded
    has_mistyped_default: bool = False
    is_excluded: bool = False


ANY = Shape("Any", "Any")
MISTYPED = Shape("mistyped default", "object")


@functools.cache
def _items_of(iterator):
    """Return the items of an iterator, even if this function has already consumed it."""
    return [*iterator]


class Place(NamedTuple):
    """A part of a value, with the facts about its surroundings that the oracle needs."""

    shape: Shape
    value: Any
    path: str = ""
    in_model: bool = False  # pydantic's JSON format applies
    is_exact: bool = False  # in a strict model or a union, where 2.0 is not an int
    is_optional: bool = False  # a default, which the sender may omit
    is_unset: bool = False  # a model's constant default, which must not be validated
    is_unnamed: bool = False  # under a model serializer, whose output names no members of unions
    in_iterable: bool = False  # pydantic validates the value when it is read
    is_response: bool = False  # excluded fields are not part of the value
    field: Member | None = None

    def children(self):
        """Return the direct parts of the value, by their step in the path."""
        shape, value, kind = self.shape, self.value, self.shape.kind
        if kind == "iterable" and not isinstance(value, list):
            value = _items_of(value)
        inner = self._replace(
            in_model=self.in_model or kind in PYDANTIC,
            is_exact=self.is_exact or kind in UNIONS or "strict=True" in shape.options,
            is_unnamed=self.is_unnamed
            or (kind in ("model", "pydantic dataclass") and "serializer" in "".join(shape.hooks)),
            in_iterable=self.in_iterable or kind == "iterable",
            field=None,
        )
        if kind in RECORDS:
            return inner._fields_by_step()
        if kind in UNIONS:
            parts = [("", member, value)] if (member := shape.member_for(value)) else []
        elif kind in ("optional", "hooked"):
            parts = [] if value is None and kind == "optional" else [("", shape.items[0], value)]
        elif kind == "dict":
            parts = [(f"[{key!r}]", shape.items[1], item) for key, item in value.items()]
        elif kind == "pair":
            parts = [(f"[{index}]", shape.items[index], item) for index, item in enumerate(value[:2])]
        elif shape.items:
            items = sorted(value, key=repr) if kind in SETS else value
            parts = [(f"[{index}]", shape.items[0], item) for index, item in enumerate(items)]
        else:
            parts = []
        return {step: inner._replace(shape=of, value=item, path=self.path + step) for step, of, item in parts}

    def _fields_by_step(self):
        value, found = self.value, {}
        for field in self.shape.fields:
            if isinstance(value, dict) and field.name not in value:
                continue
            if field.is_excluded and self.is_response:
                continue
            item = value[field.name] if isinstance(value, dict) else getattr(value, field.name)
            if self.shape.kind in MODELS:
                is_default = field.name not in value.model_fields_set
                is_unset = is_default and field.presence == "constant"
                # Without its excluded fields, the data no longer equals the default.
                is_unset = is_unset and not field.shape.excluded_fields()
            else:
                is_default, is_unset = repr(item) == field.default_repr or field.presence == "varying", False
            found[f".{field.name}"] = self._replace(
                shape=MISTYPED if is_default and field.has_mistyped_default else field.shape,
                value=item,
                path=f"{self.path}.{field.name}",
                is_optional=self.is_optional or is_default,
                is_unset=self.is_unset or is_unset,
                field=field,
            )
        for key, item in (getattr(value, "model_extra", None) or {}).items():
            found[f".{key}"] = self._replace(shape=ANY, value=item, path=f"{self.path}.{key}")
        return found

    def walk(self):
        yield self
        for child in self.children().values():
            yield from child.walk()
