"""Resolves named type aliases: `type Json = ...`, and the older `TypeAliasType`."""

import functools
from typing import Any, get_args, get_origin

from rpcfw._core.hints.scope import read_annotations, resolved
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
    return resolved(read_annotations(alias))[alias.__name__]
