"""A guard against protobuf messages that are small on the wire but huge in memory, such as a list of empty messages.

Before such a message is parsed, its fields are counted and priced. To do so without creating them, protobuf splits the
message one level at a time, with a descriptor that declares the nested messages as `bytes`. Protobuf is optional, so
the functions import it.
"""

from __future__ import annotations

import collections
import contextvars
import copy
import dataclasses
import functools
import sys
from collections.abc import Callable, Iterable, Iterator
from types import GenericAlias
from typing import Any

from rpcfw._core.codec.containers import (
    LIMITS,
    ContainersError,
    check_prices,
    check_values,
    is_too_expensive,
    unchecked_bytes,
)
from rpcfw._core.codec.limits.costs import FIELD_BYTES, RETRY_BYTES, Cost, CostModel, cost_model
from rpcfw._core.codec.problems import MessageTooLarge
from rpcfw._core.codec.pydantic_types import protobuf_types
from rpcfw._core.codec.structure import remembered
from rpcfw._core.custom_types.messages import all_fields, json_name

_COLLECTION_BYTES = 128
_MIN_MESSAGE_BYTES = 2
_SHALLOW_DEPTH = 5
"""A message without lists of messages cannot hold many of them if its type has fewer levels than this."""
_MAX_DEPTH = 100
"""Protobuf rejects messages that are nested more deeply."""
_JSON_FIELD_BYTES = 2 * FIELD_BYTES
"""The price of a field in JSON, whose parser visits every field of a message in Python."""
_JSON_SCALAR_BYTES = 128
"""The price of a list item or map value in JSON, which that parser also visits."""
_JSON_VALUE_BYTES = 1024
_UNTYPED = tuple(f"google.protobuf.{name}" for name in ("Value", "Struct", "ListValue", "Any", "FieldMask"))
"""The messages whose JSON is priced without a type. A `FieldMask` is among them because it is slow to convert."""
_ANY_JSON = Cost(_JSON_VALUE_BYTES)
_ANY_JSON.members = (Cost(items=_ANY_JSON), Cost(entries=(Cost(), _ANY_JSON)))

SizeGuard = tuple[int, Callable[[bytes], None]]
"""The size up to which a message is within the limits, and a check that raises MessageTooLarge for a larger one."""


def parser_of(descriptor: Any, guard: SizeGuard | None = None) -> Callable[[bytes], Any]:
    """Return a function that parses a message, and raises MessageTooLarge if it exceeds a limit.

    Pass a `guard` if the message is converted to another type afterwards.
    """
    from google.protobuf.message_factory import GetMessageClass

    parse: Callable[[bytes], Any] = GetMessageClass(descriptor).FromString
    unchecked, check = guard or size_guard(descriptor)

    def parse_guarded(data: bytes) -> Any:
        if len(data) > unchecked:
            check(data)
        return parse(data)

    return parse if unchecked == sys.maxsize else parse_guarded


def size_guard(descriptor: Any, declared: Any = Any) -> SizeGuard:
    """Return the guard of a message. `declared` is the type that the message, or its only field, is converted to."""
    guard = _Guard(descriptor, declared)

    def check(data: bytes) -> None:
        try:
            if guard.is_suspect(len(data)):
                guard.check(data, _Totals())
        except ContainersError as error:
            raise MessageTooLarge(str(error)) from None

    can_expand = guard.has_lists or guard.model.has_models or guard.model.per_value or guard.model.enums
    return unchecked_bytes(guard.model) if can_expand else sys.maxsize, check


@dataclasses.dataclass(slots=True)
class _Totals:
    """The counts for all protobuf messages in one request or reply. The suspects are those of `_Guard.check`."""

    messages: int = 0
    price: int = 0
    suspects: int = 0
    problem: str = ""

    def add(self, prices: Iterable[int]) -> None:
        before = self.price
        for price in prices:
            self.price += price
            if self.price > LIMITS.decoded_bytes:
                break
        # Reading the free memory is too slow to repeat for each of many small messages.
        if self.price > LIMITS.decoded_bytes or self.price >> 20 > before >> 20:
            check_prices([self.price])


