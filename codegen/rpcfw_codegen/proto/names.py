"""Chooses Python names for the files, types, fields and methods of .proto files."""

from __future__ import annotations

import keyword
import re
from collections.abc import Collection, Iterable
from pathlib import PurePosixPath
from typing import Any, Final

from rpcfw._core.interface.declare import RESERVED
from rpcfw._protocols.protobuf.layout import snake_case

BUILT_IN_TYPES: Final = ("bool", "bytes", "dict", "float", "int", "list", "str")
_MODULES: Final = ("builtins", "collections", "dataclasses", "rpcfw", "typing")
_ENUM_ATTRIBUTES: Final = ("mro", "name", "value", *dir(int))


def identifiers(names: Iterable[str], reserved: Collection[str] = ()) -> dict[str, str]:
    """Map names to distinct identifiers that do not start with an underscore. Conflicts get a trailing underscore."""
    names = list(names)
    chosen: dict[str, str] = {}
    taken = {*reserved, *keyword.kwlist}
    # Names that are already valid go first, so that they stay unchanged.
    for name in sorted(names, key=lambda name: not name.isidentifier() or name[0] == "_" or name in taken):
        text = re.sub(r"\W", "_", name).lstrip("_")
        if name.startswith("_"):
            text += "_"
        text = text if text[0].isalpha() else f"x{text}"
        while text in taken:
            text += "_"
        taken.add(text)
        chosen[name] = text
    return {name: chosen[name] for name in names}


def module_path(file: str, files: Iterable[str]) -> tuple[str, ...]:
    """Return the parts of the module name for a .proto file, given the names of all files."""
    stem = file.removesuffix(".proto")
    *folders, last = (identifiers([part])[part] for part in PurePosixPath(stem).parts)
    is_also_folder = any(other.startswith(f"{stem}/") for other in files)
    return (*folders, f"{last}_" if is_also_folder else last)


def top_level_names(file: Any) -> dict[str, str]:
    """Return the names of a file's enums, messages and services."""
    names = [*file.enum_types_by_name, *file.message_types_by_name, *file.services_by_name]
    return identifiers(names, (*_MODULES, *BUILT_IN_TYPES, "annotations", "datetime"))


def attribute_names(message: Any) -> dict[str, str]:
    """Return the names of a message's nested types and fields."""
    nested = [each for each in message.nested_types if not each.GetOptions().map_entry]
    return identifiers((each.name for each in (*message.enum_types, *nested, *message.fields)), _MODULES)


def class_path(descriptor: Any) -> list[str]:
    """Return the names of a message's or enum's class and the classes around it, outermost first."""
    parent = descriptor.containing_type
    if parent is None:
        return [top_level_names(descriptor.file)[descriptor.name]]
    return [*class_path(parent), attribute_names(parent)[descriptor.name]]


def member_names(enum: Any) -> dict[str, str]:
    """Return the names of an enum's members."""
    return identifiers((value.name for value in enum.values), _ENUM_ATTRIBUTES)


def error_names(file: Any, values: Iterable[Any]) -> dict[Any, str]:
    """Return, for each enum value, the text that follows ``error_`` and ``is_`` in the names of its functions."""
    taken = set(top_level_names(file).values())
    stems: dict[Any, str] = {}
    for value in values:
        stem = snake_case(value.name)
        while f"error_{stem}" in taken or f"is_{stem}" in taken:
            stem += "_"
        taken |= {f"error_{stem}", f"is_{stem}"}
        stems[value] = stem
    return stems


def method_names(service: Any) -> dict[str, str]:
    """Return the names of a service's methods, in snake case."""
    names: dict[str, str] = {}
    for method in service.methods:
        wanted = snake_case(method.name) or "method"
        names[method.name] = identifiers([wanted], (*_MODULES, *RESERVED, *names.values()))[wanted]
    return names
