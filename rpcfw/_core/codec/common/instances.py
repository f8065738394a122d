"""Creates instances of dataclasses and similar classes from values that have already been validated."""

from collections.abc import Mapping
from typing import Any

import msgspec

from rpcfw._core.codec.common.errors import PlacedError
from rpcfw._core.hints.shape import REQUIRED, UNKNOWN
from rpcfw._core.tree import Record


def blank(cls: type) -> Any:
    """Return an instance of a dataclass without any attributes."""
    # A declared error is a dataclass too, and Python rejects `object.__new__` for exceptions.
    # For a subclass of OSError, it also rejects `BaseException.__new__`.
    if issubclass(cls, OSError):
        return OSError.__new__(cls)
    return BaseException.__new__(cls) if issubclass(cls, BaseException) else object.__new__(cls)


def construct(node: Record, values: Mapping[str, object]) -> object:
    """Create an instance from its attributes as msgspec does, with `__post_init__` but without `__init__`.

    Raises PlacedError if `__post_init__` rejects the values.
    """
    try:
        if node.class_kind != "dataclass":
            return node.cls(**values)
        instance = blank(node.cls)
        for field in node.fields:
            if field.name in values:
                value = values[field.name]
            else:
                value = field.factory() if field.factory else field.default
            # A field without a default (`REQUIRED`) is left for `__post_init__` to set.
            # A default of `msgspec.UNSET` is recorded in `field.default` as `UNKNOWN`, so convert it back.
            if value is not REQUIRED:
                object.__setattr__(instance, field.name, msgspec.UNSET if value is UNKNOWN else value)
        if hasattr(node.cls, "__post_init__"):
            instance.__post_init__()
    except (ValueError, TypeError) as error:
        raise PlacedError(str(error)) from error
    return instance
