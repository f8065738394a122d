"""Checks that a provider's parameter can receive the method's argument of the same name.

A provider is the function in `Depends(provider)` or `guard(provider)`. It receives arguments that were only validated
against the method's types, so it must not expect anything stricter.
"""

import inspect
from typing import Any

from rpcfw._core.interface.implementation.merged_types import merged_type
from rpcfw._core.interface.spec import MethodSpec
from rpcfw._core.tree import Choice, Node, Union, node_of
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
    elif isinstance(hint, str) and hint != getattr(sent.type, "__name__", None):
        # An unresolved name could be an alias for `Annotated[..., Depends(...)]`, which the caller must not supply.
        problem = f"its annotation {hint!r} cannot be resolved, so import that type at run time"
    elif not _fits(node_of(sent.type), node_of(hint)):
        given, expected = map(inspect.formatannotation, (sent.type, hint))
        problem = f"it expects {expected}, but {method.path} receives {given}, so change one of the types"
    elif merged_type(sent.type, hint, lambda _: None) is not sent.type:
        problem = f"its constraints would not be checked, so declare them on {method.path}"
    else:
        return
    raise InterfaceError(
        f"the provider {provider} has no value for its parameter {parameter.name!r}; {problem}"
    )


def _fits(given: Node, expected: Node, depth: int = 4) -> bool:
    """Return whether all `given` values have the `expected` type, or True if unsure. `depth` limits recursion."""
    choices = _members(expected)
    return all(any(_member_fits(member, choice, depth) for choice in choices) for member in _members(given))


def _member_fits(given: Node, expected: Node, depth: int) -> bool:
    if _is_unknown(given) or _is_unknown(expected) or (given.cls, expected.cls) == (int, float):
        return True
    try:
        is_subclass = issubclass(given.cls, expected.cls)
    except TypeError:  # a protocol or a TypedDict
        return True
    if not is_subclass or depth == 0:
        return is_subclass
    pairs = zip(given.arguments, expected.arguments, strict=False)
    return all(_fits(node_of(one), node_of(other), depth - 1) for one, other in pairs)


def _is_unknown(node: Node) -> bool:
    """Return whether a type does not name the class of its values. The value of an `EmailStr` is a `str`."""
    # `node.cls` is also `object` for a type that has no class. `node.inner` shows whether `object` was really declared.
    is_class = node.cls is not object or node.inner is object
    return not is_class or str(node.cls.__module__).startswith("pydantic.")


def _members(node: Node) -> list[Node]:
    """Return the members of a union including None, the classes in a Literal, or else the type itself."""
    match node:
        case Union():
            return [member for child in node.children for member in _members(child)]
        case Choice(is_literal=True):
            return [node_of(type(value)) for value in node.arguments]
    return [node]
