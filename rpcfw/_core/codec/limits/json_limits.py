"""Size checks for JSON documents that would expand to far more memory than they occupy as text."""

from __future__ import annotations

import array
import itertools
import json
from collections.abc import Callable, Iterator
from typing import Any

import msgspec

from rpcfw._core.codec.containers import (
    GUARDED_BYTES,
    LIMITS,
    MIN_DECODED_BYTES,
    ContainersError,
    Counts,
    check_price,
    check_prices,
    check_values,
    is_too_expensive,
)
from rpcfw._core.codec.limits.costs import CostModel, cost_model, most_json_copies
from rpcfw._core.codec.problems import MessageError, MessageTooLarge

MAX_DEPTH = 128
"""The maximum nesting depth of arrays and objects."""

_COPIED_VALUE_BYTES, _COPIED_CONTAINER_BYTES = 48, 128
"""The prices of a value and of an array or object in pydantic's copy of a JSON object."""
_SLICE_BYTES = 256 * 1024
_NOT_STRUCTURE = bytes(set(range(256)) - set(b'"[]{},'))
_STEPS = bytes.maketrans(b"[{]}", b"\x01\x01\xff\xff")


def check_json(data: bytes, model: CostModel | None = None) -> None:
    """Raise MessageError if a JSON document is nested too deeply or exceeds a limit.

    Args:
        data: The document. Syntax errors may be left for the decoder to report.
        model: The costs of the declared type. Without it, only the arrays and objects are checked.
    """
    size = len(data)
    if size <= GUARDED_BYTES:
        suspects = data.count(b"[") + data.count(b"{")
        if suspects <= MAX_DEPTH and not (model and is_too_expensive(model.at_most(suspects, size))):
            return
    structure = _structure(data)
    steps = structure.translate(_STEPS, b",")
    if steps.count(1) > LIMITS.max_containers or len(steps) > 2 * LIMITS.max_containers:
        raise MessageError(
            f"the JSON document has more than {LIMITS.max_containers:,} arrays and objects; send it as a stream, "
            "or call rpcfw.set_message_limits(max_containers=...)"
        )
    if max(itertools.accumulate(array.array("b", steps)), default=0) > MAX_DEPTH:
        raise MessageError(f"the JSON document is nested more than {MAX_DEPTH} levels deep; flatten it")
    if model is not None:
        try:
            check_values(model, structure.count(b","))
            counts = _counts(structure)
            check_price(model, data, counts, json.loads, _recount)  # like pydantic, `json` accepts NaN
        except ContainersError as error:
            raise MessageTooLarge(str(error)) from None
        except ValueError as error:
            raise MessageError(f"invalid JSON ({error})") from None


def checking_copies(declared: Any, parse: Callable[[bytes], Any]) -> Callable[[bytes], Any]:
    """Wrap a parser so that it raises MessageTooLarge if the errors for missing fields would copy too much JSON.

    Most models need no such check, because `json_validator` prevents the copies.
    """
    model = cost_model(declared)
    copies = most_json_copies(declared) * (MAX_DEPTH if model.root.is_recursive else 1)
    unchecked = MIN_DECODED_BYTES // max(1, copies * _copy_price(b"["))

    def prices(message: Any, data: bytes) -> Iterator[int]:
        yield from model.prices(message, lambda row: _copy_price(json.dumps(row).encode()))
        # pydantic validates the values that a repeated key hides.
        if _recount(message) != _counts(_structure(data)):
            yield copies * max(0, _copy_price(data) - _copy_price(msgspec.json.encode(message)))

    def parse_checked(data: bytes) -> Any:
        if len(data) > unchecked and copies * _copy_price(data) > MIN_DECODED_BYTES:
            try:
                check_prices(prices(json.loads(data), data))
            except ContainersError as error:
                raise MessageTooLarge(str(error)) from None
            except ValueError as error:
                raise MessageError(f"invalid JSON ({error})") from None
        return parse(data)

    return parse_checked if copies else parse


def _copy_price(data: bytes) -> int:
    containers, values = _counts(_structure(data))
    return len(data) + containers * _COPIED_CONTAINER_BYTES + values * _COPIED_VALUE_BYTES


def _counts(structure: bytes) -> Counts:
    containers = structure.count(b"[") + structure.count(b"{")
    return containers, containers + structure.count(b",")


def _recount(value: Any) -> Counts:
    return _counts(_structure(msgspec.json.encode(value)))


def _structure(data: bytes) -> bytes:
    """Return the brackets and commas of a JSON document that are outside of strings."""
    marks = (
        data.replace(b"\\\\", b"").replace(b'\\"', b"").translate(None, _NOT_STRUCTURE).replace(b'""', b"")
    )
    outside, in_string = [], 0
    for start in range(0, len(marks), _SLICE_BYTES):  # in slices, to bound the size of the list
        parts = marks[start : start + _SLICE_BYTES].split(b'"')
        outside.append(b"".join(parts[in_string::2]))
        in_string ^= (len(parts) - 1) % 2
    return b"".join(outside)
