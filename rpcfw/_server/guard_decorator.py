"""The `guard` decorator."""

import inspect
from collections.abc import Callable
from typing import Any

from rpcfw._core.call import serving
from rpcfw._core.hints import signature_of
from rpcfw._core.interface import Marker
from rpcfw._core.interface.dependencies import (
    Dependency,
    Depends,
    Provider,
    dependency_of,
    name_of,
)
from rpcfw._core.interface.guards import guarded
from rpcfw._core.interface.markers import (
    Guard,
    is_remote,
)
from rpcfw.errors import InterfaceError


class _CheckedGuard(Guard):
    """A guard that fails on a function that is not a remote method, because nothing would run it."""

    # Each subclass of `Marker` becomes a dataclass, which would otherwise generate its own `__repr__`.
    __repr__ = Guard.__repr__

    def _wrap(self, function: Callable[..., Any]) -> Callable[..., Any]:
        problem = f"{name_of(function)} is not a remote method, so {self!r} has no effect; move it to one"
        is_in_class = "." in name_of(function).rpartition("<locals>.")[2]
        first = next(iter(signature_of(function).parameters.values()), None)
        may_take_self = first is not None and (first.name == "self" or first.kind is first.VAR_POSITIONAL)
        if not (is_in_class or may_take_self):
            raise InterfaceError(problem)

        # Any class could later become a base of a service, so a misplaced guard on a method only shows when it is
        # called.
        def check(instance: object = None, *_: Any) -> None:
            call = serving()
            if call is None:  # a direct call outside a server, as in a unit test
                return
            call_has_same_guard = self in call.method.markers
            if not call_has_same_guard and not is_remote(type(instance), function):
                raise InterfaceError(problem)

        return guarded(function, check)


def _dependency_in(annotation: object) -> Dependency | None:
    """Return the `Depends` in an `Annotated` type, or None if there is none."""
    parameter = inspect.Parameter("provider", inspect.Parameter.KEYWORD_ONLY, annotation=annotation)
    return dependency_of("guard()", parameter)


def guard(provider: Provider, /, *providers: Provider) -> Marker:
    """Run dependencies before a remote method, without passing their values to it.

    Annotate a guard with `-> bool` if it returns its decision, or with `-> None` if it raises an error to reject the
    call. A false result rejects the call with `PERMISSION_DENIED`.

    To guard all methods of a class, place this decorator below ``@rpcfw.service``. Subclasses and overrides keep the
    guards of their bases. The guards of classes run first, then those of the method, and then its other dependencies.

    Args:
        provider: A provider, the result of `Depends`, or an `Annotated` type that contains one.
        *providers: Further providers, which run in order.

    Example:
        ```python
        async def owns_order(order_id: int, call: rpcfw.Call) -> bool:
            return owners.get(order_id) == call.principal.name

        @rpcfw.guard(owns_order)
        async def cancel(self, order_id: int) -> None: ...
        ```
    """
    given: list[Any] = [_dependency_in(each) or each for each in (provider, *providers)]
    for each in given:
        if isinstance(each, Marker) or not (callable(each) or isinstance(each, Dependency)):
            raise TypeError(
                f"guard() expects providers or rpcfw.Depends, as in guard(is_owner), got {each!r}"
            )
    return _CheckedGuard(tuple(each if isinstance(each, Dependency) else Depends(each) for each in given))
