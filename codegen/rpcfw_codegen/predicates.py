"""Generates a type guard, such as ``is_out_of_stock``, for each error that an interface declares."""

import collections
from collections.abc import Iterable, Iterator, Mapping
from typing import NamedTuple

from rpcfw_codegen.classes import constant_case
from rpcfw_codegen.discover import Interface
from rpcfw_codegen.docstrings import docstring
from rpcfw_codegen.errors import CodegenError
from rpcfw_codegen.import_paths import origin_of
from rpcfw_codegen.layout import INDENT, SourceLayout, call, subscript
from rpcfw_codegen.names import Names, Origin


class Predicate(NamedTuple):
    """The name of a type guard, and the import location of its error class."""

    name: str
    origin: Origin


def predicates_of(modules: Mapping[str, list[Interface]]) -> dict[str, list[Predicate]]:
    """Return the type guards for each source module. Errors with the same name are qualified by their module."""
    origins = {module: _errors_of(interfaces) for module, interfaces in modules.items()}
    everything = sorted({origin for found in origins.values() for origin in found})
    short = {origin: constant_case(origin.name.rpartition(".")[2]).lower() for origin in everything}
    counts = collections.Counter(short.values())
    names: dict[Origin, str] = {}
    for origin in everything:
        qualifier = f"{origin.module.replace('.', '_').lower()}_" if counts[short[origin]] > 1 else ""
        name = f"is_{qualifier}{short[origin]}"
        while name in names.values():
            name += "_"
        names[origin] = name
    return {
        module: sorted(Predicate(names[each], each) for each in found) for module, found in origins.items()
    }


def predicate_lines(predicate: Predicate, names: Names, layout: SourceLayout) -> Iterator[str]:
    """Yield the source lines of a type guard."""
    error = names.refer(*predicate.origin)
    result = subscript(names.refer("typing", "TypeGuard"), [error])
    parameter = f"error: {names.refer('builtins', 'object')}"
    yield from ("", "", *layout.signature(f"def {predicate.name}", [parameter], result, 0, ":"))
    yield from docstring(f"Return whether an error is an instance of `{error}`.", INDENT)
    yield from layout.lines(call(f"return {names.refer('builtins', 'isinstance')}", ["error", error]), INDENT)


def _errors_of(interfaces: Iterable[Interface]) -> set[Origin]:
    """Return the import locations of the declared errors, except for classes that cannot be imported."""
    found = set()
    for interface in interfaces:
        for error in {error for method in interface.spec.methods.values() for error in method.raises}:
            try:
                found.add(origin_of(error, (interface.module,)))
            except CodegenError:
                continue
    return found
