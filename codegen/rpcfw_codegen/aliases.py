"""Finds the type aliases in an annotation, so that generated code uses the same names as the interface.

Resolving ``Ids = list[int]`` yields ``list[int]`` and loses the alias, so the names are taken from the annotation's
source.
"""

import ast
import functools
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


class AliasFinder:
    """Finds the aliases in the annotations of one generated module. It reads the globals of each source module once."""

    def __init__(self) -> None:
        self._index_of = functools.cache(_index_of)

    def aliases_in(self, function: Any, parameter: str) -> list[Alias]:
        """Return the public type aliases in a parameter's annotation. Pass ``"return"`` for the return type."""
        written = annotations_of(function).get(parameter)
        written = getattr(written, "__forward_arg__", written)
        module = getattr(function, "__module__", "")
        names = globals_of(module)
        found = (
            _named(written, module, names) if isinstance(written, str) else self._held(written, module, names)
        )
        return [Alias(origin, _resolved(value, function)) for origin, value in found]

    def _held(self, written: Any, module: str, names: Mapping[str, Any]) -> Iterator[Alias]:
        """Yield the module-level type aliases that appear in an evaluated annotation, in the module's order."""
        index = self._index_of(module)
        found = {entry for part in _parts(written) for entry in index.get(id(part), ())}
        for _, name in sorted(found):
            yield Alias(assigned_at(module, name), names[name])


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


def _index_of(module: str) -> dict[int, list[tuple[int, str]]]:
    """Return the position and name of each type alias in a module, by the `id` of its value."""
    index: dict[int, list[tuple[int, str]]] = {}
    for position, (name, value) in enumerate(globals_of(module).items()):
        if _is_alias(name, value):
            index.setdefault(id(value), []).append((position, name))
    return index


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
