"""`openapi`, which describes services without starting a server."""

from collections.abc import Sequence
from typing import Any

from rpcfw._core.interface import implemented_spec, specs_of
from rpcfw._core.interface.implementation.combined import implemented_class_spec
from rpcfw._protocols.http.protocol import Http


def openapi(
    *interfaces: Any, title: str | None = None, middleware: Sequence[Any] = (), http: Http | None = None
) -> dict[str, Any]:
    """Return the OpenAPI 3.1 document for some services, without starting a server.

    Args:
        *interfaces: Classes that are decorated with `rpcfw.service`, or instances of their implementations.
        title: The title of the document. Defaults to the names of the services.
        middleware: The server's middleware. Its `Login` determines the security schemes. Without one, the document
            specifies bearer tokens if any method is marked with ``@public`` or ``@requires``.
        http: The server's HTTP settings, which determine the exposed routes, their IDs and the error responses.

    Raises:
        InterfaceError: An argument is not a service, or a route is invalid.

    Example:
        ```python
        Path("openapi.json").write_text(json.dumps(rpcfw.http.openapi(Orders, title="Shop")))
        ```
    """
    specs = {
        spec.name: implemented_class_spec(spec, given)
        if isinstance(given, type)
        else implemented_spec(spec, given)
        for given in interfaces
        for spec in specs_of(given)
    }
    return (http or Http())._document([*specs.values()], middleware, title)
