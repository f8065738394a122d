"""The decorators that give a method a REST route, such as ``@rpcfw.http.get("/orders/{order_id}")``."""

from collections.abc import Callable, Sequence
from typing import Any, TypedDict, Unpack

from rpcfw._protocols.http.routing.routes import Prefix, Route
from rpcfw._protocols.http.transcoding.rules import VARIABLE, HttpRule, bindings_of, rule_of

# `VARIABLE`, `bindings_of` and `rule_of` are re-exported for `rpcfw_codegen`, and `HttpRule` for `rpcfw.grpc`.
__all__ = [
    "VARIABLE",
    "HttpRule",
    "Route",
    "bindings_of",
    "delete",
    "get",
    "patch",
    "post",
    "prefix",
    "put",
    "rule_of",
]


class RouteOptions(TypedDict, total=False):
    """The options of a route for its response and for the OpenAPI document. See `Route` for their meaning."""

    other_statuses: Sequence[int]
    media_type: str
    event_id: str | Callable[[Any], object]
    event_name: str | Callable[[Any], object]
    exclude_unset: bool
    exclude_none: bool
    operation_id: str
    tags: Sequence[str]
    summary: str
    description: str
    deprecated: bool
    include_in_schema: bool


def prefix(path: str, *, tags: Sequence[str] = ()) -> Prefix:
    """Put a path before the routes of a service, and give them tags. Several prefixes are joined from top to bottom.

    Example:
        ```python
        @rpcfw.service
        @rpcfw.http.prefix("/api/orders", tags=["orders"])
        class Orders:
            @rpcfw.http.get("/{order_id}")
            async def get(self, order_id: int) -> Order: ...
        ```
    """
    return Prefix(path, tags)


def get(path: str, *, status: int = 200, **options: Unpack[RouteOptions]) -> Route:
    """Serve a method at a path for GET and HEAD requests. The method must not modify any data.

    Args:
        path: The path. ``{name}`` passes one path segment to the parameter `name`, and ``{name:path}`` also matches
            slashes. All other parameters are read from the query string.
        status: The status of a successful response.
        **options: Options for the response and the OpenAPI document, as described for `Route`.

    Example:
        ```python
        @rpcfw.http.get("/orders/{order_id}")
        async def get(self, order_id: int) -> Order: ...
        ```
    """
    return Route("GET", path, status, "", **options)


def post(
    path: str,
    *,
    status: int = 200,
    body: str | None = None,
    form: bool = False,
    **options: Unpack[RouteOptions],
) -> Route:
    """Serve a method at a path for POST requests.

    By default, parameters are assigned as in FastAPI. Simple values come from the query string. A single message, list
    or dict is the request body. If there are several, the body is an object with a key for each.

    Args:
        path: The path, with parameters such as ``{order_id}``.
        status: The status of a successful response, such as 201.
        body: The name of the parameter that the body holds, or ``"*"`` to read all parameters that are not in the path
            from an object in the body.
        form: Whether the body is an HTML form, with a field for each parameter that is not in the path or marked with
            `Query`.
        **options: Options for the response and the OpenAPI document, as described for `Route`.
    """
    return Route("POST", path, status, body, form, **options)


def put(
    path: str,
    *,
    status: int = 200,
    body: str | None = None,
    form: bool = False,
    **options: Unpack[RouteOptions],
) -> Route:
    """Serve a method at a path for PUT requests. See `post` for the arguments."""
    return Route("PUT", path, status, body, form, **options)


def patch(
    path: str,
    *,
    status: int = 200,
    body: str | None = None,
    form: bool = False,
    **options: Unpack[RouteOptions],
) -> Route:
    """Serve a method at a path for PATCH requests. See `post` for the arguments."""
    return Route("PATCH", path, status, body, form, **options)


def delete(
    path: str,
    *,
    status: int = 200,
    body: str | None = None,
    form: bool = False,
    **options: Unpack[RouteOptions],
) -> Route:
    """Serve a method at a path for DELETE requests. See `post` for the arguments."""
    return Route("DELETE", path, status, body, form, **options)
