"""Checks that an implementation's signature is compatible with the interface method."""

# Servers pass arguments by position in the interface's order, except keyword-only arguments. An implementation can
# therefore rename positional parameters, unless the names suggest that it has reordered them.

import contextlib
import inspect
from collections.abc import Callable, Collection
from types import FunctionType, MethodType
from typing import Any

from rpcfw._core.hints import signature_of
from rpcfw._core.hints.shape import REQUIRED
from rpcfw._core.interface.spec import MethodSpec


def misfit(function: Callable[..., Any], method: MethodSpec, provided: Collection[str] = ()) -> str:
    """Check whether a bound function accepts a method's arguments, ignoring the parameters named in `provided`.

    Return a description of the problem and its fix, or an empty string if there is no problem. The caller appends the
    description directly to the method's name, so it starts with a colon or a parameter list.
    """
    if clash := [parameter.name for parameter in method.parameters if parameter.name in provided]:
        return f": {clash[0]!r} is a dependency, but the caller also sends it; remove it from the interface"
    if _has_same_names(function, method):
        return ""
    try:
        outermost = _without(signature_of(function, follow_wrapped=False), provided)
        innermost = _without(signature_of(function), provided)
    except TypeError, ValueError:  # some functions in C have no signature
        return ""
    shown = outermost
    try:
        problem = _misplaced(outermost, method)
    except TypeError as error:
        problem = str(error)
    if not problem:
        # A wrapper with `*args` accepts any order, so also check the inner function for reordered parameters.
        # Ignore a failure to bind, because the decorator may add or remove arguments.
        with contextlib.suppress(TypeError):
            problem, shown = _misplaced(innermost, method), innermost
    if not problem:
        return ""
    declared = _names(_declared_signature(method))
    return (
        f"{_names(shown)} is incompatible with {method.service}.{method.attribute}{declared}: {problem}; "
        f"change the signature to {method.attribute}{declared}"
    )


def _without(signature: inspect.Signature, names: Collection[str]) -> inspect.Signature:
    return signature.replace(
        parameters=[each for each in signature.parameters.values() if each.name not in names]
    )


def _has_same_names(function: Callable[..., Any], method: MethodSpec) -> bool:
    """Return whether a method has exactly the same parameter names as in the interface.

    This is a fast path that avoids calling `inspect.signature`.
    """
    written = getattr(function, "__func__", None)
    if type(function) is not MethodType or type(written) is not FunctionType:
        return False
    if "__wrapped__" in written.__dict__ or "__signature__" in written.__dict__:
        return False
    code = written.__code__
    if code.co_kwonlyargcount or any(parameter.keyword_only for parameter in method.parameters):
        return False
    return code.co_varnames[1 : code.co_argcount] == tuple(parameter.name for parameter in method.parameters)


def _misplaced(signature: inspect.Signature, method: MethodSpec) -> str:
    """Describe the first argument that would bind to the wrong parameter. Raises TypeError if binding fails."""
    names = [parameter.name for parameter in method.parameters]
    by_name = {parameter.name: parameter.name for parameter in method.parameters if parameter.keyword_only}
    # Each argument's value is its name in the interface, so the result shows which parameter receives which argument.
    bound = signature.bind(*names[: len(names) - len(by_name)], **by_name)
    for receiver, argument in bound.arguments.items():
        is_single = isinstance(argument, str)  # False for values collected by *args or **kwargs
        if is_single and receiver != argument and (receiver in names or argument in signature.parameters):
            return f"argument {argument!r} would be passed to parameter {receiver!r}"
    return ""


def _declared_signature(method: MethodSpec) -> inspect.Signature:
    return inspect.Signature(
        [
            inspect.Parameter(
                parameter.name,
                inspect.Parameter.KEYWORD_ONLY
                if parameter.keyword_only
                else inspect.Parameter.POSITIONAL_OR_KEYWORD,
                default=inspect.Parameter.empty if parameter.default is REQUIRED else parameter.default,
            )
            for parameter in method.parameters
        ]
    )


def _names(signature: inspect.Signature) -> str:
    """Format a signature as a method's parameter list, without annotations."""
    plain = [parameter.replace(annotation=parameter.empty) for parameter in signature.parameters.values()]
    bare = str(signature.replace(parameters=plain, return_annotation=signature.empty))
    return f"(self, {bare[1:]}" if plain else "(self)"
