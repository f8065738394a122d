"""The options of `rpcfw run` that enable additional protocols.

A protocol's modules are imported only if it is enabled, so that other servers start quickly.
"""

import dataclasses
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from rpcfw._cli.output import CommandError, Exit
from rpcfw._core.endpoint import Endpoint
from rpcfw._core.server_settings import ServerSettings, flag_of
from rpcfw._protocols.dispatcher.host import BuiltinProtocol

if TYPE_CHECKING:
    from rpcfw import Server
    from rpcfw._protocols.http.listening import HttpProtocol

_TITLES = {"http": "HTTP", "grpc": "gRPC", "mcp": "MCP"}
_SHARED = ("cors_origins", "allowed_hosts", "cors_credentials", "trusted_proxies", "expose")
"""The options that are arguments of `Http`, `Grpc` and `Mcp`."""
_HTTP_ONLY = ("rest_only", "proto_json")


def add_protocols(server: Server, options: ServerSettings, target: str) -> None:
    """Add the selected protocols to a server, unless it already has them.

    Raises:
        CommandError: If an option is invalid, an extra is missing, or the server already configures that protocol.
        InterfaceError: If a REST route is invalid, or protobuf cannot carry a type.
    """
    if options.expose is not None and any(isinstance(one, BuiltinProtocol) for one in server.protocols):
        problem = f"--expose cannot be used because {target} already configures HTTP or gRPC"
        raise CommandError(f"{problem}; use expose=[...] there", Exit.USAGE)
    if not (options.http or options.http_listen or options.grpc or options.grpc_listen):
        options = _with_restricted_protocols(options, server)
    for name, arguments in _selected(options).items():
        cls = _class_of(name)
        if not any(isinstance(protocol, cls) for protocol in server.protocols):
            server.reconfigure(protocols=[_create(name, arguments)])
        elif arguments:
            flags = " and ".join(_flag(name, key) for key in arguments)
            settings = ", ".join(f"{key}=..." for key in arguments)
            raise CommandError(
                f"{flags} cannot be used because {target} already configures {_TITLES[name]}; "
                f"use {cls.__name__}({settings}) there",
                Exit.USAGE,
            )


def _with_restricted_protocols(options: ServerSettings, server: Server) -> ServerSettings:
    """Return options that also select each protocol of the server that exposes only some methods.

    Suppose that the server has `Mcp(expose=[...])`, and the user passes only --cors-origin. Without a selected
    protocol, that option implies --http, which would expose every method.
    """
    # Only protocols that are based on HTTP have `serves_all`.
    restricted = [one for one in server.protocols if getattr(one, "serves_all", None) is False]
    # Compare class names, because `isinstance` would have to import every protocol.
    class_names = {cls.__name__.lower() for one in restricted for cls in type(one).__mro__}
    selected: dict[str, Any] = {name: True for name in _TITLES if name in class_names}
    return dataclasses.replace(options, **selected)


def reserved_addresses(options: ServerSettings, reserve: Callable[[Endpoint], str]) -> dict[str, Any]:
    """Validate the options, and return the result of `reserve` for each separate address, by its key."""
    addresses = {name: _create(name, arguments).listen for name, arguments in _selected(options).items()}
    return {f"{name}_listen": reserve(at) for name, at in addresses.items() if at is not None}


def _given_arguments(options: ServerSettings) -> dict[str, Any]:
    """Return the protocol arguments that the user has set."""
    given = {key: value for key in (*_SHARED, *_HTTP_ONLY) if (value := getattr(options, key))}
    if options.expose is not None:  # an empty list also counts, because it exposes nothing
        given["expose"] = options.expose
    return given


def _selected(options: ServerSettings) -> dict[str, dict[str, Any]]:
    """Return the arguments of each protocol to serve."""
    given = _given_arguments(options)
    has_grpc = options.grpc or options.grpc_listen is not None
    has_http = options.http or options.http_listen is not None
    has_mcp = options.mcp or options.mcp_listen is not None
    has_other = has_grpc or has_mcp
    # The options for browsers imply HTTP, unless another protocol is selected.
    has_http = has_http or (not has_other and bool(options.cors_origins or options.allowed_hosts))
    shared = {key: value for key, value in given.items() if key in _SHARED}
    used_by_others = shared if has_other else {}
    if not has_http and (unused := [key for key in given if key not in used_by_others]):
        needed = "--http, --grpc or --mcp" if unused[0] in shared else "--http"
        raise CommandError(f"{flag_of(unused[0])} requires {needed}", Exit.USAGE)
    protocols = [
        ("http", has_http, options.http_listen, given),
        ("grpc", has_grpc, options.grpc_listen, shared),
        ("mcp", has_mcp, options.mcp_listen, shared),
    ]
    return {
        name: arguments if listen is None else {"listen": listen, **arguments}
        for name, is_enabled, listen, arguments in protocols
        if is_enabled
    }


def _flag(protocol: str, argument: str) -> str:
    return flag_of(f"{protocol}_listen" if argument == "listen" else argument)


def _class_of(name: str) -> type[HttpProtocol]:
    if name == "http":
        from rpcfw.http import Http

        return Http
    if name == "mcp":
        from rpcfw.mcp import Mcp

        return Mcp
    try:
        from rpcfw.grpc import Grpc
    except ImportError as error:
        raise CommandError(str(error)) from error
    return Grpc


def _create(name: str, arguments: dict[str, Any]) -> HttpProtocol:
    """Create a protocol. Raises CommandError with the name of the option that is invalid."""
    cls = _class_of(name)
    checked: dict[str, Any] = {}
    # Add one argument at a time to find the invalid one. The earlier ones stay, because it may depend on them.
    for key, value in arguments.items():
        checked[key] = value
        try:
            cls(**checked)
        except ValueError as error:
            # Remove the name of the Python argument, because the message starts with the option's name instead.
            problem = str(error).replace(f" in {key}", "")
            raise CommandError(f"{_flag(name, key)}: {problem}", Exit.USAGE) from error
    return cls(**arguments)
