"""Checks that a provider's parameter can receive the method's argument of the same name."""

from __future__ import annotations

import inspect
from types import NoneType, UnionType
from typing import Annotated, Any, Literal, Union, get_args, get_origin

from rpcfw._core.hints import aliased, is_alias
from rpcfw._core.interface.implementation.merged_types import merged_type
from rpcfw._core.interface.spec import MethodSpec
from rpcfw.errors import InterfaceError


def check_argument(provider: str, parameter: inspect.Parameter, method: MethodSpec) -> None:
    """Raise InterfaceError unless the method has an argument with the name and the type of a provider's parameter."""
    hint = Any if parameter.annotation is parameter.empty else parameter.annotation
    sent = next((each for each in method.parameters if each.name == parameter.name), None)
    if sent is None:
        names = ", ".join(each.name for each in method.parameters)
        problem = (
            f"use the name of a parameter of {method.path}({names}), annotate it as rpcfw.Call, "
            "use rpcfw.Depends, or give it a default value"
        )
    elif sent.is_stream:
        problem = f"only {method.path} can read its stream, so check the items there"
    elif isinstance(hint, str) and hint != getattr(sent.type, "__name__", None):  # it may hide a `Depends`
        problem = f"its annotation {hint!r} cannot be resolved, so import that type at run time"
    elif not _fits(sent.type, hint):
        given, expected = map(inspect.formatannotation, (sent.type, hint))
        problem = f"it expects {expected}, but {method.path} receives {given}, so change one of the types"
    elif merged_type(sent.type, hint, lambda _: None) is not sent.type:
        problem = f"its constraints would not be checked, so declare them on {method.path}"
    else:
        return
    raise InterfaceError(
        f"the provider {provider} has no value for its parameter {parameter.name!r}; {problem}"
    )


def _fits(given: Any, expected: Any, depth: int = 4) -> bool:
    """Return False if a value of one type clearly may not have another type. `depth` limits recursive aliases."""

    def fits(one: Any, other: Any) -> bool:
        if Any in (one, other) or (one, other) == (int, float):
            return True
        try:
            is_subclass = issubclass(get_origin(one) or one, get_origin(other) or other)
        except TypeError:  # a type variable, a protocol or a TypedDict
            return True
        items = zip(get_args(one), get_args(other), strict=False) if depth else ()
        return is_subclass and all(_fits(*pair, depth - 1) for pair in items)

    return all(any(fits(one, other) for other in _members(expected)) for one in _members(given))


def _members(hint: Any) -> list[Any]:
    """Return the members of a union, or the type itself, without aliases and metadata."""
    origin, parts = get_origin(hint), get_args(hint)
    if is_alias(hint) or hasattr(hint, "__supertype__"):
        return _members(aliased(hint) if is_alias(hint) else hint.__supertype__)
    if origin in (Annotated, Union, UnionType):
        return [each for part in (parts[:1] if origin is Annotated else parts) for each in _members(part)]
    if origin is Literal:
        return [*map(type, parts)]
    if str(getattr(hint, "__module__", "")).startswith("pydantic."):  # the value of an `EmailStr` is a `str`
        return [Any]
    return [NoneType if hint is None else hint]
