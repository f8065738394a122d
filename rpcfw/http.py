"""Serve your services as JSON over HTTP, with REST routes, OpenAPI and ASGI.

Example:
    ```python
    server = rpcfw.serve(Greeter(), protocols=[rpcfw.http.Http()])
    ```
"""

from rpcfw._core.interface.http_mapping import STATUS_OF
from rpcfw._imports import _keeper
from rpcfw._protocols.http.context import File, Query, Request, current_request, set_response
from rpcfw._protocols.http.cookies import set_cookie
from rpcfw._protocols.http.encodings import Encoding
from rpcfw._protocols.http.failures.error_format import Failure, fastapi_errors, kratos_errors
from rpcfw._protocols.http.openapi import openapi
from rpcfw._protocols.http.protocol import Http
from rpcfw._protocols.http.routing.markers import Route, delete, get, patch, post, prefix, put
from rpcfw._protocols.http.schemas.document import fastapi_operation_id
from rpcfw._server.asgi_app import AsgiApp, asgi

__all__ = [
    "STATUS_OF",
    "AsgiApp",
    "Encoding",
    "Failure",
    "File",
    "Http",
    "Query",
    "Request",
    "Route",
    "asgi",
    "current_request",
    "delete",
    "fastapi_errors",
    "fastapi_operation_id",
    "get",
    "kratos_errors",
    "openapi",
    "patch",
    "post",
    "prefix",
    "put",
    "set_cookie",
    "set_response",
]

_keeper.keep(__name__)  # restores this module if a test resets `sys.modules`