class _Guard:
    """Checks the serialized messages of one type."""

    def __init__(self, descriptor: Any, declared: Any = Any) -> None:
        fields, level, model = _all_nested(descriptor), {descriptor}, copy.copy(cost_model(declared))
        for _ in range(_SHALLOW_DEPTH):
            level = {field.message_type for each in level for field in _nested(each)}
        self.has_lists = bool(level) or any(field.is_repeated for field in fields)
        model.per_container = max(model.per_container, _widest(fields) * FIELD_BYTES) + _most_collections(
            fields
        )
        # Groups cannot be split, so the bytes that could start a tag are counted instead.
        # A tag's first byte has the low four bits of the number, and the wire type. A sender may pad the tag.
        starts = {(field.number & 15) << 3 | (3 if field.type == field.TYPE_GROUP else 2) for field in fields}
        has_groups = any(field.type == field.TYPE_GROUP for field in fields)
        self._tags = bytes(starts | {start | 0x80 for start in starts}) if has_groups else b""
        self._root = functools.cache(lambda: _Layout(FIELD_BYTES).cost(descriptor, _contents([model.root])))
        self.model, self._descriptor = model, descriptor

    def is_suspect(self, size: int) -> bool:
        return (
            (self.has_lists and size > LIMITS.max_containers * _MIN_MESSAGE_BYTES)
            or (self.model.has_models and size > LIMITS.max_values)
            or is_too_expensive(self.model.at_most(size // _MIN_MESSAGE_BYTES, size))
        )

    def check(self, data: bytes, totals: _Totals) -> None:
        if self._tags:
            totals.suspects += len(data) - len(bytes(data).translate(None, self._tags))
            _check_messages(totals.suspects, len(data))
            check_prices([totals.suspects * self.model.per_container])
        totals.add(_prices(self.model, self._root(), self._descriptor, data, totals))


_guard_of = functools.lru_cache(maxsize=4096)(_Guard)
_totals: contextvars.ContextVar[_Totals | None] = contextvars.ContextVar("totals", default=None)


def counting_messages(types: Iterable[Any], decode: Callable[[Any], Any]) -> Callable[[Any], Any]:
    """Wrap a msgpack or JSON decoder, so that the limits apply to all ``_pb2`` messages in its input together."""
    descriptors = {each.descriptor for declared in types for each in protobuf_types(declared)}
    if not descriptors:
        return decode
    unchecked = min(unchecked_bytes(json_costs((each,))) for each in descriptors)

    def decode_counting(data: Any) -> Any:
        if len(data) <= unchecked:
            return decode(data)
        token = _totals.set(totals := _Totals())
        try:
            return decode(data)
        finally:
            _totals.reset(token)
            if totals.problem:  # msgspec and pydantic report it as an invalid value
                raise MessageTooLarge(totals.problem) from None

    return decode_counting


def count_message(descriptor: Any, data: Any, *, is_json: bool) -> None:
    """Count a message for `counting_messages` before it is parsed. Raises ValueError."""
    if (totals := _totals.get()) is None:
        return
    try:
        if is_json:
            totals.add(json_costs((descriptor,)).prices(data))
        else:
            _guard_of(descriptor).check(data, totals)
    except ContainersError as error:
        totals.problem = str(error)
        raise
    except Exception:
        raise ValueError(f"the data is not a valid {descriptor.full_name} message") from None


@remembered
def json_costs(types: tuple[Any, ...]) -> CostModel:
    """Return the costs of a message in protobuf's JSON format, given its descriptor and the types that it holds."""
    descriptor, *declared = types
    model, fields = copy.copy(cost_model(GenericAlias(tuple, tuple(declared)))), _all_nested(descriptor)
    held = _contents(cost for cost, _ in model.root.fields.values())
    is_untyped = descriptor.full_name in _UNTYPED
    model.root = _ANY_JSON if is_untyped else _Layout(_JSON_FIELD_BYTES).cost(descriptor, held)
    model.per_container = max(model.per_container, _widest(fields) * _JSON_FIELD_BYTES) + _most_collections(
        fields
    )
    model.per_value = max(model.per_value, _JSON_SCALAR_BYTES)
    if is_untyped or any(field.message_type.full_name in _UNTYPED for field in fields):
        model.per_value = max(model.per_value, _JSON_VALUE_BYTES)
    return model


@functools.lru_cache(maxsize=4096)
def _by_number(descriptor: Any) -> dict[int, Any]:
    return {field.number: field for field in all_fields(descriptor)}


def _widest(fields: set[Any]) -> int:
    return max((len(field.message_type.fields) for field in fields), default=0)


def _most_collections(fields: set[Any]) -> int:
    """Return the highest price of the empty collections of one message."""
    counts = (sum(each.is_repeated for each in field.message_type.fields) for field in fields)
    return max(counts, default=0) * _COLLECTION_BYTES


@functools.lru_cache(maxsize=4096)
def _nested(descriptor: Any) -> list[Any]:
    """Return the fields that hold messages, except for maps of scalars."""
    return [
        field
        for field in _by_number(descriptor).values()
        if (inner := field.message_type)
        and not (inner.GetOptions().map_entry and not inner.fields[1].message_type)
    ]


def _all_nested(descriptor: Any) -> set[Any]:
    fields, pending = set[Any](), [descriptor]
    while pending:
        found = set(_nested(pending.pop())) - fields
        fields |= found
        pending += [field.message_type for field in found]
    return fields


@functools.lru_cache(maxsize=4096)
def _splitter(descriptor: Any) -> Any:
    """Return a message class in which every field is repeated, and nested messages are `bytes`."""
    from google.protobuf import descriptor_pool
    from google.protobuf.descriptor_pb2 import FieldDescriptorProto, FileDescriptorProto
    from google.protobuf.message_factory import GetMessageClass

    file = FileDescriptorProto(name="split.proto", syntax="proto3")
    message = file.message_type.add(name="Split")
    for field in _by_number(descriptor).values():
        is_bytes = field.message_type or field.type == field.TYPE_STRING
        message.field.add(
            name=f"f{field.number}",
            number=field.number,
            type=field.TYPE_BYTES if is_bytes else field.TYPE_INT32 if field.enum_type else field.type,
            label=FieldDescriptorProto.LABEL_REPEATED,
        )
    pool: Any = descriptor_pool.DescriptorPool()
    pool.Add(file)
    return GetMessageClass(pool.FindMessageTypeByName("Split"))


def _check_messages(count: int, size: int) -> None:
    if count > LIMITS.max_containers:
        raise ContainersError(
            f"the message ({size:,} bytes) exceeds the limit of {LIMITS.max_containers:,} nested "
            "messages; send the data as a stream, or call rpcfw.set_message_limits(max_containers=...)"
        )


def _contents(costs: Iterable[Cost]) -> frozenset[Cost]:
    """Return some costs, and the costs of everything inside those that are collections or unions."""
    found, pending = set[Cost](), list(costs)
    while pending:
        if (cost := pending.pop()) not in found:
            found.add(cost)
            pending += () if cost.shape else cost.parts()
    return frozenset(found)


class _Layout:
    """Rearranges the costs of a declared type to follow its messages. A field has its number and its JSON names."""

    def __init__(self, field_bytes: int) -> None:
        self._field_bytes = field_bytes
        self._known: dict[tuple[Any, frozenset[Cost]], Cost] = {}

    def cost(self, descriptor: Any, expected: frozenset[Cost]) -> Cost:
        """Return the cost of a message that is one of the expected records, or wraps them as a map entry does."""
        if (descriptor, expected) in self._known:
            return self._known[descriptor, expected]
        records = {each: fields for each in expected if (fields := _fields_of(descriptor, each)) is not None}
        cost = copy.copy(max(records, key=lambda each: each.size + each.defaults, default=Cost()))
        width = 0 if descriptor.GetOptions().map_entry else len(descriptor.fields)
        cost.size, cost.fields = max(cost.size, width * self._field_bytes), {}
        cost.branches = max([1, *(each.branches for each in expected if records)])
        self._known[descriptor, expected] = cost
        for field in _by_number(descriptor).values():
            own = [fields[field.number] for fields in records.values() if field.number in fields]
            inner = _contents([each for each, _ in own] or expected - records.keys())
            saved = min((saved for _, saved in own), default=0)
            if field.is_repeated and own and not saved:  # it is created even if it is required and absent
                cost.size += _COLLECTION_BYTES
            if field.message_type:
                part = in_json = self.cost(field.message_type, inner)
            else:
                scalars = (each for each in inner if not (each.shape or each.items or each.entries))
                dearest = max(scalars, key=lambda each: (each.size, bool(each.enum)), default=Cost())
                part = Cost(dearest.size, dearest.enum)
                is_item = field.is_repeated or descriptor.GetOptions().map_entry
                in_json = Cost(max(part.size, _JSON_SCALAR_BYTES * is_item), part.enum)
            if field.message_type and field.message_type.full_name in _UNTYPED:
                in_json = _ANY_JSON
            if field.message_type and field.message_type.GetOptions().map_entry:
                in_json = Cost(entries=(Cost(), part.fields.get("value", (Cost(), 0))[0]))
            elif field.is_repeated:
                in_json = Cost(items=in_json)
            cost.fields[field.number] = part, saved
            cost.fields |= dict.fromkeys(
                (field.name, json_name(field)), (in_json, saved * (field.name == field.json_name))
            )
        return cost


def _fields_of(descriptor: Any, cost: Cost) -> dict[int, tuple[Cost, int]] | None:
    """Return the costs of a record's fields by number, or None if a message is not that record."""
    if cost.shape is None or len(descriptor.fields) < len(cost.shape.fields):
        return None
    pairs = list(zip(descriptor.fields, cost.shape.fields, strict=False))
    # Generated classes have Python names, such as `from_` and `user_id` for `from` and `userId`.
    if any(a.name.replace("_", "").lower() != b.name.replace("_", "").lower() for a, b in pairs):
        return None
    return {a.number: cost.fields[b.name] for a, b in pairs}


def _prices(model: CostModel, root: Cost, descriptor: Any, data: bytes, totals: _Totals) -> Iterator[int]:
    """Yield the price of a message in parts. Raises ContainersError if it has too many messages or values."""
    values = 0
    level = {(descriptor, root, 1): [data]}  # messages with the same cost and depth are priced together
    for _ in range(_MAX_DEPTH):
        below: dict[tuple[Any, Cost, int], list[bytes]] = collections.defaultdict(list)
        for (descriptor, cost, tries), group in level.items():
            nested, split = _nested(descriptor), _splitter(descriptor).FromString
            values += len(group) * bool(cost.shape)
            yield len(group) * (tries * cost.size + (tries - 1) * RETRY_BYTES)
            for each, items in split(b"".join(group)).ListFields():  # this merges them
                field, (part, _) = _by_number(descriptor)[each.number], cost.fields[each.number]
                totals.messages += len(items) * (field in nested)
                values += len(items) * (field.message_type is None)
                _check_messages(totals.messages, len(data))
                check_values(model, values)
                if field.message_type:
                    yield len(items) * FIELD_BYTES
                    below[field.message_type, part, tries * (1 if model.fails_fast else part.branches)] += (
                        items
                    )
                else:
                    yield len(items) * part.size
                    yield from part.unknown(items)
            if len(group) * cost.defaults <= LIMITS.decoded_bytes // 8:
                yield len(group) * cost.defaults
                continue
            for message in group:  # only the omitted fields get their defaults
                present = split(message).ListFields()
                yield cost.defaults - sum(cost.fields[each.number][1] for each, _ in present)
        if not (level := below):
            return
