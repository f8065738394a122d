"""Schemas of services and methods: plain data that describes what is sent.

A schema can be written as JSON and is the same in every process. So it can be printed, stored, sent by reflection,
compared (see `compatibility`) and hashed (see `fingerprint`). Single types are described in `describer`.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from rpcfw._core.hints import Namespace
from rpcfw._core.interface.describer import Describer, describe_default
from rpcfw._core.interface.kinds import Schema
from rpcfw._core.interface.markers import schema_of_markers
from rpcfw._core.interface.spec import MethodSpec, ServiceSpec


def schema_of(declared: Any, namespace: Namespace | None = None) -> Schema:
    """The schema of one type: ``{"type": ..., "definitions": {...}}``. Raises InterfaceError."""
    describer = Describer(namespace or {})
    described = describer.describe(declared)
    return {"type": described, "definitions": describer.finish()}


def service_schema(spec: ServiceSpec) -> Schema:
    """The schema of a service: its methods by name, and the definitions of all types that they use."""
    if spec.schema:
        return dict(spec.schema)
    describer = Describer({})
    methods = {name: method_schema(method, describer) for name, method in spec.methods.items()}
    return service_document(spec, methods, describer.finish())


def service_document(
    spec: ServiceSpec, methods: Mapping[str, Schema], definitions: Mapping[str, Schema]
) -> Schema:
    """Combine the schemas of methods into that of their service."""
    return {
        "service": spec.name,
        "version": spec.version,
        "doc": spec.doc,
        "methods": dict(methods),
        "definitions": dict(definitions),
        "constrained": True,  # the schema contains constraints, which the first schemas did not
    }


def method_schema(method: MethodSpec, describer: Describer) -> Schema:
    """The schema of one method. The classes that it uses are collected in the describer, which the caller has to
    finish.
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
    """The schema of one method, and the definitions to which it refers."""
    if method.schema:
        return method.schema, method.definitions
    describer = Describer({})
    schema = method_schema(method, describer)
    return schema, describer.finish()
