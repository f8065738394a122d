"""The options of `rpcfw run` that enable additional protocols.

A protocol's modules are imported only if it is enabled, so that other servers start quickly.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any, Self

from rpcfw._cli.output import CommandError, Exit
from rpcfw._core.endpoint import Endpoint

if TYPE_CHECKING:
    from rpcfw import Server
    from rpcfw.http import Http

_HTTP_OPTIONS = {
    "listen": "--http-listen",
    "cors_origins": "--cors-origin",
    "allowed_hosts": "--allowed-host",
}
"""The command-line option for each argument of `Http`."""


@dataclasses.dataclass(frozen=True, slots=True)
class ProtocolOptions:
    """The protocol options of `rpcfw run`, as plain data that can be passed to a worker process.

    Attributes:
        http: Whether to serve HTTP. Each of the other HTTP options implies this.
        http_listen: A separate address for HTTP, or None to share the server's ports.
        cors_origins: The origins that may call the server from a browser.
        allowed_hosts: Additional names to accept in the Host header.
    """

    http: bool = False
    http_listen: str | None = None
    cors_origins: Sequence[str] = ()
    allowed_hosts: Sequence[str] = ()

    def apply(self, server: Server, target: str) -> None:
        """Add the selected protocols to a server, unless it already has them.

        Raises:
            CommandError: If an option is invalid, or the server already configures that protocol.
            InterfaceError: If a REST route is invalid.
        """
        arguments = self._http_arguments()
        if not self.http and not arguments:
            return
        from rpcfw.http import Http

        if not any(isinstance(protocol, Http) for protocol in server.protocols):
            server.reconfigure(protocols=[_http(arguments)])
        elif arguments:
            options = " and ".join(_HTTP_OPTIONS[name] for name in arguments)
            settings = ", ".join(f"{name}=..." for name in arguments)
            raise CommandError(
                f"{options} cannot be used because {target} already configures HTTP; use Http({settings}) there",
                Exit.USAGE,
            )

    def with_reserved_ports(self, reserve: Callable[[Endpoint], str]) -> Self:
        """Validate the options, and return a copy in which each separate address is the result of `reserve`."""
        arguments = self._http_arguments()
        listen = _http(arguments).listen if arguments else None
        return self if listen is None else dataclasses.replace(self, http_listen=reserve(listen))

    def _http_arguments(self) -> dict[str, Any]:
        given: dict[str, Any] = {} if self.http_listen is None else {"listen": self.http_listen}
        lists = {"cors_origins": self.cors_origins, "allowed_hosts": self.allowed_hosts}
        return given | {name: values for name, values in lists.items() if values}


def _http(arguments: dict[str, Any]) -> Http:
    """Create the HTTP protocol. Raises CommandError with the name of the option that is invalid."""
    from rpcfw.http import Http

    for name, value in arguments.items():
        try:
            Http(**{name: value})
        except ValueError as error:
            problem = str(error).replace(f" in {name}", "")
            raise CommandError(f"{_HTTP_OPTIONS[name]}: {problem}", Exit.USAGE) from error
    return Http(**arguments)
