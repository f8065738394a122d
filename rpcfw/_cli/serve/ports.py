"""Reserving ports for the workers of a supervisor, which does not listen on them itself."""

from __future__ import annotations

import contextlib
import dataclasses
import errno
import socket

from rpcfw._cli.output import CommandError, Exit
from rpcfw._core.endpoint import Endpoint
from rpcfw.transport import unlistenable
from rpcfw.transport.tcp import addresses_to_listen_at, tcp_socket


def reserve(endpoint: Endpoint, held: contextlib.ExitStack) -> Endpoint:
    """Bind a port without listening on it, so that it stays reserved while workers start and end. Returns the endpoint
    with its port number.

    Raises:
        OSError: the port is taken.
        CommandError: several processes cannot share this kind of endpoint.
    """
    if endpoint.scheme not in ("tcp", "tls"):
        raise CommandError(
            f"{endpoint} cannot be shared by several processes; listen at tcp:// or tls://, or leave out --workers",
            Exit.USAGE,
        )
    try:
        port = endpoint.port
        found = socket.getaddrinfo(endpoint.host, 0, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE)
        for family, address in addresses_to_listen_at(endpoint, found):
            try:
                holder = held.enter_context(tcp_socket(family, reuse_port=True))
                if port:
                    # A port that another supervisor shares could be bound without an error. A socket that does not
                    # share finds out.
                    with tcp_socket(family, reuse_port=False) as probe:
                        probe.bind((address[0], port, *address[2:]))
                holder.bind((address[0], port, *address[2:]))
            except OSError as error:
                if error.errno in (errno.EADDRNOTAVAIL, errno.EAFNOSUPPORT) and port:
                    continue  # "localhost" resolves to ::1 even on hosts without IPv6
                raise
            port = holder.getsockname()[1]
    except OSError as error:
        raise unlistenable(endpoint, error) from error
    return dataclasses.replace(endpoint, port=port)
