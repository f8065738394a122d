"""Finds the type aliases in an annotation, so that generated code uses the same names as the interface.

Resolving ``Ids = list[int]`` yields ``list[int]`` and loses the alias, so the names are taken from the annotation's
source.
"""

import ast
import types
import typing
from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

from rpcfw._core.hints import Unresolved, annotations_of, read_annotations, subscript_of
from rpcfw_codegen.import_paths import assigned_at, globals_of
from rpcfw_codegen.names import Origin


class Alias(NamedTuple):
    """A module-level type alias, such as ``Ids = list[int]``."""

    origin: Origin
    value: Any


def aliases_in(function: Any, parameter: str) -> list[Alias]:
    """Return the public type aliases used in a parameter's annotation. Pass ``"return"`` for the return type."""
    written = annotations_of(function).get(parameter)
    written = getattr(written, "__forward_arg__", written)
    module = getattr(function, "__module__", "")
    names = globals_of(module)
    found = _named(written, module, names) if isinstance(written, str) else _held(written, module, names)
    return [Alias(origin, _resolved(value, function)) for origin, value in found]


def _named(source: str, module: str, names: Mapping[str, Any]) -> Iterator[Alias]:
    """Yield the module-level type aliases that a string annotation names."""
    try:
        tree = ast.parse(source, mode="eval")
    except SyntaxError:
        return
    for node in ast.walk(tree):
        if isinstance(node, ast.Constant) and isinstance(node.value, str):
            yield from _named(node.value, module, names)
        elif isinstance(node, ast.Name) and _is_alias(node.id, names.get(node.id)):
            yield Alias(assigned_at(module, node.id), names[node.id])
        elif isinstance(node, ast.Attribute) and isinstance(node.value, ast.Name):
            holder = names.get(node.value.id)
            value = getattr(holder, node.attr, None)
            if isinstance(holder, types.ModuleType) and _is_alias(node.attr, value):
                yield Alias(assigned_at(holder.__name__, node.attr), value)


def _held(written: Any, module: str, names: Mapping[str, Any]) -> Iterator[Alias]:
    """Yield the module-level type aliases that appear in an evaluated annotation."""
    parts = list(_parts(written))
    for name, value in names.items():
        if _is_alias(name, value) and any(value is part for part in parts):
            yield Alias(assigned_at(module, name), value)


def _parts(written: Any) -> Iterator[Any]:
    yield written
    if subscript := subscript_of(written):
        for argument in subscript.arguments:
            yield from _parts(argument)


def _is_alias(name: str, value: Any) -> bool:
    if name.startswith("_") or isinstance(value, type) or getattr(typing, name, None) is value:
        return False
    return subscript_of(value) is not None


def _resolved(value: Any, function: Any) -> Any:
    """Resolve the forward references in a type alias that a function's annotation uses."""
    hint = read_annotations(function, written={"alias": value})["alias"]
    return value if isinstance(hint, Unresolved) else hint
