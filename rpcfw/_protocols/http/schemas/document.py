"""Builds the OpenAPI 3.1 document of a set of services from their HTTP operations."""

import dataclasses
import itertools
import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, NamedTuple

from rpcfw._core.codec import json_encoder, plan_of
from rpcfw._core.codec.send.json import check_representable
from rpcfw._core.interface import MethodSpec, ServiceSpec
from rpcfw._core.interface.http_mapping import PARAMETER
from rpcfw._core.method_codec import codec_of
from rpcfw._core.tree import node_of
from rpcfw._protocols.http.failures.error_format import ErrorFormat
from rpcfw._protocols.http.operation import HttpOperation
from rpcfw._protocols.http.routing.router import OperationRouter, without_inherited_routes
from rpcfw._protocols.http.routing.routes import Route, operations_of, routes_of
from rpcfw._protocols.http.schemas.json_schema import Json, Schemas, unique_name
from rpcfw._protocols.http.schemas.omitted_fields import DocumentSchemas
from rpcfw._protocols.http.schemas.operation_schema import operation_schema
from rpcfw._protocols.http.schemas.security import Security
from rpcfw.errors import InterfaceError

OperationNamer = Callable[[MethodSpec, Route], str]
"""A function that returns the operation ID for a route. The route includes the path and the tags of its prefixes."""


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class DocumentOptions:
    """The arguments of `Http` that affect the document."""

    title: str | None
    version: str | None
    description: str
    operation_id: OperationNamer | None
    security_schemes: Mapping[str, Json]
    errors: ErrorFormat | None
    rest_only: bool
    proto_json: bool


class _Entry(NamedTuple):
    """An operation in the document. `route` is None for ``POST /Service/method``."""

    operation: HttpOperation
    route: Route | None

    @property
    def tags(self) -> list[str]:
        own = [*dict.fromkeys(self.route.tags)] if self.route else []
        return own or [self.operation.method.service]


def fastapi_operation_id(method: MethodSpec, route: Route) -> str:
    """Name an operation as FastAPI does, as in ``read_item_items__id__get``. Use it as ``Http(operation_id=...)``."""
    path = PARAMETER.sub(r"{\1}", route.path)
    return re.sub(r"\W", "_", f"{method.attribute}{path}_{route.verb.lower()}")


def chosen_ids(methods: Iterable[MethodSpec], namer: OperationNamer | None) -> dict[tuple[str, str], str]:
    """Return the operation IDs that the application has chosen, by verb and path.

    Raises:
        InterfaceError: An ID is not a string, or two routes have the same one.
    """
    routes: dict[str, tuple[str, str]] = {}
    for method in methods:
        for route in routes_of(method):
            if not route.include_in_schema:
                continue
            if route.operation_id:
                name = route.operation_id
            elif namer is not None:
                name = namer(method, route)
            else:
                continue
            if not (isinstance(name, str) and name):
                raise InterfaceError(
                    f"{method.path}: operation_id must return a non-empty string, got {name!r}"
                )
            key = route.verb, route.path
            if routes.setdefault(name, key) != key:
                raise InterfaceError(
                    f"{' '.join(routes[name])} and {' '.join(key)} both have the operation ID {name!r}; "
                    "pass another operation_id= or include_in_schema=False to one of the routes"
                )
    return {key: name for name, key in routes.items()}


def document_of(specs: Sequence[ServiceSpec], middleware: Sequence[Any], options: DocumentOptions) -> Json:
    """Return the OpenAPI document for the services of a server. Raises InterfaceError if a route is invalid."""
    methods = [method for spec in specs for method in spec.methods.values()]
    entries = _entries(methods, options)
    if options.rest_only:
        listed = {each.operation.method.service for each in entries}
        specs = [spec for spec in specs if spec.name in listed]
    security = Security(methods, middleware, options.security_schemes)
    schemas = DocumentSchemas()
    ids = chosen_ids(methods, options.operation_id)
    paths = _paths(entries, ids, schemas, security, options.errors)
    for operation, _ in entries:
        if operation.result.exclusion is not None:
            schemas.allow_omissions(operation.method.result, operation.result.exclusion)
    paths, definitions = schemas.resolve(paths)
    document: Json = {
        "openapi": "3.1.0",
        "info": _info(specs, options),
        "tags": _tags(specs, entries),
        "paths": paths,
        "components": {"schemas": definitions},
    }
    if security.schemes:
        document["components"]["securitySchemes"] = security.schemes
        document["security"] = [{name: []} for name in security.schemes]
    return document


