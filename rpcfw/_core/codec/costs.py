"""Estimates how much memory a message needs once it is decoded, for msgpack, JSON and protobuf alike.

The estimate covers what the size of a message does not limit: fields that the sender omits, scalars that become large
objects, and the errors that pydantic keeps until it has validated everything. Numbers, strings and dates are free.
"""

# The prices are in bytes. They are measured on CPython 3.11, and rounded up where creating the object is slow.

from __future__ import annotations

import collections
import dataclasses
import decimal
import enum
import operator
import sys
from collections.abc import Collection, Iterator, Mapping
from typing import Any, Literal, get_args, get_origin

from rpcfw._core.codec.choices import choices_of
from rpcfw._core.codec.pydantic_types import is_foreign, nested_types, sees_input
from rpcfw._core.codec.structure import (
    LISTS,
    OUTSIDE_MODELS,
    SCALARS,
    AnyInstance,
    bare,
    is_union,
    parts_of,
    remembered,
    shape_of,
    unqualified,
)
from rpcfw._core.custom_types import custom_of, described_of
from rpcfw._core.hints.shape import REQUIRED, Field, Shape, sort_of

FIELD_BYTES = 48
_STRUCT_FIELD_BYTES = 16
_FAST_FIELDS = 100
"""Further fields of a class count twice, because Python sets them more slowly."""
_CONTAINER_BYTES = 64
_OBJECT_BYTES = 512
"""The price of a URL, a path or an instance of a registered class, and of a default that pydantic copies."""
_SCALAR_BYTES = dict.fromkeys((*SCALARS, Literal), 0) | {decimal.Decimal: 128, memoryview: _OBJECT_BYTES}
_UNKNOWN_MEMBER_BYTES = 1024
_ERROR_BYTES = 480
_STEP_BYTES = 64
"""The price of one step in the location of an error. pydantic copies the location, with its keys, for each error."""
_KEY_BYTES = 16
"""The price of each character of such a key, which is escaped and copied again to report the error."""
_MAX_STEPS = 512
_UNBOUNDED = 1 << 62


@dataclasses.dataclass(eq=False)
class Cost:
    """The price of a value of one type, and the costs of its parts.

    Attributes:
        size: The price of the value itself.
        known: The numbers of an enum that creates a new member for any other number.
        items: The cost of the items of a list.
        entries: The costs of the keys and values of a dict, or of the unknown fields of a model.
        shape: The fields of a record.
        fields: The cost of each field by name and by alias, and the price of its default, or None if it is required.
        defaults: The price of all defaults.
        required: The names of the required fields.
        members: The members of a union.
        plain: The classes of values that a union accepts as they are.
        tries_all: Whether pydantic validates a value against every member of a union.
        tries: How many times a value inside this type may be validated.
    """

    size: int = 0
    known: frozenset[Any] | None = None
    items: Cost | None = None
    entries: tuple[Cost, ...] = ()
    shape: Shape | None = None
    fields: dict[Any, tuple[Cost, int | None]] = dataclasses.field(default_factory=dict)
    defaults: int = 0
    required: tuple[str, ...] = ()
    members: tuple[Cost, ...] = ()
    plain: tuple[type, ...] = ()
    tries_all: bool = False
    tries: int = 1
    is_recursive: bool = True  # until its parts are known

    def parts(self) -> tuple[Cost, ...]:
        """Return the members of a union, or the costs of the contents of a collection."""
        return (*self.members, *self.entries, *filter(None, [self.items]))

    def when_empty(self, error: int) -> int:
        """Return the price of a value that has none of its fields, given the price of an error."""
        return max(self.size, error) + self.defaults + len(self.required) * error

    def unknown(self, values: Any) -> Iterator[int]:
        """Yield the price of the enum members that some numbers create, in parts."""
        for start in range(0, len(values), 1 << 16):
            numbers = values[start : start + (1 << 16)]
            if self.known is None:
                return
            if not (set(map(type, numbers)) == {int} and self.known.issuperset(numbers)):
                yield _UNKNOWN_MEMBER_BYTES * sum(type(n) is int and n not in self.known for n in numbers)


