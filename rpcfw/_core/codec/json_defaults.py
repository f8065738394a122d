"""Makes sure that JSON output includes the dataclass fields that have their default value.

When msgspec decodes a dataclass, it leaves a missing field to the class attribute that holds the default. Its encoder
then omits that field. A native receiver restores the default, but a JSON client cannot.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable
from typing import Any, Final, get_origin

from rpcfw._core.codec.structure import fields_of, parts_of
from rpcfw._core.hints.shape import sort_of

_OUTSIDE_MODELS: Final = ("dataclass", "struct", "typed dict", "named tuple")


def default_setter(declared: Any) -> Callable[[Any], None] | None:
    """Return a function that stores the defaults in each dataclass instance of a value, or None if there are none."""
    if not _holds_defaults(declared):
        return None
    classes: dict[Any, tuple[dict[str, Any], set[str]]] = {}
    for part in parts_of(declared, inside=_OUTSIDE_MODELS):
        cls = get_origin(part) or part
        if sort_of(cls) in ("dataclass", "struct"):
            _, nested = classes.setdefault(cls, (_defaults_of(cls), set()))
            nested.update(field.attribute for field in fields_of(part) if _holds_defaults(field.type))

    def set_defaults(value: Any) -> None:
        if (known := classes.get(type(value))) is not None:
            for name, default in known[0].items():
                value.__dict__.setdefault(name, default)
            for name in known[1]:
                set_defaults(getattr(value, name, None))
        elif isinstance(value, list | tuple | set | frozenset | dict):
            for item in value.values() if isinstance(value, dict) else value:
                set_defaults(item)

    return set_defaults


def _holds_defaults(declared: Any) -> bool:
    return any(_defaults_of(get_origin(part) or part) for part in parts_of(declared, inside=_OUTSIDE_MODELS))


def _defaults_of(cls: Any) -> dict[str, Any]:
    """Return the defaults that a dataclass stores as class attributes. Slots and other descriptors are excluded."""
    return {
        field.name: field.default
        for field in (dataclasses.fields(cls) if sort_of(cls) == "dataclass" and cls.__dictoffset__ else ())
        if getattr(cls, field.name, None) is field.default
    }
