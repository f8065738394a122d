"""Aliases for renamed fields of frozen dataclasses. docs/reference/deprecated-names.md lists them all.

Each alias is a real field, so it also works in subclasses, with `dataclasses.replace` and `asdict`, and with libraries
that build the object from configuration.
"""

from __future__ import annotations

import dataclasses
from typing import Any


def alias_field() -> Any:
    """Return a dataclass field for the deprecated name of an option. The field is excluded from `repr` and `==`."""
    return dataclasses.field(default=None, repr=False, compare=False, kw_only=True)


def resolve_aliases(options: Any, **names: str) -> None:
    """Copy values between renamed dataclass fields and their deprecated aliases, so that both names work."""
    # For example, call ``resolve_aliases(self, misses="max_missed_heartbeats")``.
    # `dataclasses.replace` passes both names, so `alias_values` stores the previous values to detect which one changed.
    # Raises TypeError if both were changed to different values.
    fields = options.__dataclass_fields__
    before = options.alias_values or [None] * len(names)
    for (older, name), previous in zip(names.items(), before, strict=True):
        value, older_value = getattr(options, name), getattr(options, older)
        # `previous` is None in a new object. After `dataclasses.replace`, it is the value that both names had.
        is_alias_given = older_value not in (None, previous)
        if is_alias_given:
            value_if_omitted = fields[name].default if previous is None else previous
            if value not in (value_if_omitted, older_value):
                raise TypeError(
                    f"{type(options).__name__}() got both {name} and its deprecated alias "
                    f"{older}={older_value!r}; pass only {name}"
                )
            value = older_value
        object.__setattr__(options, name, value)
        object.__setattr__(options, older, value)
    object.__setattr__(options, "alias_values", tuple(getattr(options, name) for name in names.values()))
