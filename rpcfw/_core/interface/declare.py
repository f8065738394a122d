"""The decorators that declare a service, and the functions that find the description of a declared class.

Annotations are read once, when the class is decorated. Methods are checked in `signature`, types in `describer`.
"""

from __future__ import annotations

import abc
import dataclasses
import inspect
import re
import sys
import typing
from collections.abc import Callable, Iterator, Sequence
from types import FrameType, FunctionType
from typing import Any, TypeVar, overload

from rpcfw._core.hints import Namespace, class_bindings, namespace_of
from rpcfw._core.interface.decorated import function_of
from rpcfw._core.interface.describer import Describer
from rpcfw._core.interface.fingerprint import Fingerprints
from rpcfw._core.interface.markers import SERVICE_ATTRIBUTE, is_marked, markers_of
from rpcfw._core.interface.options import NO_OPTIONS, MethodOptions, attach, options_of
from rpcfw._core.interface.schema import method_schema, service_document
from rpcfw._core.interface.signature import Declaration, read_method
from rpcfw._core.interface.spec import MethodSpec, Offload, ServiceSpec
from rpcfw.errors import InterfaceError

C = TypeVar("C", bound=type)
F = TypeVar("F", bound=Callable[..., Any])

_NAME = re.compile(r"[A-Za-z_][A-Za-z0-9_]*(\.[A-Za-z_][A-Za-z0-9_]*)*")
_VERSION = re.compile(r"[0-9A-Za-z][0-9A-Za-z.+_-]*")
RESERVED = ("service", "with_options")
"""Attributes that every stub has itself, so no remote method can have these names."""
_ANCESTORS: tuple[Any, ...] = (object, abc.ABC, typing.Generic, typing.Protocol)


@overload
def service(cls: C, /) -> C: ...
@overload
def service(name: str | None = None, /, *, version: str = "1.0") -> Callable[[C], C]: ...
def service(name: Any = None, /, *, version: str = "1.0") -> Any:
    """Declare a class (a Protocol, an ABC or a concrete class) as a service: its public methods can be called remotely.

        @rpcfw.service("shop.Orders", version="1.0")
        class Orders(Protocol): ...

    Args:
        name: the name on the wire: identifiers joined by dots. By default the name of the class.
        version: of the interface. Callers can see it, but it is not compared.

    Raises:
        InterfaceError: the class breaks a rule. The message says which one, where, and how to fix it.
    """
    if isinstance(name, type):
        return _declare(name, name.__name__, version, sys._getframe(1))
    if callable(name):
        raise InterfaceError(
            f"@rpcfw.service stands above {getattr(name, '__qualname__', name)}, which is not a class; put it above a "
            "class with this as a method"
        )

    def declare(cls: C) -> C:
        return _declare(cls, cls.__name__ if name is None else name, version, sys._getframe(1))

    return declare


@overload
def method(function: F, /) -> F: ...
@overload
def method(
    *,
    timeout_s: float | None = None,
    idempotent: bool = False,
    oneway: bool = False,
    raises: Sequence[type[Exception]] = (),
    offload: Offload | None = None,
    name: str | None = None,
) -> Callable[[F], F]: ...
def method(  # noqa: PLR0913  # an option each
    function: Any = None,
    /,
    *,
    timeout_s: float | None = None,
    idempotent: bool = False,
    oneway: bool = False,
    raises: Sequence[type[Exception]] = (),
    offload: Offload | None = None,
    name: str | None = None,
) -> Any:
    """Set options of a remote method. Without options, the parentheses are optional.

    Args:
        function: the method, if the decorator is used without parentheses.
        timeout_s: how many seconds a call may take, unless the caller sets another timeout; more than 0, at most
            42,949.
        idempotent: calling twice has the same effect as calling once, so a failed call may be retried.
        oneway: the caller gets no reply, and does not learn whether the call succeeded.
        raises: errors that arrive at the caller as the same class; all others arrive as RpcError.
        offload: where blocking code runs; by default, a plain ``def`` runs in a thread.
        name: the method's name on the wire, if it differs from the one in Python.
    """
    options = MethodOptions(timeout_s, idempotent, oneway, raises, offload, name)
    if isinstance(function, str):
        raise InterfaceError(f"@rpcfw.method({function!r}): options go by name; write name={function!r}")

    def attach_options(function: F) -> F:
        attach(function, options)
        return function

    return attach_options if function is None else attach_options(function)


def idempotent(function: F) -> F:
    """Mark a method as idempotent: short for ``@rpcfw.method(idempotent=True)``."""
    attach(function, MethodOptions(idempotent=True))
    return function


def local(function: F) -> F:
    """Exclude a public method from the service, so that it cannot be called remotely."""
    attach(function, MethodOptions(local=True))
    return function


def spec_of(thing: Any) -> ServiceSpec:
    """Find the description of a service, given its class, a subclass, an instance of either, or the description itself.

    Raises InterfaceError if no class is decorated.
    """
    if isinstance(thing, ServiceSpec):
        return thing
    cls = thing if isinstance(thing, type) else type(thing)
    found = getattr(cls, SERVICE_ATTRIBUTE, None)
    if not isinstance(found, ServiceSpec):
        raise InterfaceError(
            f"{cls.__module__}.{cls.__qualname__} is not a service; put @rpcfw.service above the class that declares it"
        )
    return found


