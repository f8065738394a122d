"""Resolves named type aliases: `type Json = ...`, and the older `TypeAliasType`."""

from __future__ import annotations

import functools
import sys
from typing import Any, get_args, get_origin

from rpcfw._core.hints.scope import Scope, UnresolvedAnnotation, import_deferred, not_defined_in
from rpcfw._core.hints.variables import bind, completed, substitute


def is_alias(declared: Any) -> bool:
    """Return whether a type is a named alias from typing or typing_extensions, with or without arguments."""
    return type(get_origin(declared) or declared).__name__ == "TypeAliasType"


def aliased(declared: Any) -> Any:
    """Return the value of a named alias. Raises UnresolvedAnnotation if it contains an unknown name."""
    alias = get_origin(declared) or declared
    bindings = bind(alias.__type_params__, get_args(declared))
    return completed(substitute(generic_value(alias), bindings))


def binds_in_order(declared: Any) -> bool:
    """Return whether an alias has an argument for each of its variables, in the order in which its value uses them.

    msgspec assumes that. It would swap the arguments of `type Table[V, K] = dict[K, V]`, and it ignores defaults.
    """
    alias = get_origin(declared) or declared
    parameters = alias.__type_params__
    if not parameters:
        return True
    used = getattr(generic_value(alias), "__parameters__", ())
    return used == parameters and len(get_args(declared)) == len(parameters)


@functools.lru_cache(maxsize=4096)
def generic_value(alias: Any) -> Any:
    """Return the value of a named alias, without substituting its type variables."""
    names = vars(sys.modules[alias.__module__])
    scope = Scope(alias, {**names, alias.__name__: alias}, {})
    ((_, value),) = scope.resolve({alias.__name__: _written(alias, names)})
    return value


def _written(alias: Any, names: dict[str, Any]) -> Any:
    """Return the right-hand side of a type alias, without resolving the forward references in it."""
    while True:
        try:
            return alias.__value__
        except NameError as error:
            # Python evaluates the value in the module's globals, which are `names`. Add the name there if the module
            # imports it under `if TYPE_CHECKING:`, and try again.
            missing = error.name or ""
            try:
                names[missing] = import_deferred(alias.__module__, missing)
            except LookupError:
                raise UnresolvedAnnotation(
                    alias.__name__,
                    f"the type alias {alias.__name__} refers to {missing!r}, {not_defined_in(alias.__module__)}",
                ) from None
