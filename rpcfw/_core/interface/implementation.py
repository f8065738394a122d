"""Reads the `Marker` decorators and `offload` options from the class that implements a service."""

from __future__ import annotations

import dataclasses
import functools
import inspect
from typing import Any

from rpcfw._core.interface.decorated import blocking_of, is_async
from rpcfw._core.interface.markers import Marker, check_assigned, markers_of, schema_of_markers
from rpcfw._core.interface.options import options_of
from rpcfw._core.interface.signature import default_offload
from rpcfw._core.interface.spec import MethodSpec, Offload, ServiceSpec


def offload_of(method: MethodSpec, implementation: Any) -> Offload:
    """Return whether a method runs on the event loop, in a thread or in another process.

    The implementation's `offload` option takes precedence over the interface's. If neither is set, a sync method that
    does not return a stream runs in a thread, because it may block.
    """
    function = _written(implementation, method.attribute)
    blocking = blocking_of(function)
    if blocking is not None:
        return blocking[1]
    own = options_of(function)
    if own is not None and own.offload is not None:
        return own.offload
    if is_async(function):
        return "none"
    return method.offload if method.offload != "none" else default_offload(function, method.kind)


def _written(implementation: Any, attribute: str) -> Any:
    """Look up a method of a service instance without binding it."""
    # An instance attribute overrides the method on the class. The instance's `__dict__` is only read if necessary,
    # because doing so slows down later attribute access.
    function = inspect.getattr_static(type(implementation), attribute, None)
    if function is not None and getattr(getattr(implementation, attribute), "__func__", None) is function:
        return function
    return inspect.getattr_static(implementation, attribute, None)


def implemented_spec(spec: ServiceSpec, implementation: Any) -> ServiceSpec:
    """Return a `ServiceSpec` that includes the implementing class's `Marker` decorators, such as access rules.

    Raises InterfaceError if a wrapper hides one of these decorators, so that it would be ignored.
    """
    cls: Any = implementation.__class__  # a mock keeps the access rules of its spec
    implemented = _remembered(spec, cls)
    for name, method in implemented.methods.items():
        if method.markers != _markers(spec, spec.methods[name], cls):  # the class was changed, as by a mock
            implemented = _implemented(spec, cls)
            break
    for method in implemented.methods.values():
        function = _written(implementation, method.attribute) or getattr(
            implementation, method.attribute, None
        )
        check_assigned(implementation, method.attribute, function, method.markers)
    return implemented


def _implemented(spec: ServiceSpec, implementation: type) -> ServiceSpec:
    methods = dict(spec.methods)
    for name, method in spec.methods.items():
        markers = _markers(spec, method, implementation)
        if markers != method.markers:
            schema = {key: value for key, value in method.schema.items() if key != "markers"}
            schema |= schema_of_markers(markers)
            methods[name] = dataclasses.replace(method, markers=markers, schema=schema)
    if methods == spec.methods:
        return spec
    schemas = {name: method.schema for name, method in methods.items()}
    return dataclasses.replace(spec, methods=methods, schema={**spec.schema, "methods": schemas})


_remembered = functools.lru_cache(maxsize=1024)(_implemented)
"""Cached, so that servers of the same class share method specs and therefore codecs."""


def _markers(spec: ServiceSpec, method: MethodSpec, implementation: type) -> tuple[Marker, ...]:
    """Return the `Marker` decorators of a method, from both the interface and its implementation."""
    # If the interface method was replaced, for example by a mock, the decorators of the original method are still
    # included.
    is_replaced = markers_of(method.attribute, spec.interface) != method.markers
    replaced = method.markers if is_replaced else ()
    return markers_of(method.attribute, implementation, spec.interface, replaced=replaced)
