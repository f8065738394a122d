"""The decorators that give a method a REST route, such as ``@rpcfw.http.get("/orders/{order_id}")``."""

from __future__ import annotations

import re
from typing import Final

from rpcfw._core.interface import Marker
from rpcfw.errors import InterfaceError

PARAMETER: Final = re.compile(r"\{([^\W\d]\w*)(:path)?\}")
"""Matches a parameter in a path template."""
VARIABLE: Final = re.compile(r"\{([\w.]+)(?:=([^{}?#%\s]+))?\}|\*\*?")
"""Matches a variable or an unnamed wildcard in the path template of an `HttpRule`."""


class Route(Marker):
    """The REST route of a method. Create one with `get`, `post`, `put`, `patch` or `delete`.

    Attributes:
        verb: The HTTP method.
        path: The path template, such as ``/orders/{order_id}``.
        status: The status of a successful response.
        body: The parameter that the request body holds, ``"*"`` for an object with all parameters that are not in the
            path, ``""`` for no body, or None to decide by the parameter types.
    """

    verb: str
    path: str
    status: int = 200
    body: str | None = None

    def __post_init__(self) -> None:
        where = f"@rpcfw.http.{self.verb.lower()}"
        if not isinstance(self.path, str):
            raise InterfaceError(f'{where} requires a path, as in {where}("/orders")')
        if not self.path.startswith("/") or re.search(r"[{}?#%\s]", PARAMETER.sub("", self.path)):
            raise InterfaceError(
                f"invalid path in {where}({self.path!r}); it must start with '/', must not have a query string, "
                "and can contain parameters of the form {name} or {name:path}"
            )
        if not isinstance(self.status, int) or not 200 <= self.status <= 299:
            raise InterfaceError(
                f"{where}({self.path!r}): status must be from 200 to 299, got {self.status!r}"
            )

    def __repr__(self) -> str:
        return f"@rpcfw.http.{self.verb.lower()}({self.path!r})"


class HttpRule(Route):
    """A REST route from a ``google.api.http`` annotation. It binds to the fields of the method's request message.

    The path uses the annotation's syntax, as in ``/v1/{book.name=shelves/*/books/*}``. `body` is ``"*"`` for the whole
    message, or the name of a field. The remaining fields are read from the query string.
    """

    def __post_init__(self) -> None:
        if not self.path.startswith("/") or re.search(r"[{}?#%\s]", VARIABLE.sub("", self.path)):
            raise InterfaceError(f"invalid path template {self.path!r}")

    def __repr__(self) -> str:
        return f"@rpcfw.grpc.HttpRule({self.verb!r}, {self.path!r})"


def get(path: str, *, status: int = 200) -> Route:
    """Serve a method at a path for GET and HEAD requests. The method must not modify any data.

    Args:
        path: The path. ``{name}`` passes one path segment to the parameter `name`, and ``{name:path}`` also matches
            slashes. All other parameters are read from the query string.
        status: The status of a successful response.

    Example:
        ```python
        @rpcfw.http.get("/orders/{order_id}")
        async def get(self, order_id: int) -> Order: ...
        ```
    """
    return Route("GET", path, status, "")


def post(path: str, *, status: int = 200, body: str | None = None) -> Route:
    """Serve a method at a path for POST requests.

    By default, parameters are assigned as in FastAPI. Simple values come from the query string. A single message, list
    or dict is the request body. If there are several, the body is an object with a key for each.

    Args:
        path: The path, with parameters such as ``{order_id}``.
        status: The status of a successful response, such as 201.
        body: The name of the parameter that the body holds, or ``"*"`` to read all parameters that are not in the path
            from an object in the body.
    """
    return Route("POST", path, status, body)


def put(path: str, *, status: int = 200, body: str | None = None) -> Route:
    """Serve a method at a path for PUT requests. See `post` for the arguments."""
    return Route("PUT", path, status, body)


def patch(path: str, *, status: int = 200, body: str | None = None) -> Route:
    """Serve a method at a path for PATCH requests. See `post` for the arguments."""
    return Route("PATCH", path, status, body)


def delete(path: str, *, status: int = 200, body: str | None = None) -> Route:
    """Serve a method at a path for DELETE requests. See `post` for the arguments."""
    return Route("DELETE", path, status, body)