class CostModel:
    """The costs of a declared type.

    Attributes:
        root: The cost of the whole message.
        error: The price of a validation error, or 0 if decoding stops at the first one.
        per_container: The highest price of a list, map or record that a message can repeat.
        per_value: The highest price of any other value that a message can repeat.
    """

    def __init__(self, declared: Any) -> None:
        # Many methods share the types of their parameters, so the record for their arguments reuses those models.
        is_arguments = sort_of(declared) == "struct" and declared.__module__.startswith(__package__)
        types = [field.type for field in shape_of(declared).fields] if is_arguments else [declared]
        shared = [cost_model(each) for each in types if is_arguments]
        self.error: int = _ERROR_BYTES * any(map(holds_models, types))
        is_untyped = bool(self.error) or any(map(_has_hooks, types))
        self.per_container: int = max(
            [_CONTAINER_BYTES * is_untyped, *(each.per_container for each in shared)]
        )
        self.per_value: int = max([self.error, *(each.per_value for each in shared)])
        self._nested_dicts: int = sum(each._nested_dicts for each in shared)
        self._shared = {_hashable(part): each.root for part, each in zip(types, shared, strict=False)}
        self._known: dict[Any, Cost] = {}
        self._open: list[Any] = []
        self.root: Cost = self._cost(declared, repeats=False)

    def at_most(self, size: int, containers: int, values: int, longest: int = _UNBOUNDED) -> int:
        """Return the highest possible price of a message, given its size, its counts and its longest string."""
        price = (containers * self.per_container + values * self.per_value) * self.root.tries
        if self.error:
            steps = key_steps(min(size, longest * self._nested_dicts))
            steps = key_steps(size) + min(size, _MAX_STEPS) if self.root.is_recursive else steps
            price *= 1 + steps * _STEP_BYTES // self.error
        return price

    def error_at(self, steps: int) -> int:
        """Return the price of an error whose location has this many steps."""
        return self.error and max(self.error, steps * _STEP_BYTES)

    def prices(self, message: Any) -> Iterator[int]:
        """Yield the price of a message that was decoded without a type. It comes in parts, so you can stop early."""
        level = {(self.root, 0): [message]}  # values with the same cost and depth are priced together
        while level:
            below: dict[tuple[Cost, int], list[Any]] = collections.defaultdict(list)
            for (cost, steps), values in level.items():
                error = self.error_at(steps)
                if cost.members:
                    others = [each for each in values if type(each) not in cost.plain]
                    yield len(others) * cost.size + (len(values) - len(others)) * error
                    for member, some in _by_member(cost, others):
                        below[member, steps + 1] += some
                    continue
                yield len(values) * max(cost.size, error)
                yield from cost.unknown(values)
                if cost.items:
                    for each in (each for each in values if type(each) is list):
                        below[cost.items, steps + 1] += each
                elif cost.fields or cost.entries:
                    yield _absent_fields(cost, values, error, below, steps + 1)
            level = {place: values for place, values in below.items() if values}

    def _cost(self, declared: Any, repeats: bool, is_tagged: bool = False) -> Cost:
        """Return the cost of a type. `repeats` is whether a message can contain any number of its values."""
        if self._shared and _hashable(declared) in self._shared:
            return self._shared[_hashable(declared)]
        part, notes = bare(declared), getattr(declared, "__metadata__", ())
        if isinstance(part, AnyInstance):
            return self._cost(part.declared, repeats)
        custom = described_of(unqualified(declared)) or custom_of(part)
        is_tagged = is_union(part) and (is_tagged or any(getattr(n, "discriminator", None) for n in notes))
        name = (_hashable(part), custom and _hashable(custom.wire_type), is_tagged)
        repeats |= name in self._open
        if (name, repeats) not in self._known:
            cost = self._known[name, repeats] = Cost()
            self._open.append(name)
            if custom:
                cost.size, cost.members = _OBJECT_BYTES, (self._cost(custom.wire_type, repeats),)
            elif is_union(part):
                self._union(cost, get_args(part), repeats, is_tagged)
            else:
                self._describe(cost, part, repeats)
            self._open.pop()
            inner = [*cost.parts(), *(each for each, _ in cost.fields.values())]
            cost.is_recursive = any(each.is_recursive for each in inner)
            cost.tries = max([cost.tries, *(each.tries for each in inner)])
            if repeats and inner and not cost.members:
                self.per_container = max(self.per_container, cost.when_empty(self.error))
            elif repeats:
                self.per_value = max(self.per_value, cost.size + _UNKNOWN_MEMBER_BYTES * bool(cost.known))
            if custom or part in (Any, object) or sum(bool(each.shape) for each in cost.members) > 1:
                self.per_container = max(self.per_container, _CONTAINER_BYTES)  # it is decoded without a type
        return self._known[name, repeats]

    def _union(self, cost: Cost, members: tuple[Any, ...], repeats: bool, is_tagged: bool) -> None:
        cost.members = tuple(
            self._cost(each, repeats, is_tagged) for each in members if each is not type(None)
        )
        cost.plain = tuple(
            c for each in (type(None), bool, int, float, str) if each in members for c in SCALARS[each]
        )
        cost.tries_all = bool(self.error) and not is_tagged
        if cost.tries_all:
            kinds = [bool(each.items) for each in cost.members if each.is_recursive]
            is_exponential = len(kinds) > len(set(kinds))  # two members descend into the same value
            cost.tries = _UNBOUNDED if is_exponential else sum(each.tries for each in cost.members)

    def _describe(self, cost: Cost, part: Any, repeats: bool) -> None:
        target, arguments = get_origin(part) or part, get_args(part)
        cls = target if isinstance(target, type) else object
        if target in _SCALAR_BYTES:
            cost.size = _SCALAR_BYTES[target]
        elif issubclass(cls, enum.Enum):
            if issubclass(cls, int | enum.Flag) and target._missing_.__qualname__ != "Enum._missing_":
                cost.known = frozenset(choices_of(cls)) | {0}
        elif sort_of(cls):
            self._record(cost, shape_of(part), getattr(cls, "model_fields", {}), repeats)
        elif cls is tuple and arguments and Ellipsis not in arguments:
            fields = (Field(f"item_{place}", each) for place, each in enumerate(arguments, 1))
            self._record(cost, Shape(tuple(fields), "array"), {}, repeats)
        elif issubclass(cls, Mapping):
            cost.size = _CONTAINER_BYTES
            cost.entries = tuple(self._cost(each, True) for each in (*arguments, Any, Any)[:2])
            self._nested_dicts += any(each.shape or each.parts() for each in cost.entries)
        elif cls in LISTS or (issubclass(cls, Collection) and not issubclass(cls, str | bytes)):
            cost.size, cost.items = _CONTAINER_BYTES, self._cost((*arguments, Any)[0], True)
        elif part not in (Any, object):
            cost.size = _OBJECT_BYTES

    def _record(self, cost: Cost, shape: Shape, infos: dict[str, Any], repeats: bool) -> None:
        cost.shape = None if shape.is_wrapper else shape
        price = FIELD_BYTES if shape.sort in ("dataclass", "model") else _STRUCT_FIELD_BYTES
        cost.size = _CONTAINER_BYTES + (len(shape.fields) + max(0, len(shape.fields) - _FAST_FIELDS)) * price
        for field in shape.fields:
            inner = self._cost(field.type, repeats, bool(infos and infos[field.name].discriminator))
            if shape.is_wrapper:
                cost.size, cost.members = _OBJECT_BYTES // 2, (inner,)
                return
            is_copied = shape.sort == "model" and not field.factory and type(field.default).__hash__ is None
            default = 0
            if field.factory or is_copied:
                nested = max(each.when_empty(0) for each in (inner, *inner.members))
                default = max(sys.getsizeof(field.default), nested, _OBJECT_BYTES * is_copied)
            cost.defaults += default
            cost.required += (field.name,) * (field.default is REQUIRED)
            # A format accepts either the name or the aliases, so neither proves that the default is unused.
            saved = None if field.default is REQUIRED else 0 if field.aliases else default
            cost.fields |= dict.fromkeys((field.name, *field.aliases), (inner, saved))
        if shape.sort == "model" and (shape.closed or shape.allows_extra):
            cost.entries = (self._cost(str, True), self._cost(Any, True))


