"""Adds up the price of a msgpack or JSON message, after it has been decoded without a type.

The *price* is an estimate of the bytes of memory that decoding the message as its declared type would need. A `Cost`
describes one part of that type; see `costs`. The message is visited level by level, and each `_pass_...` function adds
the contents of some values to the level below.
"""

import collections
from collections.abc import Callable, Iterator

from rpcfw._core.codec.limits.costs import HOOK_BYTES, RETRY_BYTES, Cost, CostModel
from rpcfw._core.hints.shape import REQUIRED, Shape
from rpcfw._core.tree.unions import named_member

_Level = collections.defaultdict[Cost, list[object]]
"""The values at one depth of a message. Those with the same cost are priced together."""
_Row = dict[object, object]
_TAGGED_RETRY_FACTOR = 4
"""Multiplies the price of a retry, which is an attempt to validate a value as a further member of a union.

The factor applies if the validator selects members by their tags. Ordinary values then need no retry, so the higher
price does not count against them.
"""


def prices_of(
    model: CostModel, message: object, *, is_json: bool, copy_price: Callable[[object], int] | None = None
) -> Iterator[int]:
    """Yield the price of a message in parts, so that the caller can stop early.

    Args:
        model: The costs of the declared type.
        message: The decoded message.
        is_json: Whether the message is JSON, in which the members of untagged unions have no names.
        copy_price: Returns the price of one copy of a JSON object. Pass it if pydantic copies the object into the
            error for each missing field.
    """
    level = {model.root: [message]}
    while level:
        below = _Level(list)
        for cost, values in level.items():
            yield from cost.prices_of_new_members(values)
            if cost.free_classes:
                values = [each for each in values if type(each) not in cost.free_classes]
            yield len(values) * cost.size
            if cost.per_comma:
                yield cost.per_comma * sum(each.count(",") for each in values if type(each) is str)
            if cost.members_by_name and not is_json:
                unnamed = _pass_named(cost, values, below)
                yield (len(values) - len(unnamed)) * HOOK_BYTES
                values = unnamed
            if cost.members:
                # Validators that fail fast also select a member by its tag; see `fail_fast`.
                yield _pass_to_members(cost, values, below, reads_tags=model.fails_fast)
            elif cost.items:
                for each in values:
                    if type(each) is list:
                        below[cost.items] += each
            elif cost.fields or cost.entries:
                yield _pass_fields(cost, values, below)
                if copy_price:
                    yield from _copies(cost, values, copy_price)
        level = {cost: values for cost, values in below.items() if values}


def _pass_named(union: Cost, values: list[object], below: _Level) -> list[object]:
    """Add the values that name their member to the level below, and return the others."""
    unnamed = []
    for each in values:
        match named_member(each):
            case (name, content) if name in union.members_by_name:
                below[union.members_by_name[name]].append(content)
            case _:
                unnamed.append(each)
    return unnamed


def _pass_to_members(union: Cost, values: list[object], below: _Level, reads_tags: bool) -> int:
    """Add the values of a union to each member that may validate them, and return the price of the retries."""
    attempts = 0
    for member, member_values in _by_member(union, values, reads_tags):
        below[member] += member_values
        if union.branches > 1 and member.is_recursive:
            attempts += list(map(type, member_values)).count(list if member.items else dict)
    # A retry is an attempt to validate the same value as a further member.
    retries = max(0, attempts - len(values))
    return retries * RETRY_BYTES * (_TAGGED_RETRY_FACTOR if reads_tags else 1)


def _by_member(union: Cost, values: list[object], reads_tags: bool) -> Iterator[tuple[Cost, list[object]]]:
    """Yield each member of a union with the values that it may validate."""
    records = [member for member in union.members if member.shape]
    # pydantic tries every member of an untagged union. Without `reads_tags`, it also does so for a recursive union.
    tries_all = union.members_by_name or (union.branches > 1 and not reads_tags)
    if tries_all or len(records) < 2:
        for member in union.members:
            yield member, values
        return
    matched_ids: set[int] = set()
    for member in union.members:
        if member not in records:
            yield member, values
            continue
        # pydantic validates the other fields of a class even if one is missing. If the union has several recursive
        # members, that work multiplies, so only a wrong tag rules a member out.
        member_values = [
            each for each in values if _may_match(member, each, needs_fields=union.branches == 1)
        ]
        matched_ids.update(map(id, member_values))
        yield member, member_values
    # A value that matches no class is priced for all of them.
    unmatched = [each for each in values if id(each) not in matched_ids]
    for member in records:
        yield member, unmatched


def _may_match(record: Cost, value: object, *, needs_fields: bool) -> bool:
    """Return whether a value has the tags of a class, and with `needs_fields` also its required fields."""
    shape = record.shape
    assert shape is not None
    row = _as_row(shape, value)
    if not row or (shape.tag and row.get(shape.tag[0]) != shape.tag[1]):
        return False
    if any(key in row and row[key] not in allowed for key, allowed in record.tags.items()):
        return False
    required = (field for field in shape.fields if field.default is REQUIRED and not field.aliases)
    return not needs_fields or all(field.name in row for field in required)


def _as_row(shape: Shape | None, value: object) -> _Row | None:
    """Return the fields of a record or the entries of a dict, or None if the value cannot be one."""
    if type(value) is list and shape and shape.layout == "array":
        names = [field.name for field in shape.fields]
        return dict(zip([shape.tag[0], *names] if shape.tag else names, value, strict=False))
    return value if type(value) is dict else None


def _pass_fields(cost: Cost, values: list[object], below: _Level) -> int:
    """Add the contents of some records or dicts to the level below, and return the price of their absent fields."""
    price = 0
    columns = collections.defaultdict[object, list[object]](list)
    key_cost = cost.entries.key if cost.entries and not cost.shape else None
    for value in values:
        if (row := _as_row(cost.shape, value)) is None:
            continue
        # Charge for all defaults here, and subtract those of the present fields below.
        price += cost.defaults
        for key, part in row.items():
            if key in cost.fields:
                columns[key].append(part)
            elif cost.entries:
                below[cost.entries.value].append(part)
        if key_cost and (key_cost.size or key_cost.enum):
            below[key_cost] += row
    for key, column in columns.items():
        inner, saved = cost.fields[key]
        price -= len(column) * saved
        below[inner] += column
    return price


def _copies(cost: Cost, values: list[object], copy_price: Callable[[object], int]) -> Iterator[int]:
    """Yield the price of the errors for missing fields. pydantic copies the whole JSON object into each error."""
    for row in values:
        if type(row) is not dict:
            continue
        # Each item of `required` has the alternative keys of one field.
        missing = sum(map(row.keys().isdisjoint, cost.required))
        if missing:
            yield missing * copy_price(row)
