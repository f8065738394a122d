"""Finds the annotations in which rpcfw 0.5.0 left a type variable unbound, as in a pydantic `Page[T]`.

That release sent such values as `Any`, which has another protobuf layout. Each function resolves a declaration by the
rules of both releases, and compares the results.
"""

from __future__ import annotations

import inspect
from collections.abc import Container
from typing import Any, TypeVar, get_args, get_origin

from rpcfw._core.hints.aliases import generic_value
from rpcfw._core.hints.annotations import NO_NAMES, generic_hints
from rpcfw._core.hints.scope import Scope, UnresolvedAnnotation
from rpcfw._core.hints.variables import (
    Bindings,
    bind,
    class_bindings,
    completed,
    model_parameters,
    substitute,
)
from rpcfw._core.hints.written import annotations_of


def was_method_unbound(interface: type, attribute: str, names: Container[str]) -> bool:
    """Return whether 0.5.0 left a variable unbound in one of the named annotations of a method."""
    definer = next((base for base in interface.__mro__ if attribute in vars(base)), object)
    bindings = class_bindings(interface).get(definer)
    if not bindings:
        return False
    old_bindings = class_bindings(interface, apply=_old_substitute)[definer]
    function = inspect.unwrap(vars(definer)[attribute])
    scope = Scope(function, function.__globals__, NO_NAMES)
    written = {name: hint for name, hint in annotations_of(function).items() if name in names}
    try:
        return any(_differs(hint, old_bindings, bindings) for _, hint in scope.resolve(written))
    except UnresolvedAnnotation:  # it names a local variable of a function that has returned
        return False


def was_field_unbound(cls: type, arguments: tuple[object, ...]) -> bool:
    """Return whether 0.5.0 left a variable unbound in a field of a class other than a pydantic model."""
    bindings = class_bindings(cls, arguments)
    if not any(bindings.values()):
        return False
    old_bindings = class_bindings(cls, arguments, apply=_old_substitute)
    if hasattr(cls, "__pydantic_fields__"):  # a pydantic dataclass ignored the arguments of its bases
        old_bindings = dict.fromkeys(old_bindings, old_bindings[cls])
    return any(
        _differs(hint, old_bindings.get(definer, {}), bindings.get(definer, {}))
        for definer, hint in generic_hints(cls).values()
    )


def was_alias_unbound(declared: Any) -> bool:
    """Return whether 0.5.0 left a variable unbound in the value of a named alias."""
    alias = get_origin(declared) or declared
    bindings = bind(alias.__type_params__, get_args(declared))
    return _differs(generic_value(alias), bindings, bindings)


def _differs(hint: object, old_bindings: Bindings, bindings: Bindings) -> bool:
    return _as_sent(_old_substitute(hint, old_bindings)) != _as_sent(substitute(hint, bindings))


def _old_substitute(hint: Any, bindings: Bindings) -> Any:
    """Substitute like 0.5.0, which only bound a model that is the whole annotation and uses its own variables."""
    if isinstance(hint, TypeVar):
        return bindings.get(hint, hint)
    parameters = getattr(hint, "__parameters__", ())
    is_skipped_class = isinstance(hint, type) and len(parameters) != len(model_parameters(hint))
    if not bindings or not parameters or is_skipped_class:
        return hint
    generic: Any = hint
    return generic[tuple(bindings.get(parameter, parameter) for parameter in parameters)]


def _as_sent(hint: object) -> object:
    """Replace the unbound variables in a type with their defaults or upper bounds, or else `Any`."""
    bindings: dict[object, object] = {}
    parts = [hint]
    for part in parts:  # the arguments of each part are appended
        parts += get_args(part)
        variables = (part,) if isinstance(part, TypeVar) else model_parameters(part)
        for variable in variables:
            fallback = completed(variable)
            bindings[variable] = Any if fallback is variable else fallback
    return substitute(hint, bindings)
