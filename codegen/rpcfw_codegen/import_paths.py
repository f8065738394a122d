"""Finds the module from which generated code should import a class or alias.

Imports are followed to the defining module, because strict type checkers reject implicit re-exports.
"""

import ast
import functools
import importlib
import importlib.util
import inspect
import sys
from types import ModuleType
from typing import Any

from rpcfw_codegen.errors import CodegenError
from rpcfw_codegen.names import Origin

Homes = tuple[str, ...]
"""The names of the modules in which an interface and its inherited methods are defined."""


def origin_of(thing: Any, homes: Homes) -> Origin:
    """Return the module and qualified name for importing a class, enum, NewType or named alias.

    Args:
        thing: The object to import. The result is verified to resolve to it.
        homes: Modules to search if the object is not found under its own name.
    """
    module = getattr(thing, "__module__", "")
    name = getattr(thing, "__qualname__", getattr(thing, "__name__", ""))
    candidates = [module]
    is_private = any(part.startswith("_") for part in module.split("."))
    if is_private and module.split(".")[0] != homes[0].split(".")[0]:
        # Prefer the public path of another package's class: `pathlib` for `pathlib._local`, or `io` for `_io`.
        parents = module.split(".")[:-1]
        candidates = [".".join(parents[: count + 1]) for count in range(len(parents))] + candidates
        if not parents:
            candidates = [module.lstrip("_"), module]
    if file := getattr(getattr(thing, "DESCRIPTOR", None), "file", None):
        # A protobuf class knows neither its outer classes nor the package that its module was moved to.
        name = thing.DESCRIPTOR.full_name.removeprefix(f"{file.package}.")
        loaded = sorted(each for each in sys.modules if each.endswith("_pb2"))
        candidates = [each for each in loaded if globals_of(each).get("DESCRIPTOR") is file]
    for candidate in candidates:
        if candidate and _resolve(candidate, name) is thing:
            return Origin(candidate, name)
    for home in homes:
        for name_there, value in globals_of(home).items():
            if value is thing and not name_there.startswith("__"):
                return assigned_at(home, name_there)
    raise _not_importable(thing, module, name, homes[0])


def _not_importable(thing: Any, module: str, name: str, home: str) -> CodegenError:
    if "<locals>" in name:
        owner = name.split(".<locals>", maxsplit=1)[0]
        return CodegenError(
            f"{home} uses {thing.__name__!r}, which generated code cannot import because it is defined inside "
            f"the function {owner}() of {module}; define it at module level"
        )
    return CodegenError(
        f"{home} uses {thing!r}, which cannot be imported as {module}.{name}; define it under that name "
        f"in {module}, or assign it to a global variable in {home}"
    )


def _resolve(module: str, name: str) -> Any:
    found: Any = sys.modules.get(module)
    if found is None:
        try:
            found = importlib.import_module(module)
        except ImportError:
            return None
    for part in name.split("."):
        found = (
            inspect.getattr_static(found, part, None)
            if isinstance(found, type)
            else getattr(found, part, None)
        )
    return found


def globals_of(module: str) -> dict[str, Any]:
    """Return the globals of an imported module."""
    return vars(sys.modules[module]) if module in sys.modules else {}


def has_original_name(module: str, origin: Origin) -> bool:
    """Return whether a module defines or imports the given object without renaming it."""
    known = globals_of(module).get(origin.name)
    return known is not None and known is _resolve(*origin)


def assigned_at(module: str, name: str) -> Origin:
    """Return the module that originally defines a name, following any re-exports."""
    origin, seen = Origin(module, name), set[Origin]()
    while origin not in seen:
        seen.add(origin)
        if origin.module in sys.modules:
            origin = _imports_of(sys.modules[origin.module]).get(origin.name, origin)
    return origin


@functools.cache
def _imports_of(module: ModuleType) -> dict[str, Origin]:
    """Return the names that a module imports at its top level, with their origins."""
    try:
        tree = ast.parse(inspect.getsource(module))
    except OSError, TypeError:
        return {}
    package = module.__package__ or ""
    found: dict[str, Origin] = {}
    for statement in tree.body:
        if isinstance(statement, ast.ImportFrom):
            base = "." * statement.level + (statement.module or "")
            source = importlib.util.resolve_name(base, package) if statement.level else base
            if source in sys.modules:
                found |= {
                    a.asname or a.name: Origin(source, a.name) for a in statement.names if a.name != "*"
                }
    return found
