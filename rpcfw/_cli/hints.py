"""Builds the example `rpcfw call` command and the addresses that `rpcfw run` prints at startup."""

import dataclasses
import importlib.util
import shlex
import sys
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any

from rpcfw import Server
from rpcfw._cli.notation import sample_call
from rpcfw._cli.samples import callable_methods
from rpcfw._core.checks.built_in import is_built_in
from rpcfw._core.checks.scopes import inside_only_for
from rpcfw._core.endpoint import Endpoint
from rpcfw._core.interface import MethodSpec, ServiceSpec, service_schema
from rpcfw.auth import ClientCertificates, Login
from rpcfw.transport import TlsConfig
from rpcfw.transport.x509 import is_own_root

LOOPBACK = {"0.0.0.0": "127.0.0.1", "::": "[::1]"}
"""Maps each wildcard address, such as ``0.0.0.0``, to the corresponding loopback address."""


def hint_of(server: Server) -> str:
    """Return an example command for calling a running server, or an empty string if it has no method to call.

    If the server has custom middleware that might require authentication, a second line explains how to pass
    credentials. Further lines give the addresses for HTTP, gRPC and MCP.
    """
    specs = _without_steps(server.specs)
    # Keep all methods. `_only` still drops the services that cannot be called from a shell.
    spec = next(iter(_only(specs, lambda method: True)), None)
    if spec is None:
        return ""
    sample = sample_call(service_schema(spec), _address(server.endpoint))
    if server.endpoint.is_grpc:  # gRPC has its own names for methods and parameters
        sample = shlex.join(["rpcfw", "describe", _address(server.endpoint)])
    tls = tls_options([str(endpoint) for endpoint in server.listen])
    login = _credentials_hint(server.middleware)
    lines = [sample + tls + login]
    if not all(protocol.has_reflection for protocol in server._host.shared_protocols):
        lines = ["use a client that has the interface, because reflection is off"]
    for protocol in server.protocols:
        lines += _address_lines(protocol)
    return "\n".join(lines)


def _address_lines(protocol: object) -> list[str]:
    """Return the lines that say where a protocol is served. A custom protocol has none."""
    # Imported here, so that a server without further protocols does not load them.
    from rpcfw._protocols.http.listening import HttpProtocol
    from rpcfw.http import Http
    from rpcfw.mcp import Mcp

    if isinstance(protocol, Mcp):
        urls = [url + protocol.path if url.startswith("http") else url for url in protocol.endpoints]
        return [f"MCP: {', '.join(urls)}", f"tools: {', '.join(protocol.tools)}"]
    if not isinstance(protocol, HttpProtocol) or not protocol.endpoints:
        return []
    if not isinstance(protocol, Http):  # `Grpc` cannot be imported without its extra
        urls = [f"{url}?protocol=grpc" if url.startswith("unix:") else url for url in protocol.endpoints]
        return [f"gRPC: {', '.join(urls)}"]
    lines = [f"HTTP: {', '.join(protocol.endpoints)}"]
    url = protocol.endpoints[0].replace("//0.0.0.0:", "//127.0.0.1:").replace("//[::]:", "//[::1]:")
    if protocol._gateway.docs_paths and not url.startswith("unix:"):
        note = "" if importlib.util.find_spec("swagger_ui") else " (requires rpcfw[http])"
        lines.append(f"API docs: {url}/docs{note}")
    return lines


def _without_steps(specs: Sequence[ServiceSpec]) -> Sequence[ServiceSpec]:
    """Remove steps and follow-ups from services, because only a transaction can call them."""
    if "rpcfw.transactions" not in sys.modules:
        return specs
    from rpcfw.transactions._branches import Branches
    from rpcfw.transactions._markers import Step

    specs = [spec for spec in specs if not issubclass(spec.interface, Branches)]
    return _only(specs, lambda method: method.marker(Step) is None)


def _only(specs: Sequence[ServiceSpec], keep: Callable[[MethodSpec], bool]) -> list[ServiceSpec]:
    """Filter the methods of services, and return the services that can still be called from a shell."""

    def trimmed(spec: ServiceSpec) -> ServiceSpec:
        schema = service_schema(spec)
        methods = {name: one for name, one in spec.methods.items() if keep(one)}
        schemas = {name: schema["methods"][name] for name in methods}
        return dataclasses.replace(spec, methods=methods, schema={**schema, "methods": schemas})

    return [spec for spec in map(trimmed, specs) if callable_methods(service_schema(spec))]


def tls_options(listen: Sequence[str]) -> str:
    """Return the TLS command line options for connecting to the server, inferred from its certificate files."""
    for endpoint in map(Endpoint.parse, listen):
        if endpoint.transport.scheme != "tls":
            continue
        config = TlsConfig.from_endpoint(endpoint)
        roots = config.ca
        if not roots and config.certificate and is_own_root(config.certificate):
            roots = config.certificate
        trusted = f" --ca {shlex.quote(str(roots))}" if roots else ""
        return f"{trusted} --cert CERTIFICATE" if config.require_client_certificate else trusted
    return ""


def _credentials_hint(middleware: Iterable[Any]) -> str:
    """Return the text to append to the example command: the token option, a line of advice, or nothing.

    The option is required even for public methods, because the command line client fetches the schema first.
    """
    middleware = list(_flattened(middleware))
    logins = [wrap for wrap in middleware if isinstance(wrap, Login)]
    authenticators = [authenticate for login in logins for authenticate in login.authenticators]
    if any(not isinstance(one, ClientCertificates) for one in authenticators):
        return " --token-file FILE"
    if logins or all(map(is_built_in, middleware)):
        return ""
    # Custom middleware may require credentials too. Instead of an option, add a line of advice below the command.
    return "\nif the middleware requires authentication, add --token-file FILE or -m KEY=VALUE"


def _flattened(middleware: Iterable[Any]) -> Iterator[Any]:
    for wrap in middleware:
        if (scoped := inside_only_for(wrap)) is None:
            yield wrap
        else:
            yield from _flattened(scoped)


def _address(endpoint: Endpoint) -> str:
    # An address without a port, such as a Unix socket, has no grpc:// scheme to select the protocol.
    if endpoint.is_grpc and not endpoint.port:
        return f"{endpoint.address}?protocol=grpc"
    host = LOOPBACK.get(endpoint.host)
    return endpoint.address if host is None else f"{endpoint.scheme}://{host}:{endpoint.port}"
