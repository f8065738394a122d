"""`Mcp`, the server protocol that serves marked methods as tools."""

import asyncio
import copy
import inspect
import re
from collections.abc import Collection, Sequence
from typing import Self

from rpcfw._core.checks.arguments import check_instance
from rpcfw._core.endpoint import Endpoint
from rpcfw._core.failures.public import with_advice
from rpcfw._core.interface import MethodSpec, ServiceSpec
from rpcfw._core.interface.markers import markers_of
from rpcfw._core.reflection import REFLECTION
from rpcfw._protocols.dispatcher import Dispatcher
from rpcfw._protocols.dispatcher.host import Host
from rpcfw._protocols.http.calls import body_too_large
from rpcfw._protocols.http.codec import OperationCodec
from rpcfw._protocols.http.encodings import JSON, parse_content_type
from rpcfw._protocols.http.errors import HttpError, send_error
from rpcfw._protocols.http.exchange import Exchange
from rpcfw._protocols.http.headers import metadata_of
from rpcfw._protocols.http.listening import HttpProtocol
from rpcfw._protocols.http.policies.browsers import BrowserPolicy
from rpcfw._protocols.http.protocol import Http
from rpcfw._protocols.http.routing.routes import operations_of, routes_of
from rpcfw._protocols.mcp.authorization import ProtectedResource
from rpcfw._protocols.mcp.calls import Catalog, McpCall
from rpcfw._protocols.mcp.markers import ToolMarker
from rpcfw._protocols.mcp.tools import Tool
from rpcfw.errors import InterfaceError, RpcError


