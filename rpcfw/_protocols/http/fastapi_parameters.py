"""Reads the markers and aliases of parameters, and rejects FastAPI's declarations that are not supported.

FastAPI's classes are recognized by name, so FastAPI is never imported.
"""

import dataclasses
from collections.abc import Iterator
from typing import Any, Final

import msgspec

from rpcfw._core.interface import REQUIRED, MethodSpec, Parameter
from rpcfw._core.tree import Node, Union, node_of
from rpcfw._protocols.http.context import Query
from rpcfw.errors import InterfaceError

_FIXES: Final = {
    "Header": "remove the parameter, and read the header from rpcfw.current_call().metadata",
    "Cookie": "remove the parameter, and read rpcfw.http.current_request().cookies",
    **dict.fromkeys(("Form", "File"), "add a route with a body, such as @rpcfw.http.post(...)"),
}


def check_parameters(method: MethodSpec, *, has_body: bool) -> None:
    """Raise InterfaceError if a parameter uses `Header` or `Cookie`, or uses `Form` although no route has a body."""
    unsupported = ("Header", "Cookie") if has_body else _FIXES
    for parameter in method.parameters:
        where = f"{method.path}: parameter {parameter.name!r}"
        for part in node_of(parameter.type).walk():
            if part.cls.__name__ == "UploadFile" and part.cls.__module__.startswith("fastapi."):
                raise InterfaceError(f"{where} is an UploadFile; use rpcfw.http.File or AsyncIterator[bytes]")
        for item in _metadata_of(node_of(parameter.type)):
            if item is Query:
                raise InterfaceError(f"{where} is marked with the class Query; write Query()")
            for cls in type(item).__mro__:
                if cls.__module__ == "fastapi.params" and cls.__name__ in unsupported:
                    raise InterfaceError(
                        f"{where} uses FastAPI's {cls.__name__}(), which is not supported here, so the caller would "
                        f"pass it as an ordinary argument; {_FIXES[cls.__name__]}"
                    )


def alias_of(parameter: Parameter) -> Any:
    """Return the last alias in the annotation of a parameter, or else its name."""
    for item in reversed([*_metadata_of(node_of(parameter.type))]):
        if alias := getattr(item, "validation_alias", None) or getattr(item, "alias", None):
            return alias
    return parameter.name


def marker_of(parameter: Parameter) -> tuple[str, Any]:
    """Return "Query", "Path", "Body" or "Form" and the last such marker of a parameter, or else "" and None."""
    for item in reversed([*_metadata_of(node_of(parameter.type))]):
        if isinstance(item, Query):
            return "Query", item
        for cls in type(item).__mro__:
            if cls.__module__ == "fastapi.params" and cls.__name__ in ("Query", "Path", "Body", "Form"):
                return cls.__name__, item
    return "", None


def with_default(parameter: Parameter) -> Parameter:
    """Return a parameter with the default of its marker, unless the signature has one."""
    _, marker = marker_of(parameter)
    if (
        marker is None
        or isinstance(marker, Query)  # unlike FastAPI's markers, rpcfw's own `Query` has no default
        or marker.is_required()
        or parameter.default is not REQUIRED
    ):
        return parameter
    factory = marker.default_factory
    return dataclasses.replace(
        parameter, default=msgspec.field(default_factory=factory) if factory else marker.default
    )


def _metadata_of(node: Node) -> Iterator[Any]:
    """Yield the `Annotated` metadata of a type, including that inside type aliases and unions."""
    if isinstance(node, Union):
        for child in node.children:
            yield from _metadata_of(child)
    yield from node.notes
