"""Checks the numbers in a frozen dataclass of limits, which often come from a configuration file.

A wrong one would otherwise fail much later, in a callback of some connection, and name no field.
"""

from __future__ import annotations

import dataclasses
import math
import sys
from typing import Any

from rpcfw._core.checks.arguments import check_number


def check_numbers(options: Any, cls: Any, *, most: int = sys.maxsize, **for_none: Any) -> None:
    """Check the fields that `cls` declares as int or float, and give each value its declared type.

    A count may be written as 1e9, or as `math.inf` for `most`. A time may be None, for never.
    `for_none` names the fields in which None stands for another value.

    Raises:
        TypeError: a value is not a number.
        ValueError: a value is negative, or NaN.
    """
    for field in dataclasses.fields(cls):
        if field.type in ("int", "float", "float | None") and field.repr:  # an older name is not shown
            value = getattr(options, field.name)
            if value is None and field.name in for_none:
                value = for_none[field.name]
            elif value is None and field.type != "int":
                value = math.inf if field.type == "float" else None
            else:
                value = _checked(field.name, value, most if field.type == "int" else None)
            object.__setattr__(options, field.name, value)


def _checked(name: str, value: Any, most: int | None) -> Any:
    """A time as it is; a count, which has a `most`, as an int."""
    if not isinstance(value, bool):
        check_number(value, name)
    if not value >= 0:
        raise ValueError(f"{name}={value!r} must be 0 or more")
    return value if most is None else most if value == math.inf else int(value)
