"""Provides stubs to the constructors and factories that rpcfw calls, in `rpcfw run` and in `in_memory`.

`stub_classes` checks the parameters before any client exists. `Stubs` then creates the arguments.
"""

import contextlib
import dataclasses
import functools
import inspect
from collections.abc import Callable
from typing import Any

from rpcfw import blocking
from rpcfw._client.client import Client
from rpcfw._client.loop_thread import BorrowedLoop
from rpcfw._core.hints import (
    Unresolved,
    annotations_of,
    constructor_of,
    read_annotations,
    required_parameters,
    unwrapped,
)
from rpcfw._core.idempotency_keys import is_replicated_service
from rpcfw._core.interface import spec_of, specs_of
from rpcfw._core.interface.signature import default_offload
from rpcfw._core.tree import Reference, node_of
from rpcfw._imports import _keeper
from rpcfw._protocols.calls.stub import Stub, stub_class
from rpcfw.blocking import BlockingClient, BlockingStub
from rpcfw.errors import InterfaceError

type StubClass = type[Stub] | type[BlockingStub]


def stub_classes(target: Callable[..., Any]) -> dict[str, StubClass]:
    """Return the stub class for each required parameter of a service class or a factory.

    Raises:
        InterfaceError: A required parameter cannot receive a stub.
    """
    classes = {}
    for name, parameter in required_parameters(target).items():
        try:
            classes[name] = _stub_class(_declared_class(constructor_of(target), parameter))
            if isinstance(target, type) and is_replicated_service(spec_of(target)):
                raise InterfaceError("a replicated service must be deterministic, so it cannot call others")
        except InterfaceError as error:
            raise InterfaceError(cannot_provide(target, name, error)) from None
    return classes


def cannot_provide(target: object, parameter: str, reason: object) -> str:
    """Return the error message for a parameter of a class or factory that gets no stub."""
    name = getattr(target, "__qualname__", target)
    return f"cannot provide the parameter {parameter!r} of {name}: {reason}"


def _declarer(target: Any, name: str) -> Any:
    """Return the function or class in which a parameter is annotated, and whose module defines the names."""
    while isinstance(target, functools.partial):
        target = target.func
    if not isinstance(target, type):
        function = target if inspect.isroutine(target) else type(target).__call__
        return inspect.unwrap(getattr(function, "__func__", function))
    # A generated constructor, like that of a dataclass, repeats the fields of base classes from other modules.
    constructor = inspect.getattr_static(target, "__init__")
    if dataclasses.is_dataclass(target) or not inspect.isfunction(constructor):
        return next((base for base in target.__mro__ if name in annotations_of(base)), constructor)
    return constructor


def _declared_class(target: Callable[..., Any], parameter: inspect.Parameter) -> type:
    """Return the class with which a parameter is annotated. Raises InterfaceError if there is none."""
    if parameter.annotation is parameter.empty:
        raise InterfaceError("it has no annotation; annotate it with the interface of a service")
    written = {parameter.name: parameter.annotation}
    hint = read_annotations(_declarer(target, parameter.name), written=written)[parameter.name]
    if isinstance(hint, Unresolved):
        raise InterfaceError(hint.problem)
    hint, metadata = unwrapped(hint.type if isinstance(hint, dataclasses.InitVar) else hint)
    if not isinstance(hint, type) or not _names_service(hint):
        raise InterfaceError(
            f"{inspect.formatannotation(hint)} is not a service interface or a generated stub"
        )
    if metadata:
        raise InterfaceError("metadata such as Depends has no effect here; remove Annotated")
    if parameter.kind is parameter.POSITIONAL_ONLY:
        raise InterfaceError("it is positional-only; remove the `/`")
    return hint


def _names_service(cls: type) -> bool:
    if issubclass(cls, Stub | BlockingStub):
        return hasattr(cls, "service")
    with contextlib.suppress(InterfaceError):
        spec_of(cls)
        return True
    return False


def _stub_class(declared: type) -> StubClass:
    """Return a stub class whose methods have the types that an annotation promises."""
    cls = declared if issubclass(declared, Stub | BlockingStub) else _stub_class_like(declared)
    if issubclass(cls, BlockingStub):
        _check_returns_no_references(cls.service.interface)
    return cls


def _stub_class_like(interface: type) -> StubClass:
    """Return the async or the blocking stub class, depending on how an interface defines its methods."""
    name = spec_of(interface).interface.__name__
    if spec_of(interface).interface is not interface:  # it may have members that a stub lacks
        raise InterfaceError(f"{interface.__name__} is an implementation; annotate the parameter with {name}")
    are_blocking = {
        default_offload(getattr(spec.interface, method.attribute), method.kind) == "thread"
        for spec in specs_of(interface)
        for method in spec.methods.values()
    }
    if len(are_blocking) > 1:
        raise InterfaceError(
            f"{name} has both def and async methods, so no stub has its type; annotate the parameter with "
            f"{name}Stub or {name}BlockingStub from `rpcfw gen`"
        )
    return blocking.stub_class(interface) if any(are_blocking) else stub_class(interface)


def _check_returns_no_references(interface: type) -> None:
    """Reject a blocking stub that would return async references, because it shares an async client."""
    for spec in specs_of(interface):
        for method in spec.methods.values():
            if any(isinstance(part, Reference) for part in node_of(method.result).walk()):
                raise InterfaceError(
                    f"{method.path} returns a reference, which requires an async stub here; annotate the "
                    f"parameter with {interface.__name__}Stub from `rpcfw gen`"
                )


class Stubs:
    """Creates async and blocking stubs that share one client. Create and close it on the client's event loop."""

    def __init__(self, client: Client) -> None:
        self._client = client
        self._loop = BorrowedLoop()
        self._blocking_client = BlockingClient._sharing(client, self._loop)

    def create(self, classes: dict[str, StubClass]) -> dict[str, Stub | BlockingStub]:
        """Return the arguments for a result of `stub_classes`. It waits for no connection, so cycles work."""
        stubs: dict[str, Stub | BlockingStub] = {}
        for name, cls in classes.items():
            # A fixed address may be that of this process, which is not listening yet.
            if self._client._own_registry is not None:
                self._client.watch(cls.service.interface)
            if issubclass(cls, BlockingStub):
                stubs[name] = cls(self._blocking_client)
            else:
                stubs[name] = cls(self._client)
        return stubs

    def close(self) -> None:
        """Make later blocking calls fail, instead of waiting for an event loop that has ended."""
        self._loop.close()


_keeper.keep(__name__)  # `rpcfw run` imports this module on first use
