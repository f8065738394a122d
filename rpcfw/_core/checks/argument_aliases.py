"""Older names of the fields of frozen dataclasses. docs/reference/deprecated-names.md lists all older names.

An older name is a field of its own, so that it also works in subclasses, in `dataclasses.replace` and `asdict`, and
where a library makes the object from a configuration.
"""

from __future__ import annotations

import dataclasses
from typing import Any


def alias_field() -> Any:
    """A field for an older name, or for `alias_values`. It is neither shown nor compared."""
    return dataclasses.field(default=None, repr=False, compare=False, kw_only=True)


def resolve_aliases(options: Any, **names: str) -> None:
    """Give both names of each field the same value: ``resolve_aliases(self, misses="max_missed_heartbeats")``.

    `dataclasses.replace` passes both names. The field `alias_values` has their former values, which tell which of the
    two it has changed. Raises TypeError if both were changed, to different values.
    """
    fields = options.__dataclass_fields__
    before = options.alias_values or [None] * len(names)
    for (older, name), was in zip(names.items(), before, strict=True):
        value, older_value = getattr(options, name), getattr(options, older)
        if older_value not in (None, was):
            if value not in (fields[name].default if was is None else was, older_value):
                raise TypeError(
                    f"{type(options).__name__}() got {name} and {older}={older_value!r}, which is its older name: "
                    f"leave {older} out"
                )
            value = older_value
        object.__setattr__(options, name, value)
        object.__setattr__(options, older, value)
    object.__setattr__(options, "alias_values", tuple(getattr(options, name) for name in names.values()))
