"""Creates the interface of a service from the ``_pb2`` module that protoc has generated for it.

A schema names a `_pb2` class in `message`, and describes it in `proto_messages` and `proto_files`.
"""

import base64
import functools
import types
from collections.abc import AsyncIterator, Callable
from typing import Any, Protocol

from google.protobuf.descriptor_pb2 import FileDescriptorProto, FileDescriptorSet
from google.protobuf.message_factory import GetMessageClass

from rpcfw._core.custom_types.messages import files_of
from rpcfw._core.interface import declare
from rpcfw._protocols.http.routing.routes import record_skipped_routes
from rpcfw._protocols.http.transcoding.rules import bindings_of, rule_of
from rpcfw._protocols.protobuf.descriptors import BUILT_IN
from rpcfw._protocols.protobuf.messages import ProtoDescriptors
from rpcfw.errors import InterfaceError


def interface_of(module: types.ModuleType, name: str | None = None) -> Any:
    """Return the interface of a service in a ``_pb2`` module, with its original method names and message classes.

    Subclass the interface to implement the service, or pass it to `client.stub`. Each method has one parameter, which
    is named `request`, or `requests` if it is a stream.

    Args:
        module: The module, such as ``greeter_pb2``.
        name: The name of the service. It is only required if the module has several.

    Raises:
        InterfaceError: The module has no such service.
    """
    services = services_in(module)
    found = [each for each in services if name in (None, each.name, each.full_name)]
    if len(found) != 1:
        problem = "several services" if name is None else f"no service {name!r}"
        names = ", ".join(repr(each.name) for each in services)
        raise InterfaceError(f"{module.__name__} has {problem}; pass one of the names {names}")
    return _interface(found[0], module.__name__)


def services_in(module: Any) -> list[Any]:
    """Return the descriptors of a module's services. Raises InterfaceError if it has none."""
    services = getattr(getattr(module, "DESCRIPTOR", None), "services_by_name", None)
    if not services:
        raise InterfaceError(
            f"{getattr(module, '__name__', module)} has no service descriptors; pass the module of the .proto file "
            "that defines the service, whose name ends in _pb2"
        )
    return list(services.values())


@functools.cache
def _interface(service: Any, module: str) -> Any:
    found = files_of(
        [each for method in service.methods for each in (method.input_type, method.output_type)], service.file
    )
    # Protobuf's own files are omitted, because `protobuf/descriptors.py` loads them from the runtime.
    files = [FileDescriptorProto.FromString(data) for name, data in found.items() if name not in BUILT_IN]
    marker = ProtoDescriptors(base64.b64encode(FileDescriptorSet(file=files).SerializeToString()).decode())
    body = {function.__name__: function for function in map(_declaration, service.methods)}
    cls = types.new_class(
        service.name, (Protocol,), exec_body=lambda space: space.update(body, __module__=module)
    )
    return declare.service(service.full_name)(marker(cls))


def _declaration(method: Any) -> Callable[..., Any]:
    """Return the function that declares a `MethodDescriptor` in an interface, with its types and REST routes."""

    async def unary(self: Any, request: Any) -> Any: ...
    async def upload(self: Any, requests: Any) -> Any: ...
    def download(self: Any, request: Any) -> Any: ...
    def exchange(self: Any, requests: Any) -> Any: ...

    stream: Any = AsyncIterator
    function: Any
    if method.server_streaming:
        function = exchange if method.client_streaming else download
    else:
        function = upload if method.client_streaming else unary
    request = GetMessageClass(method.input_type)
    result = GetMessageClass(method.output_type)
    name = method.name
    # A name that is reserved or private in Python gets a trailing underscore. The name on the wire is unchanged.
    function.__name__ = f"{name.lstrip('_')}_" if name in declare.RESERVED or name[0] == "_" else name
    function.__qualname__ = f"{method.containing_service.name}.{function.__name__}"
    function.__annotations__ = {
        **({"requests": stream[request]} if method.client_streaming else {"request": request}),
        "return": stream[result] if method.server_streaming else result,
    }
    skipped: list[str] = []
    # Apply the routes like stacked decorators, from the last to the first.
    for binding in reversed(bindings_of(method)):
        try:
            function = rule_of(method, binding)(function)
        except InterfaceError as error:
            skipped.append(f"{method.full_name}: a google.api.http route was skipped: {error}")
    record_skipped_routes(function, skipped)
    declared: Callable[..., Any] = declare.method(
        name=name, idempotent=bool(method.GetOptions().idempotency_level)
    )(function)
    return declared
