"""Finds every definition of a remote method: in its interface, its class, their bases, and under decorators."""

import dataclasses
import inspect
from collections.abc import Iterator, Mapping
from types import FunctionType
from typing import Any

from rpcfw._core.hints import (
    Unresolved,
    annotations_of,
    class_bindings,
    is_protocol,
    read_annotations,
    signature_of,
    substitute,
)
from rpcfw._core.interface.dependencies import Dependency, dependencies_of
from rpcfw._core.interface.implementation.lineage import LocalMethod
from rpcfw._core.interface.markers import SERVICE_ATTRIBUTE, layers_of
from rpcfw._core.interface.spec import MethodSpec
from rpcfw._core.text.logs import get_logger
from rpcfw.errors import InterfaceError


@dataclasses.dataclass(frozen=True, slots=True)
class Definition:
    """One function that defines a remote method.

    Attributes:
        where: The class and the method, for messages.
        layers: The class attribute, and the objects that it wraps.
        is_interface: Whether `@service` has read this function.
        is_overridden: Whether it is a concrete method that a subclass overrides.
        runs: Whether it is a part of the method that the server calls.
    """

    where: str
    owner: type
    function: Any
    layers: tuple[Any, ...]
    is_interface: bool
    is_overridden: bool
    runs: bool

    def dependencies(self, method: MethodSpec) -> Mapping[str, Dependency]:
        """Return the function's dependencies by parameter name."""
        return dependencies_of(
            self.function, ["self", *(each.name for each in method.parameters)], self.owner
        )

    def parameters(self, method: MethodSpec) -> dict[str, inspect.Parameter]:
        """Return the parameters that are not dependencies, by their names in the interface if they have one."""
        provided = self.dependencies(method)
        names = [each.name for each in method.parameters]
        written = [*signature_of(self.function).parameters.values()]
        if not isinstance(self.layers[0], staticmethod):
            written = written[1:]  # without `self`
        own = [each for each in written if each.name not in provided]
        # If `get(self, key)` implements `get(self, order_id)`, `key` is matched to `order_id` by its position. That is
        # unreliable under `wrapper(self, token, *args)`, which may pass other values on.
        outer = self.layers[0]
        may_shift_arguments = False
        if outer is not self.function and type(outer) is FunctionType:
            may_shift_arguments = outer.__code__.co_argcount > 1  # more than `self`
        renamed = {
            each.name: sent.name
            for each, sent in zip(own, method.parameters, strict=False)
            if not may_shift_arguments
            and each.kind in (each.POSITIONAL_ONLY, each.POSITIONAL_OR_KEYWORD)
            and not sent.keyword_only
            and each.name not in names
        }
        by_position = {renamed[each.name]: each for each in own if each.name in renamed}
        return by_position | {each.name: each for each in own if each.name not in renamed}

    def hint(self, name: str, implementation: type, interface: Any) -> Any:
        """Return the type in an annotation, or `Any`. Raises InterfaceError if that of a parameter is unknown."""
        if hasattr(self.function, "raw_function"):  # pydantic's `validate_call` enforces its annotations
            return Any
        hint = read_annotations(self.function, cls=self.owner).get(name, Any)
        if isinstance(hint, Unresolved):
            self._report(name, hint, interface)
            return Any
        return substitute(hint, class_bindings(implementation).get(self._annotating_class(), {}))

    def _report(self, name: str, hint: Unresolved, interface: Any) -> None:
        """Report an annotation that cannot be resolved, unless nothing is lost without it."""
        # The interface may have found a local variable of the function that declares both.
        if annotations_of(self.function)[name] in annotations_of(interface).values():
            return
        problem = f"{self.where}: cannot enforce the annotation of {name!r}: {hint.problem}"
        parameter = signature_of(self.function).parameters.get(name)
        if parameter and parameter.kind not in (parameter.VAR_POSITIONAL, parameter.VAR_KEYWORD):
            raise InterfaceError(problem)
        # The interface determines the result, and no declaration applies to `*args`.
        get_logger("rpcfw").warning("%s", problem)

    def _annotating_class(self) -> type:
        """Return the class whose type variables the annotations use. A subclass may only wrap a base's function."""
        inner = inspect.unwrap(self.function)
        for cls in reversed(self.owner.__mro__):
            candidate = vars(cls).get(inner.__name__)
            if isinstance(candidate, FunctionType) and inspect.unwrap(candidate) is inner:
                return cls
        return self.owner


def is_abstract(owner: type, attribute: str) -> bool:
    """Return whether a class leaves a method to its subclasses."""
    is_marked = getattr(vars(owner).get(attribute), "__isabstractmethod__", False) is True
    return is_marked or is_protocol(owner)


def definitions_of(
    attribute: str, implementation: type, interface: type, assigned: Any = None
) -> Iterator[Definition]:
    """Yield the definitions of a method, starting with the one that runs.

    If the instance overrides the method with an attribute of its own, pass that as `assigned`.
    """
    declared = inspect.getattr_static(interface, attribute, None)
    owners = [
        cls
        for cls in dict.fromkeys((*implementation.__mro__, *interface.__mro__))
        if attribute in vars(cls) and not isinstance(vars(cls)[attribute], LocalMethod)
    ]
    found = [(cls, layers_of(cls, attribute) or (vars(cls)[attribute],)) for cls in owners]
    if assigned is not None:
        # A plain function on an instance receives no `self`, like a static method.
        unbound = getattr(assigned, "__func__", None) or staticmethod(assigned)
        found.insert(0, (implementation, (unbound,)))
    for place, (cls, layers) in enumerate(found):
        runs = place == 0
        # Skip an overridden method of the same name that belongs to another service of the class.
        if not runs and SERVICE_ATTRIBUTE in vars(cls) and cls not in interface.__mro__:
            continue
        where = f"{cls.__qualname__.rpartition('<locals>.')[2]}.{attribute}"
        is_overridden = not runs and not is_abstract(cls, attribute)
        # Layers that `functools.wraps` links unwrap to the same function, and count as one definition. They are added
        # from the inside out, so the dict keeps the outermost layer. The loop restores the original order.
        functions = {inspect.unwrap(each): each for each in reversed(layers) if _is_function(each)}
        for function in reversed(functions.values()):
            yield Definition(where, cls, function, layers, function is declared, is_overridden, runs)


def _is_function(layer: Any) -> bool:
    return callable(layer) and type(inspect.unwrap(layer)) is FunctionType
