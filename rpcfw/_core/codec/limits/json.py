"""Checks a JSON document against the limits before it is parsed.

A short document can need a lot of memory once it is decoded. Its *price* is an estimate of that memory in bytes.
`bounds` has the limits, and `costs` has the prices for each type.
"""

import array
import contextlib
import itertools
import json
from collections.abc import Callable, Iterator
from typing import Any

import msgspec

from rpcfw._core.codec.common.errors import MessageError, MessageTooLarge
from rpcfw._core.codec.common.functions import Convert
from rpcfw._core.codec.limits.bounds import (
    GUARDED_BYTES,
    MIN_DECODED_BYTES,
    LimitError,
    MessageCounts,
    check_counts,
    check_price,
    check_prices,
    may_exceed,
    price_of_counts,
)
from rpcfw._core.codec.limits.costs import CostModel, cost_model, validated_parts
from rpcfw._core.codec.limits.fail_fast import copies_json
from rpcfw._core.codec.limits.prices import prices_of
from rpcfw._core.hints.shape import REQUIRED
from rpcfw._core.speedups.choice import records
from rpcfw._core.tree import Node, Record, node_of

MAX_DEPTH = 128
"""The maximum nesting depth of arrays and objects."""

_COPIED_VALUE_BYTES, _COPIED_CONTAINER_BYTES = 48, 128
"""The prices of a value and of an array or object in pydantic's copy of a JSON object."""
_SLICE_BYTES = 256 * 1024
_NOT_STRUCTURE = bytes(set(range(256)) - set(b'"[]{},'))
_DEPTH_CHANGES = bytes.maketrans(b"[{]}", b"\x01\x01\xff\xff")
"""Translates each opening bracket to 1 and each closing one to -1, as signed bytes. Their running sum is the depth."""


def check_json(data: bytes, model: CostModel | None = None) -> None:
    """Raise MessageError if a JSON document is nested too deeply or exceeds a limit.

    Args:
        data: The document. Syntax errors may be left for the decoder to report.
        model: The costs of the declared type. By default, the document is parsed without a type.
    """
    model = model or cost_model(node_of(Any))
    if len(data) <= GUARDED_BYTES:
        # This is an upper bound on the containers, because it includes the brackets inside strings.
        opening_brackets = data.count(b"[") + data.count(b"{")
        upper_bound = MessageCounts(opening_brackets, len(data))
        if opening_brackets <= MAX_DEPTH and not may_exceed(model, upper_bound):
            return
    containers, commas, depth = _measure(data)
    # A container has at most one more value than commas, so this is an upper bound on the values.
    counts = worst_case = MessageCounts(containers, containers + commas)
    # A protobuf `FieldMask` is a string that is split at its commas, which may be escaped as \u002c or \u002C.
    if model.splits_strings:
        worst_case = MessageCounts(containers, containers + data.count(b",") + data.count(b"\\u002"))
    with _reporting_limits():
        # The commas alone are a lower bound on the values, so a document within `max_values` is never rejected here.
        check_counts(model, MessageCounts(containers, commas), "arrays and objects")
        # Check a cheap estimate from the counts first. Only if the worst case may exceed the limit does
        # `check_price` parse the document to price its actual values.
        check_prices([price_of_counts(model, counts, is_json=True)])
        if depth <= MAX_DEPTH and may_exceed(model, worst_case, is_json=True):
            # Unlike msgspec, `json.loads` accepts NaN, as pydantic does.
            check_price(model, counts, lambda: json.loads(data), _recount, is_json=True)
    if depth > MAX_DEPTH:
        raise MessageError(f"the JSON document is nested more than {MAX_DEPTH} levels deep; flatten it")


@contextlib.contextmanager
def _reporting_limits() -> Iterator[None]:
    try:
        yield
    except LimitError as error:
        raise MessageTooLarge(str(error)) from None
    except ValueError as error:
        raise MessageError(f"invalid JSON ({error})") from None


def checking_copies(node: Node, parse: Convert) -> Convert:
    """Wrap a parser so that it raises MessageTooLarge if the errors for missing fields would copy too much JSON.

    pydantic copies a JSON object into the error for each field that the object lacks, so 50 missing fields cause 50
    copies. Most models need no check, because `json_validator` prevents the copies.
    """
    if not any(map(copies_json, validated_parts(node))):
        return parse
    model = cost_model(node)
    fields = [field for part in node.walk() if isinstance(part, Record) for field in part.fields]
    # The worst case: one copy for each required field, at every level of nesting if the type is recursive.
    most_copies = sum(field.default is REQUIRED for field in fields) * (
        MAX_DEPTH if model.root.is_recursive else 1
    )
    # No byte costs more than "[", so a document of up to this size is always within the limit.
    unchecked = MIN_DECODED_BYTES // max(1, most_copies * _copy_price(b"["))

    def prices(data: bytes) -> Iterator[int]:
        message = json.loads(data)
        yield from prices_of(model, message, is_json=True, copy_price=_copy_price_of)
        # If an object repeats a key, `json.loads` only keeps the last value, but pydantic validates the others too.
        if _recount(message) != _counts(data):
            yield most_copies * max(0, _copy_price(data) - _copy_price(msgspec.json.encode(message)))

    def parse_checked(data: bytes) -> object:
        if len(data) > unchecked and most_copies * _copy_price(data) > MIN_DECODED_BYTES:
            with _reporting_limits():
                check_prices(prices(data))
        return parse(data)

    return parse_checked


def _copy_price(data: bytes) -> int:
    containers, values = _counts(data)
    return len(data) + containers * _COPIED_CONTAINER_BYTES + values * _COPIED_VALUE_BYTES


def _copy_price_of(row: object) -> int:
    return _copy_price(json.dumps(row).encode())


def _counts(data: bytes) -> MessageCounts:
    containers, commas, _ = _measure(data)
    return MessageCounts(containers, containers + commas)


def _recount(value: object) -> MessageCounts:
    return _counts(msgspec.json.encode(value))


def _measure_in_python(data: bytes) -> tuple[int, int, int]:
    structure = _structure(data)
    containers = structure.count(b"[") + structure.count(b"{")
    # An invalid document can have any number of closing brackets, but is rejected at the first surplus one.
    steps = structure.translate(_DEPTH_CHANGES, b",")[: 2 * containers]
    return containers, structure.count(b","), max(itertools.accumulate(array.array("b", steps)), default=0)


_measure: Callable[[bytes], tuple[int, int, int]] = records.json_counts if records else _measure_in_python
"""Returns the number of arrays and objects in a document, the number of commas, and the greatest depth."""


def _structure(data: bytes) -> bytes:
    """Return the brackets and commas of a JSON document that are outside of strings."""
    if data.find(b"\\") >= 0:  # searching for one byte is much faster than `replace`
        data = data.replace(b"\\\\", b"").replace(b'\\"', b"")
    # Removing two adjacent quotes does not change what is inside a string, and leaves far fewer parts to split.
    punctuation = data.translate(None, _NOT_STRUCTURE).replace(b'""', b"")
    outside, in_string = [], 0
    for start in range(0, len(punctuation), _SLICE_BYTES):  # in slices, to bound the size of the list
        parts = punctuation[start : start + _SLICE_BYTES].split(b'"')
        # The parts alternate between outside and inside a string. `in_string` is 1 if the slice starts inside one.
        outside.append(b"".join(parts[in_string::2]))
        in_string ^= (len(parts) - 1) % 2
    return b"".join(outside)