cost_model = remembered(CostModel)


@remembered
def holds_models(declared: Any) -> bool:
    """Return whether a type contains pydantic models."""
    return any(sort_of(get_origin(part) or part) == "model" for part in parts_of(declared, OUTSIDE_MODELS))


@remembered
def _has_hooks(declared: Any) -> bool:
    """Return whether a part of a type is decoded without a type, and then validated by pydantic."""
    return any(is_foreign(part) or sees_input(part) for part in nested_types(declared, OUTSIDE_MODELS))


def key_steps(length: int) -> int:
    """Return how many steps a dict key adds to the location of an error. Short keys add none."""
    return length // 16 * (16 * _KEY_BYTES // _STEP_BYTES)


def _hashable(declared: Any) -> Any:
    try:
        hash(declared)
    except TypeError:  # not hashable, because the metadata of an Annotated may be any object
        return repr(declared)
    return declared


def _as_dict(shape: Shape | None, value: Any) -> dict[Any, Any] | None:
    """Return the fields of a record or the entries of a dict, or None if the value cannot be one."""
    if type(value) is list and shape and shape.layout == "array":
        return dict(
            zip([*(shape.tag or ())[:1], *(field.name for field in shape.fields)], value, strict=False)
        )
    return value if type(value) is dict else None


def _absent_fields(cost: Cost, values: list[Any], error: int, below: Any, steps: int) -> int:
    """Return the price of the fields that some records or dicts lack, and add their contents to `below`."""
    price, columns = 0, collections.defaultdict[Any, list[Any]](list)
    for value in values:
        if (row := _as_dict(cost.shape, value)) is None:
            continue
        price += cost.defaults + len(cost.required) * error
        for key, part in row.items():
            if key in cost.fields:
                columns[key].append(part)
            elif cost.entries:
                below[cost.entries[1], steps + key_steps(operator.length_hint(key))].append(part)
        if cost.entries and not cost.shape and (cost.entries[0].size or cost.entries[0].known):
            below[cost.entries[0], steps] += row
    for key, column in columns.items():
        inner, saved = cost.fields[key]
        price -= len(column) * (error if saved is None else saved)
        below[inner, steps] += column
    return price


def _by_member(union: Cost, values: list[Any]) -> Iterator[tuple[Cost, list[Any]]]:
    """Yield each member of a union with the values that it may validate."""
    shapes = {each: each.shape for each in union.members if each.shape}
    if union.tries_all or len(shapes) < 2:
        shapes = {}
    taken: set[int] = set()
    for member in union.members:
        if (shape := shapes.get(member)) is None:
            yield member, values
            continue
        rows = [(each, row) for each in values if (row := _as_dict(shape, each))]
        for field in shape.fields:
            for name in (field.name, *field.aliases) if (tags := choices_of(bare(field.type))) else ():
                rows = [(each, row) for each, row in rows if row.get(name, tags[0]) in tags]
            if field.default is REQUIRED and not field.aliases:
                rows = [(each, row) for each, row in rows if field.name in row]
        some = [each for each, row in rows if not shape.tag or row.get(shape.tag[0]) == shape.tag[1]]
        taken.update(map(id, some))
        yield member, some
    unmatched = [each for each in values if id(each) not in taken] if shapes else []
    yield from ((member, unmatched) for member in shapes)
