"""Evaluates annotations in the scope in which they were declared, and reports undefined names."""

from __future__ import annotations

import contextlib
import re
import typing
from collections.abc import Iterator, Mapping
from typing import Any

from rpcfw._core.hints.deferred import file_of, import_deferred
from rpcfw._core.hints.variables import is_settled

Namespace = Mapping[str, Any]
"""The local variables of the functions that enclose a declaration, for use in its annotations."""


class UnresolvedAnnotation(Exception):
    """Raised when an annotation refers to an unknown name."""

    def __init__(self, name: str, message: str) -> None:
        super().__init__(message)
        self.name = name


class Scope:
    """The namespace in which the annotations of a class or function are evaluated.

    If the class or function is defined inside another function, that function's local variables are included.
    """

    def __init__(self, declared: Any, names: Mapping[str, Any], namespace: Namespace) -> None:
        self._module: str = declared.__module__
        inside = namespace if "<locals>" in getattr(declared, "__qualname__", "") else {}
        variables = {variable.__name__: variable for variable in getattr(declared, "__type_params__", ())}
        self._names = {**names, **inside, **variables}
        self.is_wider = bool(inside)
        """Whether the scope includes names from outside the module, which other libraries cannot resolve."""

    def resolve(self, annotations: Mapping[str, Any]) -> Iterator[tuple[str, Any]]:
        """Resolve annotations and yield (name, type) pairs. Raises UnresolvedAnnotation."""
        for name, annotation in annotations.items():
            try:
                yield name, self._evaluate(annotation)
            except NameError as error:
                raise UnresolvedAnnotation(
                    name,
                    f"the annotation {_shown(annotation)} refers to {error.name!r}, which is not defined in "
                    f"{file_of(self._module)}; define or import the name in that module before the service is "
                    "declared",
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
        holder = type("Annotations", (), {"__annotations__": {"it": annotation}})
        while True:
            try:
                names = self._names
                return typing.get_type_hints(holder, names, dict(names), include_extras=True)["it"]
            except NameError as error:
                missing = error.name or ""
                try:
                    self._names[missing] = import_deferred(self._module, missing)
                except LookupError:
                    raise error from None
                self.is_wider = True


def _shown(annotation: Any) -> str:
    text: str = (
        annotation if isinstance(annotation, str) else getattr(annotation, "__forward_arg__", str(annotation))
    )
    text = re.sub(r"ForwardRef\('([^']*)'[^)]*\)", r"\1", text)
    return "`" + text.strip("'\"") + "`"
