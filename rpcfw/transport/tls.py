"""TLS and mutual TLS over TCP, by the loop's own transports.

Clients always verify the server's name. `certificates` loads certificates and replaces changed ones.
"""

from __future__ import annotations

import asyncio
import copy
import dataclasses
import ssl
from types import MappingProxyType
from typing import Self

from rpcfw._core.endpoint import Endpoint
from rpcfw.errors import Code, Origin, RpcError
from rpcfw.transport.certificates import TLS_LABELS, FollowingContext, TlsConfig
from rpcfw.transport.failure import unreachable
from rpcfw.transport.link import Link, Listener, ReceiverFactory
from rpcfw.transport.opening import open_link
from rpcfw.transport.racing import connect_to_first
from rpcfw.transport.tcp import ServerSockets

_UNTRUSTED = frozenset({2, 18, 19, 20, 21})
"""OpenSSL's X509_V_ERR codes for an unknown or self-signed issuer."""


class TlsTransport:
    """Links over TLS 1.2 or newer.

    With TLS 1.3 a client is connected before the server has checked its certificate. A refusal then arrives as
    connection_lost with an `ssl.SSLError`, which `rpcfw.transport.unreachable` describes.
    """

    def __init__(
        self,
        config: TlsConfig | None = None,
        *,
        reuse_port: bool = False,
        backlog: int = 1024,
        connect_timeout_s: float = 3.0,
        handshake_timeout_s: float = 5.0,
    ) -> None:
        """Set the options of all links.

        Args:
            config: certificates for all endpoints. The TLS labels of endpoints are then ignored, so a registry cannot
                change whom to trust. None uses the labels of each endpoint.
            reuse_port: let several processes listen on one port. The system distributes the links among them.
            backlog: the number of links that may wait to be accepted.
            connect_timeout_s: timeout of name lookup, connect and handshake together.
            handshake_timeout_s: timeout of a client's handshake at a server.
        """
        self._config = config
        self._reuse_port = reuse_port
        self._backlog = backlog
        self._connect_timeout_s = connect_timeout_s
        self._handshake_timeout_s = handshake_timeout_s
        self._client_contexts: dict[TlsConfig, FollowingContext] = {}

    def sharing_ports(self) -> Self:
        """A copy with `reuse_port`."""
        shared = copy.copy(self)
        shared._reuse_port = True
        return shared

    async def connect(self, endpoint: Endpoint, receiver: ReceiverFactory) -> Link:
        """Open a link and verify the server."""
        loop = asyncio.get_running_loop()
        try:
            config = self._config or TlsConfig.from_endpoint(endpoint)
            context = self._client_context(config)
        except (OSError, ValueError) as error:
            message = f"cannot connect to {endpoint.address}: {_reason(error)}"
            raise RpcError(Code.FAILED_PRECONDITION, message, origin=Origin.LOCAL, executed=False) from error
        # Registries on a network cannot set this label (rpcfw.registry.registration.public); DNS and local files can.
        hostname = config.server_hostname or endpoint.labels.get("hostname") or endpoint.host

        async def dial(factory: ReceiverFactory) -> None:
            async def attempt(address: str) -> None:
                await loop.create_connection(
                    factory, address, endpoint.port, ssl=context, server_hostname=hostname
                )

            try:
                await connect_to_first(endpoint.host, endpoint.port, attempt)
            except ssl.SSLCertVerificationError as error:
                raise unreachable(endpoint, error, self._trust_check(error.verify_code)) from error

        return await open_link(endpoint, self._connect_timeout_s, receiver, dial)

    async def listen(self, endpoint: Endpoint, receiver: ReceiverFactory) -> Listener:
        """Accept links. connection_made is called after the handshake.

        The listener's endpoint lacks the labels that name files of this host.
        """
        config = self._config or TlsConfig.from_endpoint(endpoint)
        try:
            context = FollowingContext(config, "server")
        except OSError as error:
            raise OSError(error.errno, f"cannot listen on {endpoint.address}: {_reason(error)}") from error
        sockets = ServerSockets(self._reuse_port, self._backlog, context, self._handshake_timeout_s)
        public = {name: value for name, value in endpoint.labels.items() if name not in TLS_LABELS}
        return await sockets.listen(dataclasses.replace(endpoint, labels=MappingProxyType(public)), receiver)

    def _trust_check(self, verify_code: int) -> str | None:
        """How to fix a certificate from an untrusted issuer; None for other errors."""
        if verify_code not in _UNTRUSTED:
            return None
        if self._config is not None:
            return "give the root certificate that signed it with TlsConfig(ca=...), or --ca of a command"
        return (
            "give the root certificate that signed it with ca= in its URL; if the address comes from a registry, "
            'with --ca, transports={"tls": TlsTransport(TlsConfig(ca=...))}, or SSL_CERT_FILE of the environment'
        )

    def _client_context(self, config: TlsConfig) -> FollowingContext:
        # One for each set of files, since loading the system's roots takes about 20 ms.
        files = dataclasses.replace(config, server_hostname=None)
        context = self._client_contexts.get(files)
        if context is None:
            context = self._client_contexts[files] = FollowingContext(files, "client")
        return context


def _reason(error: OSError | ValueError) -> str:
    return (isinstance(error, OSError) and error.strerror) or str(error)
