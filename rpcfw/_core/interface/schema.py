"""Builds the schemas of services and methods, which describe their wire format.

A schema is JSON-compatible and identical in every process, so it can be printed, stored, sent by reflection, compared
(see `compatibility`) and hashed (see `fingerprint`). `describer` handles individual types.
"""

from collections.abc import Mapping
from typing import Any

from rpcfw._core.hints import Namespace
from rpcfw._core.interface.describer import Describer, describe_default
from rpcfw._core.interface.kinds import Schema
from rpcfw._core.interface.markers import schema_of_markers
from rpcfw._core.interface.spec import MethodSpec, ServiceSpec


def schema_of(declared: Any, namespace: Namespace | None = None) -> Schema:
    """Return the schema of one type as ``{"type": ..., "definitions": {...}}``. Raises InterfaceError."""
    describer = Describer(namespace or {})
    described = describer.describe(declared)
    return {"type": described, "definitions": describer.finish()}


def service_schema(spec: ServiceSpec) -> Schema:
    """Return the schema of a service: its methods by name, and the definitions of all types that they use."""
    if spec.schema:
        return dict(spec.schema)
    describer = Describer({})
    methods = {name: method_schema(method, describer) for name, method in spec.methods.items()}
    return service_document(spec, methods, describer.finish())


def service_document(
    spec: ServiceSpec, methods: Mapping[str, Schema], definitions: Mapping[str, Schema]
) -> Schema:
    """Combine method schemas into a service schema."""
    return {
        "service": spec.name,
        "version": spec.version,
        "doc": spec.doc,
        "methods": dict(methods),
        "definitions": dict(definitions),
        "constrained": True,  # early schemas did not include constraints
    }


def method_schema(method: MethodSpec, describer: Describer) -> Schema:
    """Return a method's schema.

    Call `describer.finish()` afterwards to get the definitions of the classes that the schema refers to.
    """
    parameters = []
    for parameter in method.parameters:
        described = describer.describe(parameter.type)
        schema: Schema = {"name": parameter.name, "type": described, **describe_default(parameter.default)}
        parameters.append({**schema, "stream": True} if parameter.is_stream else schema)
    return {
        "name": method.name,
        "kind": method.kind.value,
        "doc": method.doc,
        "parameters": parameters,
        "result": describer.describe(method.result),
        "raises": [
            {"name": error.__name__, "type": describer.describe_error(error)} for error in method.raises
        ],
        "timeout_s": method.timeout_s,
        "idempotent": method.idempotent,
        "oneway": method.oneway,
        **schema_of_markers(method.markers),
    }


def described_method(method: MethodSpec) -> tuple[Mapping[str, Any], Mapping[str, Any]]:
    """Return a method's schema and the definitions that it refers to."""
    if method.schema:
        return method.schema, method.definitions
    describer = Describer({})
    schema = method_schema(method, describer)
    return schema, describer.finish()