def specs_of(thing: Any) -> list[ServiceSpec]:
    """All services of a class or an instance: first the one that `spec_of` finds, then those of other base classes.

    An interface that another one extends is not listed separately.
    """
    found = {(first := spec_of(thing)).name: first}
    taken: set[type] = set()
    for cls in (thing if isinstance(thing, type) else type(thing)).__mro__:
        spec = cls.__dict__.get(SERVICE_ATTRIBUTE)
        if isinstance(spec, ServiceSpec) and cls not in taken:
            taken.update(cls.__mro__)
            found.setdefault(spec.name, spec)
    return list(found.values())


def names_of_extensions(interface: type) -> set[str]:
    """The names of the services that extend an interface, and so inherit its methods."""
    names: set[str] = set()
    subclasses: list[type] = type.__subclasses__(interface)
    for cls in subclasses:
        if SERVICE_ATTRIBUTE in vars(cls):
            names.add(spec_of(cls).name)
        names |= names_of_extensions(cls)
    return names


def _declare(cls: C, name: Any, version: Any, frame: FrameType) -> C:
    if not isinstance(cls, type):
        raise InterfaceError(
            f"@rpcfw.service stands above {cls!r}, which is not a class; put it above a class"
        )
    if not isinstance(name, str) or not _NAME.fullmatch(name):
        raise InterfaceError(
            f"{cls.__qualname__}: the service name {name!r} must be identifiers joined by dots, as in 'shop.Orders'"
        )
    if not isinstance(version, str) or not _VERSION.fullmatch(version):
        raise InterfaceError(f"{cls.__qualname__}: version={version!r} must be a text such as '1.0'")
    namespace = namespace_of(frame)
    describer = Describer(namespace)
    methods: dict[str, MethodSpec] = {}
    schemas: dict[str, Any] = {}
    for declared in _declarations(cls, namespace):
        spec = read_method(name, declared)
        if declared.attribute in RESERVED:
            raise declared.fault(
                f"every stub has an attribute {declared.attribute!r} itself; rename the method, and keep its "
                f"name on the wire "
                f"with @rpcfw.method(name={declared.attribute!r})"
            )
        if spec.name in methods:
            raise declared.fault(
                f"the name {spec.name!r} is already that of {methods[spec.name].attribute}; give one another with name="
            )
        _check_types(declared, spec, describer)
        methods[spec.name], schemas[spec.name] = spec, method_schema(spec, describer)
    if not methods:
        raise InterfaceError(
            f"{cls.__qualname__} has no public method, so there is nothing to call; add one, with annotations"
        )
    definitions = describer.finish()
    fingerprints = Fingerprints(definitions)
    for key, schema in schemas.items():
        whole, places = fingerprints.of(schema)
        methods[key] = dataclasses.replace(
            methods[key], fingerprint=whole, places=places, schema=schema, definitions=definitions
        )
    doc = inspect.cleandoc(cls.__dict__.get("__doc__") or "")
    spec_without_schema = ServiceSpec(name, version, methods, cls, doc)
    document = service_document(spec_without_schema, schemas, definitions)
    setattr(cls, SERVICE_ATTRIBUTE, dataclasses.replace(spec_without_schema, schema=document))
    return cls


def _declarations(cls: type, namespace: Namespace) -> Iterator[Declaration]:
    """The public methods of a class and its bases, in the order in which their names were first declared."""
    definers: dict[str, type] = {}
    for definer in reversed(cls.__mro__):
        if definer not in _ANCESTORS:
            definers |= {
                attribute: definer for attribute in definer.__dict__ if not attribute.startswith("_")
            }
    bindings = class_bindings(cls)
    for attribute, definer in definers.items():
        value = definer.__dict__[attribute]
        options = options_of(value) or NO_OPTIONS
        if options.local:
            continue
        function = value if isinstance(value, FunctionType) else None
        if function is None:
            if options is NO_OPTIONS and not (callable(value) and is_marked(definer, attribute)):
                continue
            function = function_of(value)
            if function is None:
                raise InterfaceError(
                    f"{cls.__qualname__}.{attribute} has options, but is a {type(value).__name__}, which cannot "
                    "be remote; make it a method with `self`, or remove the decorator"
                )
        is_protocol = getattr(definer, "_is_protocol", False)
        yield Declaration(
            owner=cls.__qualname__.rpartition("<locals>.")[2],
            attribute=attribute,
            function=function,
            options=options,
            abstract=is_protocol or getattr(value, "__isabstractmethod__", False),
            namespace=namespace,
            bindings=bindings.get(definer, {}),
            markers=markers_of(attribute, cls),
        )


def _check_types(declared: Declaration, spec: MethodSpec, describer: Describer) -> None:
    """Describe each type separately first, so that errors name the parameter."""
    for parameter in spec.parameters:
        try:
            described = describer.describe(parameter.type)
            describer.expect_default(parameter.default, described)
            describer.finish()
        except InterfaceError as error:
            raise declared.fault(str(error), parameter.name) from None
    try:
        describer.describe(spec.result)
        describer.finish()
    except InterfaceError as error:
        raise declared.fault(f"in the result: {error}") from None
    try:
        for error_class in spec.raises:
            describer.describe_error(error_class)
        describer.finish()
    except InterfaceError as error:
        raise declared.fault(f"in raises: {error}") from None
