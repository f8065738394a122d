"""Calls without an interface: the server describes its service, and messages are plain values.

This is for command lines, consoles and proxies. Only names are checked here: the server validates the arguments, and
results come back as dict, list, str, bytes and numbers, without the classes that they were made from.
"""

from __future__ import annotations

import dataclasses
import types
from collections.abc import AsyncIterator, Awaitable, Mapping
from typing import Any, ClassVar

import msgspec

from rpcfw._client.stub import Caller, Stub, as_coroutine_function, bind_arguments, make_stub, with_options
from rpcfw._core.interface import REQUIRED, CallKind, MethodSpec, Parameter, Schema, ServiceSpec
from rpcfw._core.interface.fingerprint import Fingerprint, Fingerprints
from rpcfw._core.metadata import Metadata
from rpcfw._core.reflection import Reflection, ServiceInfo
from rpcfw.errors import Code, RpcError, ServiceError

_Fields = tuple[tuple[str, bool], ...]
"""Names of an error's fields, and whether each is required."""


async def services_of(client: Caller, *, metadata: Metadata | None = None) -> list[ServiceInfo]:
    """The services of the server at the other end; the metadata goes with the question. Raises RpcError."""
    return await with_options(make_stub(Reflection, client), metadata=metadata).list()


async def schema_from(client: Caller, service: str, *, metadata: Metadata | None = None) -> Schema:
    """What the server says of one of its services. Raises RpcError NOT_FOUND naming those it has."""
    return await with_options(make_stub(Reflection, client), metadata=metadata).describe(service)


async def generic_stub(client: Caller, service: str, *, metadata: Metadata | None = None) -> GenericStub:
    """A stub of a service by its name alone. Raises RpcError NOT_FOUND naming the services that the server has.

    Args:
        client: makes the calls.
        service: its name on the wire.
        metadata: sent with the question what the service is, and with each call of the stub, such as a token.
    """
    schema = await schema_from(client, service, metadata=metadata)
    return GenericStub(client, service_from_schema(schema)).with_options(metadata=metadata)


class GenericStub(Stub):
    """Calls methods by name, with arguments by name; what has a default may be left out.

        orders = await generic_stub(client, "shop.Orders")
        order = await orders.call("get", order_id=7)            # {"id": 7, "items": [...]}
        async for event in orders.stream("watch", user="ada"):
            ...

    Declared errors are raised as exceptions of generated classes, which have the names and fields that the server says.
    They derive from `GenericError`, and are no classes of this program.
    """

    def __init__(self, client: Caller, spec: ServiceSpec) -> None:
        super().__init__(client)
        self.spec = spec

    @as_coroutine_function
    def call(self, method: str, /, **arguments: Any) -> Awaitable[Any]:
        """Make a call whose reply is one value. Raises TypeError for wrong arguments, RpcError as any call does."""
        spec = self.method(method)
        if spec.kind.streams_out:
            raise TypeError(f"{spec.path} replies with a stream; use .stream({method!r}, ...)")
        return self._call(spec, bind_arguments(spec, (), arguments))

    def stream(self, method: str, /, **arguments: Any) -> AsyncIterator[Any]:
        """Make a call whose reply is a stream. Raises TypeError for wrong arguments, RpcError as any call does."""
        spec = self.method(method)
        if not spec.kind.streams_out:
            raise TypeError(f"{spec.path} replies with one value; use .call({method!r}, ...)")
        return self._stream(spec, bind_arguments(spec, (), arguments))

    def method(self, name: str) -> MethodSpec:
        """A method by its name on the wire. Raises RpcError UNIMPLEMENTED naming those that the service has."""
        found = self.spec.methods.get(name)
        if found is None:
            known = ", ".join(self.spec.methods)
            message = f"{self.spec.name} has no method {name!r}; it has {known}"
            raise RpcError(Code.UNIMPLEMENTED, message, executed=False)
        return found


class GenericError(Exception):
    """A declared error of a service known by its schema alone. Its class has the error's name."""

    _made_of: ClassVar[_Fields | None] = None

    def __reduce__(self) -> tuple[Any, ...]:
        # pickle finds no class that was made from a schema, so it is made again
        return _error_again, (type(self).__name__, self._made_of, self.args), self.__dict__


def service_from_schema(schema: Schema) -> ServiceSpec:
    """The description of a service that can be called, made from its schema. All values are sent as they are given."""
    name, definitions = schema["service"], schema["definitions"]
    fingerprints = Fingerprints(definitions)
    methods = {
        key: _method(name, method, definitions, fingerprints.of(method))
        for key, method in schema["methods"].items()
    }
    return ServiceSpec(name, schema["version"], methods, GenericStub, schema["doc"], schema)


def _method(
    service: str, schema: Schema, definitions: Mapping[str, Schema], fingerprint: Fingerprint
) -> MethodSpec:
    # What is UNSET is not sent. Those with a default come last, as Python has it; the wire goes by name.
    in_order = sorted(schema["parameters"], key=lambda parameter: not parameter["required"])
    parameters = []
    for parameter in in_order:
        default = REQUIRED if parameter["required"] else msgspec.UNSET
        streams = bool(parameter.get("stream"))
        parameters.append(Parameter(parameter["name"], Any, default, streams, keyword_only=True))
    return MethodSpec(
        service,
        schema["name"],
        CallKind(schema["kind"]),
        tuple(parameters),
        Any,
        timeout_s=schema["timeout_s"],
        idempotent=schema["idempotent"],
        oneway=schema["oneway"],
        raises=tuple(_error(error, definitions) for error in schema["raises"]),
        doc=schema["doc"],
        fingerprint=fingerprint.whole,
        places=fingerprint.places,
        schema=schema,
        definitions=definitions,
    )


def _error(schema: Schema, definitions: Mapping[str, Schema]) -> type[Exception]:
    """A class for a declared error: with its fields, or with plain arguments where it has none."""
    if schema["type"]["kind"] != "ref":
        return _error_class(schema["name"], None)
    fields = definitions[schema["type"]["name"]]["fields"]
    return _error_class(schema["name"], tuple((field["name"], field["required"]) for field in fields))


def _error_class(name: str, fields: _Fields | None) -> type[Exception]:
    if fields is None:
        return type(name, (GenericError,), {"__module__": __name__})
    body: dict[str, Any] = {field: None for field, required in fields if not required}
    # KW_ONLY, so that a field with a default may stand before one without.
    body["__annotations__"] = {"_": dataclasses.KW_ONLY, **{field: Any for field, _ in fields}}
    body |= {"__module__": __name__, "_made_of": fields}
    return types.new_class(
        name, (GenericError, ServiceError), exec_body=lambda namespace: namespace.update(body)
    )


def _error_again(name: str, fields: _Fields | None, args: tuple[Any, ...]) -> Exception:
    made = _error_class(name, fields)
    return made.__new__(made, *args)


__all__ = ["GenericError", "GenericStub", "generic_stub", "schema_from", "service_from_schema", "services_of"]
