"""A guard against messages that are small on the wire but huge in memory, such as a long list of empty messages.

Before such a message is parsed, its fields are counted and priced. To do so without creating them, protobuf splits the
message one level at a time, with a descriptor that declares the nested messages as `bytes`.
"""

from __future__ import annotations

import collections
import copy
import functools
from collections.abc import Callable, Iterable, Iterator
from types import GenericAlias
from typing import Any

from google.protobuf import descriptor_pool
from google.protobuf.descriptor_pb2 import FieldDescriptorProto, FileDescriptorProto
from google.protobuf.message_factory import GetMessageClass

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
from rpcfw._core.codec.structure import remembered

__all__ = ["MessageTooLarge", "json_costs", "parser_of"]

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
_UNTYPED = ("google.protobuf.Value", "google.protobuf.Struct", "google.protobuf.ListValue")


def parser_of(descriptor: Any, declared: Any = Any) -> Callable[[bytes], Any]:
    """Return a function that parses a message, and raises MessageTooLarge if it exceeds a limit.

    `declared` is the type that the message, or its only field, is converted to.
    """
    parse: Callable[[bytes], Any] = GetMessageClass(descriptor).FromString
    fields, level, model = _all_nested(descriptor), {descriptor}, copy.copy(cost_model(declared))
    for _ in range(_SHALLOW_DEPTH):
        level = {field.message_type for each in level for field in _nested(each)}
    has_lists = bool(level) or any(field.is_repeated for field in fields)
    if not (has_lists or model.has_models or model.per_value or model.enums):
        return parse
    model.per_container = max(model.per_container, _widest(fields) * FIELD_BYTES) + _most_collections(fields)
    unchecked, has_groups = unchecked_bytes(model), any(field.type == field.TYPE_GROUP for field in fields)
    # Groups cannot be split, so the bytes that could start a tag are counted instead.
    # A tag's first byte has the low four bits of the number, and the wire type. A sender may pad the tag.
    starts = {(field.number & 15) << 3 | (3 if field.type == field.TYPE_GROUP else 2) for field in fields}
    tags = bytes(starts | {start | 0x80 for start in starts})

    root = functools.cache(lambda: _Layout(FIELD_BYTES).cost(descriptor, _contents([model.root])))

    def parse_guarded(data: bytes) -> Any:
        if (size := len(data)) > unchecked and (
            (has_lists and size > LIMITS.max_containers * _MIN_MESSAGE_BYTES)
            or (model.has_models and size > LIMITS.max_values)
            or is_too_expensive(model.at_most(size // _MIN_MESSAGE_BYTES, size))
        ):
            suspects = size - len(bytes(data).translate(None, tags)) if has_groups else 0
            try:
                _check_messages(suspects, size)
                check_prices([suspects * model.per_container])
                check_prices(_prices(model, root(), descriptor, data))
            except ContainersError as error:
                raise MessageTooLarge(str(error)) from None
        return parse(data)

    return parse_guarded


@remembered
def json_costs(types: tuple[Any, ...]) -> CostModel:
    """Return the costs of a message in protobuf's JSON format, given its descriptor and the types that it holds."""
    descriptor, *declared = types
    model, fields = copy.copy(cost_model(GenericAlias(tuple, tuple(declared)))), _all_nested(descriptor)
    held = _contents(cost for cost, _ in model.root.fields.values())
    model.root = _Layout(_JSON_FIELD_BYTES).cost(descriptor, held)
    model.per_container = max(model.per_container, _widest(fields) * _JSON_FIELD_BYTES) + _most_collections(
        fields
    )
    model.per_value = max(model.per_value, _JSON_SCALAR_BYTES)
    if any(field.message_type.full_name in _UNTYPED for field in fields):
        model.per_value = max(model.per_value, _JSON_VALUE_BYTES)
    return model


def _widest(fields: set[Any]) -> int:
    return max((len(field.message_type.fields) for field in fields), default=0)


def _most_collections(fields: set[Any]) -> int:
    """Return the highest price of the empty collections of one message."""
    counts = (sum(each.is_repeated for each in field.message_type.fields) for field in fields)
    return max(counts, default=0) * _COLLECTION_BYTES


def _nested(descriptor: Any) -> list[Any]:
    """Return the fields that hold messages, except for maps of scalars."""
    return [
        field
        for field in descriptor.fields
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
    file = FileDescriptorProto(name="split.proto", syntax="proto3")
    message = file.message_type.add(name="Split")
    for field in descriptor.fields:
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
        for field in descriptor.fields:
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
                in_json = Cost(_JSON_VALUE_BYTES)
                in_json.members = (Cost(items=in_json), Cost(entries=(Cost(), in_json)))
            if field.message_type and field.message_type.GetOptions().map_entry:
                in_json = Cost(entries=(Cost(), part.fields.get("value", (Cost(), 0))[0]))
            elif field.is_repeated:
                in_json = Cost(items=in_json)
            cost.fields[field.number] = part, saved
            cost.fields |= dict.fromkeys(
                (field.name, field.json_name), (in_json, saved * (field.name == field.json_name))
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


def _prices(model: CostModel, root: Cost, descriptor: Any, data: bytes) -> Iterator[int]:
    """Yield the price of a message in parts. Raises ContainersError if it has too many messages or values."""
    messages = values = 0
    level = {(descriptor, root, 1): [data]}  # messages with the same cost and depth are priced together
    for _ in range(_MAX_DEPTH):
        below: dict[tuple[Any, Cost, int], list[bytes]] = collections.defaultdict(list)
        for (descriptor, cost, tries), group in level.items():
            nested, split = _nested(descriptor), _splitter(descriptor).FromString
            values += len(group) * bool(cost.shape)
            yield len(group) * (tries * cost.size + (tries - 1) * RETRY_BYTES)
            for each, items in split(b"".join(group)).ListFields():  # this merges them
                field, (part, _) = descriptor.fields_by_number[each.number], cost.fields[each.number]
                messages += len(items) * (field in nested)
                values += len(items) * (field.message_type is None)
                _check_messages(messages, len(data))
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
        level = below
