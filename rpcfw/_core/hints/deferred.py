"""Resolves annotations that refer to names imported under `if TYPE_CHECKING:`.

Such imports are often used to avoid an import cycle. By the time a service is declared, both modules have been loaded,
so the import can safely be performed.
"""

from __future__ import annotations

import ast
import functools
import inspect
import sys
from collections.abc import Mapping
from types import ModuleType
from typing import Any


def import_deferred(module: str, name: str) -> Any:
    """Import and return a name that a module imports only under `if TYPE_CHECKING:`.

    Raises:
        LookupError: the module has no such import.
        ImportError: the import fails. The exception's `name` attribute is set to `name`.
    """
    statement = _deferred_imports(sys.modules[module])[name]
    names: dict[str, Any] = {"__name__": module, "__package__": sys.modules[module].__package__}
    try:
        exec(compile(ast.Module([statement], []), file_of(module), "exec"), names)
    except ImportError as error:
        raise ImportError(str(error), name=name) from error
    return names[name]


def file_of(module: str) -> str:
    """Return a module's file path, or its name if it has no file."""
    return getattr(sys.modules.get(module), "__file__", None) or module


@functools.lru_cache(maxsize=1024)
def _deferred_imports(module: ModuleType) -> Mapping[str, ast.stmt]:
    """Return the import statements under `if TYPE_CHECKING:`, keyed by the names that they define."""
    try:
        tree = ast.parse(inspect.getsource(module))
    except (OSError, TypeError, SyntaxError):
        return {}
    return {
        alias.asname or alias.name.partition(".")[0]: inner
        for statement in tree.body
        if isinstance(statement, ast.If) and _is_for_checkers(statement.test)
        for inner in statement.body
        if isinstance(inner, ast.Import | ast.ImportFrom)
        for alias in inner.names
    }


def _is_for_checkers(test: ast.expr) -> bool:
    return "TYPE_CHECKING" in (getattr(test, "id", ""), getattr(test, "attr", ""))