class Mcp(HttpProtocol):
    """A server protocol that lets AI agents call the methods marked with `tool`, at ``POST /mcp``.

    The server's middleware, limits, observers and graceful shutdown apply to these calls too.

    If your authenticator returns different roles for the methods of one service, a caller may see tools that it cannot
    call.

    Args:
        listen: A separate address for MCP, such as ``"127.0.0.1:8080"``. By default, MCP shares the server's own ports.
        path: The path of the endpoint.
        name: The name of the server for clients. Defaults to the names of the services that have tools.
        instructions: Advice for the model about all tools. Clients show it to anyone who may list tools.
        url: The URL at which clients reach the endpoint, for OAuth. By default, it follows from each request.
        authorization_servers: The URLs from which clients get tokens. Defaults to the issuers of `JwtTokens`.
        scopes: The OAuth scopes that clients request. An access rule, such as ``@requires``, must name each one.
        optional_scopes: Further scopes that clients request, which no access rule has to name.
        cors_origins: The origins that may call the endpoint from a browser. Defaults to those that an `Http` on the
            same port lists, without ``"*"``.
        allowed_hosts: The names to accept in the Host header. They have the same default as `cors_origins`.
        cors_credentials: Whether the origins in `cors_origins` may send cookies.
        expose: The services and methods whose tools to serve. See `Http`.
        trusted_proxies: The proxies that may report the caller's address and scheme. See `Http`.

    Raises:
        InterfaceError: No method is marked, or a marked method cannot be a tool. Raised when the server is created.

    Example:
        ```python
        server = rpcfw.serve(Shop(), listen="tcp://127.0.0.1:7000", protocols=[rpcfw.mcp.Mcp()])
        ```
    """

    expects_chosen_keys = False  # MCP does not define idempotency keys

    def __init__(  # noqa: PLR0913  # independent options
        self,
        listen: str | Endpoint | None = None,
        *,
        path: str = "/mcp",
        name: str = "",
        instructions: str = "",
        url: str | None = None,
        authorization_servers: Sequence[str] = (),
        scopes: Sequence[str] = (),
        optional_scopes: Sequence[str] = (),
        cors_origins: Sequence[str] = (),
        allowed_hosts: Sequence[str] = (),
        cors_credentials: bool = False,
        expose: Sequence[str | type] | None = None,
        trusted_proxies: Sequence[str] = (),
    ) -> None:
        super().__init__(listen, expose, trusted_proxies)
        if not isinstance(path, str) or not re.fullmatch(r"(/[\w.~-]+)+", path, re.ASCII):
            raise ValueError(f"invalid path {path!r}; expected a value such as '/mcp'")
        check_instance(name, "name", str, '"shop"')
        check_instance(instructions, "instructions", str, '"Prices are in cents."')
        self.path = path
        self._name = name
        self._instructions = instructions
        self._resource = ProtectedResource(path, url, authorization_servers, scopes, optional_scopes)
        self._policy = BrowserPolicy(cors_origins, allowed_hosts, cors_credentials, is_mcp=True)
        self._catalog: Catalog

    @property
    def paths(self) -> Collection[str]:
        """The paths that this protocol serves on a port that it shares."""
        return {self.path, f"{self.path}/", *self._resource.paths}

    @property
    def tools(self) -> Sequence[str]:
        """The names of the tools. Available once the server has been created."""
        # The server attaches a copy of this object (see `for_server`), and `_latest` is that copy.
        return [*(self._latest or self)._catalog.tools]

    @property
    def serves_all(self) -> bool:
        """Always False, because only marked methods are tools."""
        return False

    def for_server(self) -> Self:
        """Return a copy, so that servers that are given the same object do not serve each other's tools."""
        own = self._copy()
        own._resource = copy.copy(self._resource)
        return own

    def attach(self, host: Host) -> None:
        """Build the tools of a server. Raises InterfaceError if there is none, or if one is invalid."""
        super().attach(host)
        tools: dict[str, Tool] = {}
        for service, spec in ((each, method) for each in self._specs for method in each.methods.values()):
            if (marker := self._marker_of(spec)) is not None:
                derived = filter(self.exposes, spec.inherited.extensions)
                if any(self._marker_of(each) == marker for each in derived):
                    continue  # a derived service of the same object has this tool
                docstring = _docstring(service, spec, host.implementations[service.name])
                tool = Tool(host.dispatcher.methods[spec.path], marker, docstring)
                if (other := tools.setdefault(tool.name, tool)) is not tool:
                    problem = f"{other.spec.path} and {spec.path} are both the tool {tool.name!r}"
                    raise InterfaceError(f"{problem}; rename one with {marker!r}(name=...)")
        if not tools:
            exposed = "" if self._expose is None else " exposed"
            raise InterfaceError(
                f"MCP has no tools to serve; mark at least one{exposed} method with @rpcfw.mcp.tool"
            )
        methods = [tool.spec for tool in tools.values()]
        # Requests that call no tool, such as `tools/list`, run as calls of this method, so its access rules apply.
        reflection = host.dispatcher.methods[f"{REFLECTION}/list"]
        self._resource.attach(host.middleware, methods)
        self._resource.check_scopes([*methods, reflection.spec])
        services = [each for each in self._specs if any(method.service == each.name for method in methods)]
        server_info = {
            "name": self._name or ", ".join(each.name for each in services),
            # MCP requires a version, even if no service declares one.
            "version": ", ".join(dict.fromkeys(each.version for each in services if each.version)) or "0",
        }
        self._catalog = Catalog(tools, self._resource, server_info, self._instructions)
        self._reflection = OperationCodec(next(operations_of(reflection.spec)), reflection, {})

    def _marker_of(self, method: MethodSpec) -> ToolMarker | None:
        """Return the tool marker of a method, or None. Tests override this to serve unmarked methods."""
        return method.marker(ToolMarker)

    async def start(self, dispatcher: Dispatcher, /) -> None:
        """Start listening. Raises ValueError if another protocol on the same port has the endpoint's path."""
        for other in self._on_same_ports():
            taken = [other.path] if isinstance(other, Mcp) and other is not self else []
            if isinstance(other, Http):
                self._policy = self._policy.with_defaults(other.policy)
                specs = [each.spec for each in dispatcher.methods.values() if other.exposes(each.spec)]
                taken += [route.path for spec in specs for route in routes_of(spec)]
            if both := sorted({*self.paths} & {*taken}):
                raise ValueError(
                    f"the path {both[0]} is already in use; remove its route, or move MCP with path= or listen="
                )
        # A service with grpc-gateway routes trusts the last address in X-Forwarded-For. An MCP caller could forge that
        # header, so calls to these services append the caller's real address, as they do over `Http`.
        for http in (each for each in self._host.protocols if isinstance(each, Http)):
            self._catalog.forwarded.update(http._gateway.proto_services)
        await super().start(dispatcher)

    async def close(self) -> None:
        """Stop listening, and stop the keepalive timer."""
        self._catalog.keepalives.close()
        await super().close()

    def accept(self, first: bytes, endpoint: Endpoint) -> asyncio.BufferedProtocol | None:
        """Return an HTTP/1.1 connection, unless `Http` or `Grpc` shares the ports and passes on the requests."""
        # `paths` is empty for `Http` and `Grpc`, which accept requests for every path.
        if any(not other.paths for other in self._on_same_ports()):
            return None
        return self.http1(endpoint) if self._is_request(first) else None

    def handle(self, exchange: Exchange) -> None:
        """Handle an HTTP request."""
        if self._proxies is not None:
            self._proxies.apply(exchange)
        if not self._policy.allows(exchange):
            return
        if exchange.path in self._resource.paths:
            self._resource.serve(exchange)
        elif exchange.path.removesuffix("/") != self.path:
            problem = f"no route for {exchange.path!r:.200}; the MCP endpoint is {self.path}"
            send_error(exchange, with_advice(HttpError(404, problem), "--http serves JSON"))
        elif exchange.method == "POST":
            self._call(exchange)
        else:  # clients of earlier MCP revisions try to open a stream with GET
            problem = f"{exchange.method} is not allowed for MCP; use POST"
            send_error(exchange, HttpError(405, problem, [("allow", "POST")]))

    def _call(self, exchange: Exchange) -> None:
        dispatcher = self._host.dispatcher
        headers = exchange.headers
        limits = dispatcher.settings
        coding = headers.get("content-encoding", "").lower()
        is_gzip = coding in ("gzip", "x-gzip")
        # The codec, timeout and metadata are placeholders until the headers and the body have been read.
        call = McpCall(
            exchange,
            dispatcher,
            metadata=b"",
            codec=self._reflection,
            path_values=(),
            content_type=(JSON, ""),
            media_type=JSON,
            is_gzip=is_gzip,
            timeout_s=None,
            catalog=self._catalog,
        )
        try:
            call.metadata = metadata_of(headers, limits.max_metadata_bytes)
            if parse_content_type(headers.get("content-type", "")) not in ((JSON, ""), (JSON, "utf-8")):
                raise HttpError(415, f"MCP requires UTF-8 and the header 'Content-Type: {JSON}'")
            if not is_gzip and coding not in ("", "identity"):
                raise HttpError(415, f"unsupported Content-Encoding {coding!r:.40}; use gzip")
            if int(headers.get("content-length", 0)) > limits.max_message_bytes:
                raise body_too_large(limits.max_message_bytes)
        except RpcError as error:
            call.reject(exchange.path, error)
        else:
            call.begin()


def _docstring(service: ServiceSpec, method: MethodSpec, implementation: object) -> str:
    """Return a tool's docstring, from the interface or the implementation. The one with the marker is preferred."""
    function = getattr(implementation, method.attribute, None)
    own = inspect.cleandoc(function.__doc__ or "") if inspect.isroutine(function) else ""
    is_marked_in_interface = any(
        isinstance(each, ToolMarker) for each in markers_of(method.attribute, service.interface)
    )
    if is_marked_in_interface and method.doc:
        return method.doc
    return own or method.doc or ""
