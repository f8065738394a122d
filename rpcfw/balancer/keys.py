"""Key functions, used by consistent hashing, sticky routing and canary routing to group related calls."""

from __future__ import annotations

import decimal
import enum
import uuid
from collections.abc import Callable
from typing import Any

import msgspec

from rpcfw._core.call import Call
from rpcfw._core.checks.arguments import check_text

Key = Callable[[Call], bytes | None]
"""A function that returns a call's key, or `None` if it has none. The key must be the same in every process."""


def by_argument(*names: str) -> Key:
    """Return a function that builds a call's routing key from the values of the named arguments.

    A call has no key if one of the arguments is missing or `None`. If a value is not JSON serializable, such as a
    stream, the call raises `TypeError`.
    """
    if not names:
        raise ValueError("by_argument() requires at least one argument name")

    for name in names:
        check_text(name, "name", 'by_argument("user_id")')

    def key(call: Call) -> bytes | None:
        parts = []
        for name in names:
            try:
                value = call.argument(name)
            except KeyError:
                return None
            if value is None:
                return None
            parts.append(_stable(value))
        if len(parts) == 1:
            return parts[0]
        return b"".join(b"%d:%b" % (len(part), part) for part in parts)  # ("ab", "c") is not ("a", "bc")

    return key


def by_metadata(name: str) -> Key:
    """Return a function that reads a call's routing key from the metadata entry `name`.

    The function returns `None` if the call has no such entry.
    """
    check_text(name, "name", 'by_metadata("session")')
    if not name or name != name.lower():
        raise ValueError(f"metadata key must be a non-empty lowercase string, got {name!r}")

    def key(call: Call) -> bytes | None:
        value = call.metadata.get(name)
        return value.encode() if isinstance(value, str) else value

    return key


def _stable(value: Any) -> bytes:
    if isinstance(value, enum.Enum):
        value = value.value
    if isinstance(value, str):
        return value.encode()
    if isinstance(value, bytes):
        return value
    if isinstance(value, int | uuid.UUID | decimal.Decimal):
        return str(value).encode()
    return msgspec.json.encode(value, enc_hook=_plain, order="deterministic")


def _plain(value: Any) -> Any:
    dump = getattr(value, "model_dump", None)  # msgspec cannot encode pydantic models
    if dump is None:
        raise TypeError(f"cannot use {value!r} as a routing key because it is not JSON serializable")
    return dump(mode="json")
