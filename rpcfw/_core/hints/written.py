"""Reads and replaces annotations without resolving them. Use `read_annotations` if you need their types.

Python evaluates annotations on first access, which raises NameError for a name that is defined later or only
imported under `if TYPE_CHECKING:`. Use these functions instead of `__annotations__` and `inspect.signature`.
"""

import inspect
from annotationlib import Format, call_evaluate_function, get_annotations
from collections.abc import Callable
from typing import Annotated, Any, Literal, SupportsInt, TypeVar, Union, get_args, get_origin

_PROTOCOL_INIT = SupportsInt.__init__
"""The constructor that `typing` gives to every protocol. It passes its arguments on to the next real constructor."""


def annotations_of(owner: Any, form: Format = Format.FORWARDREF) -> dict[str, Any]:
    """Return the annotations of a function or class, excluding inherited ones.

    Undefined names are returned as forward references. A type alias or a type variable has one annotation, under its
    own name: the type that it stands for.
    """
    if type(owner).__name__ in ("TypeAliasType", "TypeVar"):
        evaluator = evaluator_of(owner)
        if evaluator is None:
            return {}
        value = call_evaluate_function(evaluator, form)
        # A tuple has the constraints of a type variable, and `|` cannot join quoted ones.
        return {owner.__name__: Union[value] if isinstance(value, tuple) else value}  # noqa: UP007
    annotations = get_annotations(owner, format=form)
    if annotations or not inspect.isroutine(owner):
        return annotations
    if (wrapped := getattr(owner, "__wrapped__", None)) is not None:
        # `functools.wraps` copies `__annotate__` instead of `__annotations__`. If code has assigned the wrapped
        # function's `__annotations__` directly, the wrapper therefore has no annotations.
        return annotations_of(wrapped, form)
    return annotations


def evaluator_of(owner: Any) -> Any:
    """Return the function with which Python evaluates an object's annotations, or None if it has none."""
    if isinstance(owner, TypeVar):
        if owner.has_default():
            return owner.evaluate_default
        return owner.evaluate_constraints or owner.evaluate_bound
    if type(owner).__name__ == "TypeAliasType":
        return getattr(owner, "evaluate_value", None) or (lambda _format: owner.__value__)
    return getattr(owner, "__annotate__", None)


def parts_of(hint: Any) -> tuple[Any, ...]:
    """Return a type's arguments, without the metadata of Annotated."""
    origin = get_origin(hint)
    if origin is Annotated:
        return (hint.__origin__,)
    return () if origin in (None, Literal, Callable) else get_args(hint)


def rebuilt(hint: Any, parts: tuple[Any, ...]) -> Any:
    """Return the same type with different arguments. For example, `list[int]` and `(str,)` produce `list[str]`."""
    if parts == parts_of(hint):
        return hint
    origin: Any = get_origin(hint)
    if origin is Annotated:
        return Annotated[(parts[0], *hint.__metadata__)]
    if origin is Union:
        return Union[parts]  # noqa: UP007  # `|` cannot join a tuple of members
    return origin[parts[0] if len(parts) == 1 else parts]


def set_annotations(cls: type, annotations: dict[str, Any]) -> None:
    """Replace the annotations of a class that rpcfw created."""
    cls.__annotations__ = annotations
    # Subclasses of a TypedDict get its fields from this function.
    cls.__annotate__ = lambda _format: dict(annotations)


def signature_of(function: Callable[..., Any], *, follow_wrapped: bool = True) -> inspect.Signature:
    """Return the signature of a callable. Unknown names in its annotations become forward references."""
    return inspect.signature(function, follow_wrapped=follow_wrapped, annotation_format=Format.FORWARDREF)


def required_parameters(target: Callable[..., Any]) -> dict[str, inspect.Parameter]:
    """Return the parameters that a call of a class or function must provide."""
    return {
        name: parameter
        for name, parameter in signature_of(constructor_of(target)).parameters.items()
        if parameter.default is parameter.empty
        and parameter.kind not in (parameter.VAR_POSITIONAL, parameter.VAR_KEYWORD)
    }


def constructor_of(target: Any) -> Any:
    """Return `target`, or its base class with the real constructor if a protocol among the earlier bases hides it."""
    if not isinstance(target, type) or inspect.getattr_static(target, "__init__") is not _PROTOCOL_INIT:
        return target
    base = next(base for base in target.__mro__ if vars(base).get("__init__") not in (None, _PROTOCOL_INIT))
    # A built-in class may have no signature.
    return base if inspect.isfunction(vars(base)["__init__"]) else target
