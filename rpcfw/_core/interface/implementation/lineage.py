"""Finds the members that a class gets from its interfaces, which generated skeletons name but do not extend.

If an object also serves a base service, `Inherited.extensions` links each base method to the derived ones, whose
safeguards then apply too.
"""

import contextlib
import dataclasses
import inspect
from collections.abc import Callable, Iterable
from types import MethodType
from typing import Any

from rpcfw._core.checks.function_bodies import is_empty
from rpcfw._core.hints import signature_of
from rpcfw._core.hints.written import annotations_of
from rpcfw._core.interface.markers import SERVICE_ATTRIBUTE
from rpcfw._core.interface.spec import ServiceSpec


class LocalMethod:
    """Gives a skeleton a method of its interface that is not remote.

    A copy of the method would hide the members of mixins that follow the skeleton, and `__getattr__` would slow down
    the access to every attribute.
    """

    def __init__(self, skeleton: type[Any], name: str) -> None:
        self._skeleton = skeleton
        self._name = name

    def __get__(self, instance: object, owner: type) -> Any:
        classes = owner.__mro__
        # A dataclass with a field of this name would take the interface's method for the field's default.
        if (
            instance is None
            and self._name in annotations_of(owner)
            and member_of(classes, self._name) is None
        ):
            return dataclasses.MISSING  # means that the field has no default
        later = classes[classes.index(self._skeleton) + 1 :]
        # A class that delegates with `__getattr__` may get a member of this name from another object.
        delegate = member_of(classes, "__getattr__")
        if delegate and instance is not None and member_of(classes, self._name) is None:
            with contextlib.suppress(AttributeError):
                return delegate(instance, self._name)
        member = member_of([*later, *interfaces_behind(owner)], self._name)
        return member.__get__(instance, owner) if hasattr(type(member), "__get__") else member


class _LocalInstanceMethod(LocalMethod):
    """A `LocalMethod` for an ordinary `def`.

    `mock.create_autospec` only omits `self` from a signature if the class's member is a function or a method. This
    descriptor passes as a method. If it passed as a function, class decorators would read attributes that it lacks.
    """

    __class__ = MethodType  # type: ignore[assignment]

    def __init__(self, skeleton: type[Any], name: str) -> None:
        super().__init__(skeleton, name)
        # `inspect` expects every method to have these two.
        self.__func__ = LocalMethod(skeleton, name)
        self.__self__ = None

    def __call__(self, instance: object, /, *args: Any, **kwargs: Any) -> Any:
        return self.__get__(instance, type(instance))(*args, **kwargs)

    def __reduce__(self) -> tuple[Any, ...]:
        return type(self), (self._skeleton, self._name)  # the default would use `__class__`


def add_local_methods(skeleton: type) -> None:
    """Let a skeleton use the methods of its interface that are neither remote nor abstract."""
    spec = vars(skeleton)[SERVICE_ATTRIBUTE]
    if not isinstance(spec, ServiceSpec):
        return
    taken = {*dir(skeleton), *(method.attribute for method in spec.methods.values())}
    for interface in interfaces_behind(skeleton):
        for name, member in vars(interface).items():
            if name not in taken and not name.startswith("__") and _is_inheritable_method(member):
                descriptor = _LocalInstanceMethod if inspect.isfunction(member) else LocalMethod
                setattr(skeleton, name, descriptor(skeleton, name))


def interfaces_behind(cls: type) -> list[type]:
    """Return the interfaces of a class's skeletons, and their bases. Each comes before its own bases."""
    specs = [
        spec for base in cls.__mro__ if isinstance(spec := vars(base).get(SERVICE_ATTRIBUTE), ServiceSpec)
    ]
    found = [base for spec in specs for base in spec.interface.__mro__ if base not in cls.__mro__]
    # A shared base takes the last of its positions.
    return [*dict.fromkeys(reversed(found))][::-1]


def lineage_of(cls: type) -> list[type]:
    """Return the classes whose declarations apply to a class, nearest first."""
    return [*cls.__mro__[:-1], *interfaces_behind(cls)]


def member_of(classes: Iterable[type], name: str) -> Any:
    """Return a member from the first class that defines it, or None."""
    members = (vars(cls)[name] for cls in classes if name in vars(cls))
    return next((each for each in members if not isinstance(each, LocalMethod)), None)


def is_concrete_method(member: Any) -> bool:
    """Return whether a member of a class is a method that has a body and is not abstract."""
    return _is_inheritable_method(member) and not is_empty(member)


def _is_inheritable_method(member: Any) -> bool:
    binds = isinstance(member, classmethod) or (callable(member) and hasattr(type(member), "__get__"))
    return binds and not getattr(member, "__isabstractmethod__", False)


def hooks_of(cls: type, classes: Iterable[type], is_hook: Callable[[object], object]) -> list[str]:
    """Return the names of the hooks that `classes`, which are from the lineage of `cls`, declare for it."""
    names = (
        name
        for base in classes
        for name, member in vars(base).items()
        if is_hook(member) and (base in cls.__mro__ or _has_hook(cls, name))
    )
    return [*dict.fromkeys(names)]


def _has_hook(cls: type, name: str) -> bool:
    """Return whether a skeleton's subclass has a method to run for a hook that its interface declares.

    The subclass may omit the hook, or use its name for an attribute or for a method that needs arguments.
    """
    member = member_of(lineage_of(cls), name)
    if not is_concrete_method(member):
        return False
    if inspect.isfunction(member):
        try:
            signature_of(member).bind(None)
        except TypeError:
            return False
    return True
