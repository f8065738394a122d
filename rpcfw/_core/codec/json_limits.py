"""Size checks for JSON documents that would expand to far more memory than they occupy as text."""

from __future__ import annotations

import array
import itertools

from rpcfw._core.codec.containers import GUARDED_BYTES, LIMITS
from rpcfw._core.codec.problems import MessageError

MAX_DEPTH = 128
"""The maximum nesting depth of arrays and objects."""

_SLICE_BYTES = 256 * 1024
_NOT_STRUCTURE = bytes(set(range(256)) - set(b'"[]{},'))
_STEPS = bytes.maketrans(b"[{]}", b"\x01\x01\xff\xff")


def check_json(data: bytes, *, has_models: bool) -> None:
    """Raise MessageError if a JSON document is nested too deeply or contains too many arrays, objects or values.

    Args:
        data: The document. Syntax errors are left for the decoder to report.
        has_models: Whether pydantic validates the document, in which case the number of values is limited too.
    """
    if len(data) <= GUARDED_BYTES and data.count(b"[") + data.count(b"{") <= MAX_DEPTH:
        return
    structure = _structure(data)
    steps = structure.translate(_STEPS, b",")
    if steps.count(1) > LIMITS.max_containers or len(steps) > 2 * LIMITS.max_containers:
        raise MessageError(
            f"the JSON document has more than {LIMITS.max_containers:,} arrays and objects; send it as a stream, "
            "or call rpcfw.set_message_limits(max_containers=...)"
        )
    if has_models and len(structure) - len(steps) > LIMITS.max_values:
        raise MessageError(
            f"the JSON document has more than {LIMITS.max_values:,} values, which is the limit for pydantic "
            "models; use dataclasses, send it as a stream, or call rpcfw.set_message_limits(max_values=...)"
        )
    if max(itertools.accumulate(array.array("b", steps)), default=0) > MAX_DEPTH:
        raise MessageError(f"the JSON document is nested more than {MAX_DEPTH} levels deep; flatten it")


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
