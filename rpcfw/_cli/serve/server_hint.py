"""The command line that `rpcfw run` prints, with which a server can be called from another shell of the same host."""

from __future__ import annotations

import shlex
from collections.abc import Iterable, Iterator, Sequence
from typing import Any

from rpcfw import Server
from rpcfw._cli.notation import sample_call
from rpcfw._core.endpoint import Endpoint
from rpcfw._core.interface import service_schema
from rpcfw.auth import ClientCertificates, Login
from rpcfw.transport import TlsConfig
from rpcfw.transport.x509 import is_own_root

LOOPBACK = {"0.0.0.0": "127.0.0.1", "::": "[::1]"}
"""Addresses that mean all of a host's, and how the host itself reaches what listens there."""


def hint_of(server: Server) -> str:
    """A call of a server that has started; empty where it serves nothing.

    A second line tells how to log in where only the user's own middleware knows whether callers have to.
    """
    if not server.specs:
        return ""
    sample = sample_call(service_schema(server.specs[0]), _address(server.endpoint))
    return (
        sample
        + tls_options([str(endpoint) for endpoint in server.listen])
        + _login_options(server.middleware)
    )


def tls_options(listen: Sequence[str]) -> str:
    """The options that a command needs for the TLS of these endpoints, as far as the server's own files show them."""
    for endpoint in map(Endpoint.parse, listen):
        if endpoint.scheme != "tls":
            continue
        config = TlsConfig.from_endpoint(endpoint)
        roots = config.ca or (
            config.certificate if config.certificate and is_own_root(config.certificate) else None
        )
        trusted = f" --ca {shlex.quote(str(roots))}" if roots else ""
        return f"{trusted} --cert CERTIFICATE" if config.require_client_certificate else trusted
    return ""


def _login_options(middleware: Iterable[Any]) -> str:
    """The option for a token where callers log in by one. Also public methods need it, as commands ask for schemas."""
    middleware = list(_each(middleware))
    logins = [wrap for wrap in middleware if isinstance(wrap, Login)]
    known_by = [authenticate for login in logins for authenticate in login.authenticators]
    if any(not isinstance(one, ClientCertificates) for one in known_by):
        return " --token-file FILE"
    if logins or all((getattr(wrap, "__module__", None) or "").startswith("rpcfw.") for wrap in middleware):
        return ""
    return "\nif the middleware wants a login, add --token-file FILE or -m KEY=VALUE"


def _each(middleware: Iterable[Any]) -> Iterator[Any]:
    for wrap in middleware:
        scoped = getattr(wrap, "scoped", None)  # of `only_for`
        yield from (wrap,) if scoped is None else _each(scoped)


def _address(endpoint: Endpoint) -> str:
    host = LOOPBACK.get(endpoint.host)
    return endpoint.address if host is None else f"{endpoint.scheme}://{host}:{endpoint.port}"
