"""The options of `rpcfw run` that enable additional protocols.

A protocol's modules are imported only if it is enabled, so that other servers start quickly.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any, Self

from rpcfw._cli.output import CommandError, Exit
from rpcfw._core.endpoint import Endpoint
from rpcfw._protocols.dispatcher.host import BuiltinProtocol

if TYPE_CHECKING:
    from rpcfw import Server
    from rpcfw._protocols.http.listening import HttpProtocol

_TITLES = {"http": "HTTP", "grpc": "gRPC", "mcp": "MCP"}
_OPTIONS = {
    "listen": "--{}-listen",
    "cors_origins": "--cors-origin",
    "allowed_hosts": "--allowed-host",
    "cors_credentials": "--cors-credentials",
    "trusted_proxies": "--trusted-proxy",
    "expose": "--expose",
    "rest_only": "--rest-only",
    "proto_json": "--proto-json",
}
"""The command-line option for each argument of `Http`, `Grpc` and `Mcp`."""


@dataclasses.dataclass(frozen=True, slots=True)
class ProtocolOptions:
    """The protocol options of `rpcfw run`, as plain data that can be passed to a worker process.

    Attributes:
        http: Whether to serve HTTP. `http_listen` implies this, and so do the browser options without another protocol.
        http_listen: A separate address for HTTP, or None to share the server's ports.
        cors_origins: The origins that may call the server from a browser.
        allowed_hosts: Additional names to accept in the Host header.
        grpc: Whether to serve gRPC. `grpc_listen` implies this.
        grpc_listen: A separate address for gRPC, or None to share the server's ports.
        mcp: Whether to serve MCP. `mcp_listen` implies this.
        mcp_listen: A separate address for MCP, or None to share the server's ports.

    The other attributes are the arguments of `Http` with the same names.
    """

    http: bool = False
    http_listen: str | None = None
    cors_origins: Sequence[str] = ()
    allowed_hosts: Sequence[str] = ()
    grpc: bool = False
    grpc_listen: str | None = None
    cors_credentials: bool = False
    trusted_proxies: Sequence[str] = ()
    expose: Sequence[str] | None = None
    rest_only: bool = False
    proto_json: bool = False
    mcp: bool = False
    mcp_listen: str | None = None

    def apply(self, server: Server, target: str) -> None:
        """Add the selected protocols to a server, unless it already has them.

        Raises:
            CommandError: If an option is invalid, an extra is missing, or the server already configures that protocol.
            InterfaceError: If a REST route is invalid, or protobuf cannot carry a type.
        """
        if self.expose is not None and any(isinstance(one, BuiltinProtocol) for one in server.protocols):
            problem = f"--expose cannot be used because {target} already configures HTTP or gRPC"
            raise CommandError(f"{problem}; use expose=[...] there", Exit.USAGE)
        # A browser option must not turn on HTTP, which serves every method, beside the server's own tools.
        is_for_tools = any(
            hasattr(one, "tools") and isinstance(one, BuiltinProtocol) for one in server.protocols
        )
        is_for_tools &= not (self.http or self.http_listen or self.grpc or self.grpc_listen)
        for name, arguments in dataclasses.replace(self, mcp=self.mcp or is_for_tools)._selected().items():
            cls = _class_of(name)
            if not any(isinstance(protocol, cls) for protocol in server.protocols):
                server.reconfigure(protocols=[_create(name, arguments)])
            elif arguments:
                options = " and ".join(_OPTIONS[key].format(name) for key in arguments)
                settings = ", ".join(f"{key}=..." for key in arguments)
                raise CommandError(
                    f"{options} cannot be used because {target} already configures {_TITLES[name]}; "
                    f"use {cls.__name__}({settings}) there",
                    Exit.USAGE,
                )

    def with_reserved_ports(self, reserve: Callable[[Endpoint], str]) -> Self:
        """Validate the options, and return a copy in which each separate address is the result of `reserve`."""
        addresses = {name: _create(name, arguments).listen for name, arguments in self._selected().items()}
        reserved: dict[str, Any] = {
            f"{name}_listen": reserve(at) for name, at in addresses.items() if at is not None
        }
        return dataclasses.replace(self, **reserved)

    def _selected(self) -> dict[str, dict[str, Any]]:
        """Return the arguments of each protocol to serve."""
        given = {key: value for key in _OPTIONS if (value := getattr(self, key, None))}
        given |= {} if self.expose is None else {"expose": self.expose}  # an empty list exposes nothing
        has_grpc = self.grpc or self.grpc_listen is not None
        has_http = self.http or self.http_listen is not None
        has_mcp = self.mcp or self.mcp_listen is not None
        has_other = has_grpc or has_mcp
        has_http = has_http or (not has_other and bool(self.cors_origins or self.allowed_hosts))
        shared = {key: value for key, value in given.items() if key not in ("rest_only", "proto_json")}
        if not has_http and (unused := [key for key in given if not has_other or key not in shared]):
            needed = "--http or --grpc" if unused[0] in shared else "--http"
            raise CommandError(f"{_OPTIONS[unused[0]]} requires {needed}", Exit.USAGE)
        protocols = [
            ("http", has_http, self.http_listen, given),
            ("grpc", has_grpc, self.grpc_listen, shared),
            ("mcp", has_mcp, self.mcp_listen, shared),
        ]
        return {
            name: arguments if listen is None else {"listen": listen, **arguments}
            for name, is_enabled, listen, arguments in protocols
            if is_enabled
        }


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
    for key, value in arguments.items():
        checked[key] = value  # an argument may depend on an earlier one
        try:
            cls(**checked)
        except ValueError as error:
            problem = str(error).replace(f" in {key}", "")
            raise CommandError(f"{_OPTIONS[key].format(name)}: {problem}", Exit.USAGE) from error
    return cls(**arguments)
