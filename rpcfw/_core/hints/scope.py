"""Evaluates annotations in the scope in which they were declared, and reports undefined names.

The scope includes the names imported under `if TYPE_CHECKING:`, which often avoids an import cycle. By the time a
service is declared, both modules have been loaded, so the import can safely be performed.
"""

from __future__ import annotations

import ast
import contextlib
import functools
import inspect
import re
import sys
import typing
from collections.abc import Iterator, Mapping
from types import GenericAlias, ModuleType
from typing import Any

from rpcfw._core.hints.variables import is_settled

Namespace = Mapping[str, Any]
"""The local variables of the functions that enclose a declaration, for use in its annotations."""


class UnresolvedAnnotation(Exception):
    """Raised when an annotation refers to an unknown name."""

    def __init__(self, name: str, message: str) -> None:
        super().__init__(message)
        self.name = name


class LazySubscript(type):
    """The metaclass of `Ref`, whose subscript may be the name of a class that is not defined yet."""


class Scope:
    """The namespace in which the annotations of a class or function are evaluated.

    If the class or function is defined inside another function, that function's local variables are included.
    """

    def __init__(self, declared: Any, names: Mapping[str, Any], namespace: Namespace) -> None:
        self._module: str = declared.__module__
        self._is_local = "<locals>" in getattr(declared, "__qualname__", "")
        function_locals = namespace if self._is_local else {}
        variables = {variable.__name__: variable for variable in getattr(declared, "__type_params__", ())}
        self._names = {**names, **function_locals, **variables}
        self.has_outside_names = bool(function_locals)
        """Whether the scope includes names from outside the module, which other libraries cannot resolve."""

    def resolve(self, annotations: Mapping[str, Any]) -> Iterator[tuple[str, Any]]:
        """Resolve annotations and yield (name, type) pairs. Raises UnresolvedAnnotation."""
        for name, annotation in annotations.items():
            try:
                yield name, self._evaluate(annotation)
            except NameError as error:
                raise UnresolvedAnnotation(
                    name,
                    f"the annotation {_shown(annotation)} refers to {error.name!r}, {not_defined_in(self._module)}",
                ) from None
            except ImportError as error:
                raise UnresolvedAnnotation(
                    name,
                    f"cannot resolve the annotation {_shown(annotation)} because the `if TYPE_CHECKING:` import of "
                    f"{error.name!r} in {file_of(self._module)} failed: {error}; if the import is circular, declare "
                    "the service in a separate module that imports both",
                ) from error
            except Exception as error:
                message = f"the annotation {_shown(annotation)} is not a valid type: {error}"
                raise UnresolvedAnnotation(name, message) from error

    def _evaluate(self, annotation: Any) -> Any:
        with contextlib.suppress(Exception):  # get_type_hints below has the better error
            found = eval(annotation, self._names) if isinstance(annotation, str) else annotation
            if is_settled(found):
                return found
        while True:
            # `get_type_hints` also resolves nested forward references, but it needs an object with annotations.
            holder = type("Annotations", (), {"__annotations__": {"it": annotation}})
            try:
                names = self._names
                # If the globals and locals are the same object, `typing` may reuse a result from another scope.
                return typing.get_type_hints(holder, names, dict(names), include_extras=True)["it"]
            except NameError as error:
                missing = error.name or ""
                try:
                    self._names[missing] = import_deferred(self._module, missing)
                except LookupError:
                    quoted = self._quote_references(annotation, missing)
                    # Inside a function, the name may be a local variable, which `Ref` could not find later.
                    if self._is_local or quoted == annotation:
                        raise error from None
                    annotation = quoted
                self.has_outside_names = True

    def _quote_references(self, annotation: Any, name: str) -> Any:
        """Replace ``Ref[name]`` in an annotation with ``Ref["name"]``, which looks up the name on first use."""
        if isinstance(annotation, GenericAlias):  # such as the result of an `@in_thread` generator
            arguments = tuple(self._quote_references(each, name) for each in annotation.__args__)
            origin: Any = annotation.__origin__
            return GenericAlias(origin, arguments)
        text = getattr(annotation, "__forward_arg__", annotation)
        if not isinstance(text, str):
            return annotation
        tree = ast.parse(text, mode="eval")
        for node in ast.walk(tree):
            if isinstance(node, ast.Subscript) and isinstance(self._look_up(node.value), LazySubscript):
                target = ast.unparse(node.slice)
                if re.fullmatch(rf"{name}(\.\w+)*", target):
                    node.slice = ast.Constant(target)
                    annotation = ast.unparse(tree)
        return annotation

    def _look_up(self, node: ast.expr) -> object:
        """Return the value of a name such as ``rpcfw.Ref``, or None if the expression is not a defined name."""
        if isinstance(node, ast.Attribute):
            return getattr(self._look_up(node.value), node.attr, None)
        return self._names.get(node.id) if isinstance(node, ast.Name) else None


def _shown(annotation: Any) -> str:
    text: str = (
        annotation if isinstance(annotation, str) else getattr(annotation, "__forward_arg__", str(annotation))
    )
    text = re.sub(r"ForwardRef\('([^']*)'[^)]*\)", r"\1", text)
    return "`" + text.strip("'\"") + "`"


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


def not_defined_in(module: str) -> str:
    """Return the end of the error message for a name that a module does not define, including the fix."""
    message = (
        f"which is not defined in {file_of(module)}; define or import the name in that module before the service "
        "is declared"
    )
    if module in sys.modules and _source_of(sys.modules[module]) is None:
        message += "; the module's source is missing, so rpcfw cannot find imports under `if TYPE_CHECKING:`"
    return message


def _source_of(module: ModuleType) -> str | None:
    try:
        return inspect.getsource(module)
    except OSError, TypeError, SyntaxError:
        return None


@functools.lru_cache(maxsize=1024)
def _deferred_imports(module: ModuleType) -> Mapping[str, ast.stmt]:
    """Return the import statements under `if TYPE_CHECKING:`, keyed by the names that they define."""
    try:
        tree = ast.parse(_source_of(module) or "")
    except SyntaxError:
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