def _entries(methods: Sequence[MethodSpec], options: DocumentOptions) -> list[_Entry]:
    """Return the operations that the document lists."""
    # `operations_of` yields one operation for each route, in the same order, and then one without a route.
    entries = [
        _Entry(operation, route)
        for method in filter(_is_available, methods)
        for operation, route in itertools.zip_longest(
            operations_of(method, options.proto_json), routes_of(method)
        )
        if route is not None or not options.rest_only
    ]
    kept = {id(each) for each in without_inherited_routes([each.operation for each in entries])}
    entries = [each for each in entries if id(each.operation) in kept]
    OperationRouter(each.operation for each in entries)  # rejects conflicting routes
    return [each for each in entries if each.route is None or each.route.include_in_schema]


def _is_available(method: MethodSpec) -> bool:
    """Return whether all types of a method can be represented in JSON, which the gateway requires."""
    try:
        # The decoders and the encoder are only built to see whether that raises TypeError.
        for parameter in method.parameters:
            plan_of(parameter.type).json_decoder()
        check_representable(node_of(method.result))
        json_encoder(method.result)
    except TypeError:
        return False
    return not codec_of(method).has_references


def _paths(
    entries: Sequence[_Entry],
    ids: Mapping[tuple[str, str], str],
    schemas: Schemas,
    security: Security,
    errors: ErrorFormat | None,
) -> Json:
    paths: dict[str, Json] = {}
    templates: dict[str, str] = {}
    taken = {*ids.values()}
    for entry in entries:
        operation, route = entry
        # OpenAPI forbids paths that differ only in the names of their parameters.
        path = templates.setdefault(PARAMETER.sub("{}", operation.path.template), operation.path.documented)
        by_verb = paths.setdefault(path, {})
        verb = operation.verb.lower()
        # Routes such as /{name} and /{name:path} have the same path in OpenAPI, so only the first is listed.
        if verb in by_verb:
            continue
        chosen = ids.get((route.verb, route.path), "") if route else ""
        described = {
            "operationId": chosen or unique_name(_default_id(operation), taken),
            "tags": entry.tags,
            **_texts(entry),
            "deprecated": bool(route and route.deprecated),
            **operation_schema(operation, path, schemas, errors, f"Body_{chosen}" if chosen else ""),
        }
        by_verb[verb] = {key: value for key, value in described.items() if value}
        if security.schemes and security.is_public(operation.method):
            by_verb[verb]["security"] = []
    return paths


def _default_id(operation: HttpOperation) -> str:
    name = re.sub(r"\W", "_", operation.method.path)
    return f"{name}_{operation.verb.lower()}" if operation.is_rest else name


def _texts(entry: _Entry) -> Json:
    """Return the summary and the description of an operation."""
    docstring = entry.operation.method.doc
    route = entry.route
    summary, _, description = docstring.partition("\n\n")
    if route and route.summary:
        summary = route.summary
        description = docstring
    if route and route.description:
        description = route.description
    return {"summary": " ".join(summary.split()), "description": description}


def _info(specs: Sequence[ServiceSpec], options: DocumentOptions) -> Json:
    versions = dict.fromkeys(spec.version for spec in specs if spec.version)
    info = {
        "title": options.title or ", ".join(spec.name for spec in specs),
        "version": options.version or ", ".join(versions) or "0",
    }
    if options.description:
        info["description"] = options.description
    return info


def _tags(specs: Sequence[ServiceSpec], entries: Sequence[_Entry]) -> list[Json]:
    """Return the tags of the document. The docstring of a service describes the tag of its first operation."""
    first_tags: dict[str, str] = {}
    for entry in entries:
        first_tags.setdefault(entry.operation.method.service, entry.tags[0])
    tags: dict[str, Json] = {}
    for spec in specs:
        name = first_tags.get(spec.name, spec.name)
        tag = tags.setdefault(name, {"name": name})
        if spec.doc:
            tag.setdefault("description", spec.doc)
    return [*tags.values()]
