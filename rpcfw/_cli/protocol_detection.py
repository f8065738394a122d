"""Detects servers that speak another protocol, so that a wrong port produces a quick and specific error.

Each probe uses its own connection and identifies the protocol from the first bytes of the response.
"""

from __future__ import annotations

import asyncio
import re
import ssl
import sys
from typing import Any, NamedTuple

from rpcfw._core.endpoint import Endpoint

TIMEOUT_S = 0.3
"""Seconds to wait for a response when detecting a server's protocol."""
_MAX_BYTES = 2048
_HTTP = b"GET / HTTP/1.0\r\n\r\n"  # no Host header, which Redis treats as an attack
_POSTGRES = b"\x00\x00\x00\x08\x04\xd2\x16\x2f"
"""The PostgreSQL SSLRequest message, to which a PostgreSQL server replies with ``S`` or ``N``."""
_RPCFW = b"does not speak rpcfw"
"""Part of the error with which an rpcfw server rejects `_INVALID_HANDSHAKE`. It identifies the server as rpcfw."""
_RPCFW_HTTP = re.compile(rb"rpcfw|--http|POST /Service/method|--allowed-host")
"""Matches the response of an rpcfw server to `_HTTP`, whether or not HTTP is enabled."""
_INVALID_HANDSHAKE = bytes(32)
_TLS_ALERT = b"\x15\x03"
_BEGINNINGS = (
    (b"SSH-", "SSH"),
    (b"-ERR ", "Redis"),
    (b"-NOAUTH ", "Redis"),
    (b"-DENIED ", "Redis"),
    (b"AMQP", "AMQP (such as RabbitMQ)"),
    (b"INFO {", "NATS"),
    (b"ERROR\r\n", "memcached's protocol"),
    (b"220", "SMTP or FTP"),
    (b"* OK", "IMAP"),
)
_UNAMBIGUOUS = {"MySQL's protocol", *(name for _, name in _BEGINNINGS)}
"""The protocols that the reply to `_HTTP` identifies, so that the other probes need not be awaited."""
_MYSQL = re.compile(rb"...\x00(\x0a[0-9]|\xff)", re.DOTALL)
"""Matches MySQL's first packet: a length, the sequence number 0, and then a version 10 handshake or an error."""
_HTTP2 = re.compile(rb"\x00\x00.\x04[\x00\x01]\x00\x00\x00\x00", re.DOTALL)
"""Matches the SETTINGS frame that starts an HTTP/2 connection (RFC 9113, section 3.4)."""
_HTTP2_PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0"
_RPCFW_GRPC = b"use gRPC over HTTP/2"
"""Part of the response to `_HTTP` from a port on which rpcfw serves only gRPC."""


async def other_protocol(endpoint: Endpoint, connecting: asyncio.Future[Any]) -> str:
    """While a connection attempt is pending, check whether the server speaks a protocol other than rpcfw.

    Returns a message that names the protocol, or an empty string if it is unknown or the connection succeeds first.
    """
    detecting = asyncio.ensure_future(detect_protocol(endpoint))
    try:
        await asyncio.wait([connecting, detecting], return_when=asyncio.FIRST_COMPLETED)
        return "" if connecting.done() and connecting.exception() is None else await detecting
    finally:
        detecting.cancel()
        await asyncio.wait([detecting])


async def detect_protocol(endpoint: Endpoint) -> str:
    """Return a message that names the server's protocol and suggests a fix.

    Returns an empty string if the protocol cannot be identified.
    """
    if endpoint.is_grpc:
        return await _detect_for_grpc(endpoint)
    if endpoint.scheme not in ("tcp", "tls", "unix"):
        return ""
    probes: list[asyncio.Future[Any]] = [
        asyncio.ensure_future(_probe_http(endpoint, tls=False)),
        asyncio.ensure_future(_probe_http(endpoint, tls=True)),
        asyncio.ensure_future(_probe(endpoint, _POSTGRES)),
        asyncio.ensure_future(_grpc_url(endpoint)),
    ]
    try:
        plain_reply = await probes[0]
        has_tls = endpoint.scheme == "tls"
        # If the HTTP reply looks like rpcfw's, `_probe_http` returns the reply to an invalid handshake instead.
        if plain_reply is not None and _RPCFW in plain_reply:
            return f"the server does not use TLS; use {_with_scheme('tcp', endpoint)}" if has_tls else ""
        if plain_reply and _protocol(plain_reply) in _UNAMBIGUOUS:
            return _mismatch_message(_protocol(plain_reply))
        # an HTTPS server may also answer plain HTTP
        tls_reply, postgres, grpc_url = await asyncio.gather(*probes[1:])
        if tls_reply is not None and _RPCFW in tls_reply:
            if endpoint.scheme == "unix":
                return "the server requires TLS, which unix:// does not support; give it a TCP port, and use tls://"
            return "" if has_tls else f"the server requires TLS; use {_with_scheme('tls', endpoint)}"
        return _Replies(plain_reply, tls_reply, postgres, grpc_url).diagnosis(endpoint)
    finally:
        for one in probes:
            one.cancel()
        await asyncio.gather(*probes, return_exceptions=True)


class _Replies(NamedTuple):
    """The replies of a server that has not identified itself as rpcfw. None means that a probe could not connect."""

    http: bytes | None
    https: bytes | None
    postgres: bytes | None
    grpc_url: str

    def diagnosis(self, endpoint: Endpoint) -> str:
        """Return a message that names the most likely protocol, or an empty string."""
        # A web server may support HTTP/2 as well, but a gRPC server does not answer HTTP/1.
        replies = [reply for reply in (self.http, self.https) if reply and _RPCFW_GRPC not in reply]
        if self.grpc_url and not any(reply.startswith(b"HTTP/") for reply in replies):
            return f"the server speaks HTTP/2 (such as gRPC), not rpcfw; for gRPC, use {self.grpc_url}"
        if self.postgres in (b"S", b"N"):
            return _mismatch_message("PostgreSQL")
        if self.https:
            return _mismatch_message(f"{_protocol(self.https)} over TLS")
        if self.https is not None or (self.http or b"").startswith(_TLS_ALERT):
            # TLS without a response. An rpcfw server behaves like this if it is slow or requires a client certificate.
            if endpoint.scheme == "tcp":
                return f"the server uses TLS; if it is an rpcfw server, use {_with_scheme('tls', endpoint)}"
            return "" if endpoint.scheme == "tls" else _mismatch_message("TLS")
        return _mismatch_message(_protocol(self.http)) if self.http else ""


def _with_scheme(scheme: str, endpoint: Endpoint) -> str:
    """Replace the scheme of a tcp:// or tls:// address."""
    return scheme + endpoint.address[len("tcp") :]


async def _detect_for_grpc(endpoint: Endpoint) -> str:
    """Return a message if the scheme of a gRPC URL does not match the server's use of TLS."""
    # A Unix socket has no port, and its URL has no grpc:// or grpcs:// scheme to correct.
    url = await _grpc_url(endpoint.transport) if endpoint.port else ""
    if url in ("", endpoint.address):
        return ""
    return f"the server {'requires' if url.startswith('grpcs:') else 'does not use'} TLS; use {url}"


async def _grpc_url(endpoint: Endpoint) -> str:
    """Return the gRPC URL for a server that speaks HTTP/2, or an empty string for any other server."""
    replies = await asyncio.gather(*(_probe(endpoint, _HTTP2_PREFACE, tls=tls) for tls in (False, True)))
    for scheme, reply in zip(("grpc", "grpcs"), replies, strict=True):
        if _HTTP2.match(reply or b""):
            rest = endpoint.address.partition("://")[2]
            return f"{scheme}://{rest}" if endpoint.port else f"{endpoint.address}?protocol=grpc"
    return ""


def _mismatch_message(protocol: str) -> str:
    return f"the server speaks {protocol}, not rpcfw; use the address that `rpcfw run` printed"


def _protocol(reply: bytes) -> str:
    """Identify a protocol from the start of a response. Returns an empty string for an empty response."""
    if not reply:
        return ""
    if reply.startswith(b"HTTP/"):
        if b"MongoDB" in reply:
            return "MongoDB's protocol"
        server = re.search(rb"^server: *([ -~]{1,40})", reply, re.IGNORECASE | re.MULTILINE)
        return f"HTTP ({server[1].decode().strip()})" if server else "HTTP"
    if _HTTP2.match(reply):
        return "HTTP/2 (such as gRPC)"
    if _MYSQL.match(reply):
        return "MySQL's protocol"
    known = next((name for begin, name in _BEGINNINGS if reply.startswith(begin)), "")
    return known or f"an unknown protocol (response starts with {reply[:16]!r})"


async def _probe_http(endpoint: Endpoint, *, tls: bool) -> bytes | None:
    """Return the reply to an HTTP request, or the reply of the native protocol if the port serves that too."""
    reply = await _probe(endpoint, _HTTP, tls=tls)
    if reply and reply.startswith(b"HTTP/") and _RPCFW_HTTP.search(reply):
        native = await _probe(endpoint, _INVALID_HANDSHAKE, tls=tls)
        if not (native or b"").startswith(b"HTTP/"):
            # The HTTP reply has already identified rpcfw, so report that even if the second probe got no reply.
            return native or _RPCFW
    return reply


async def _probe(endpoint: Endpoint, request: bytes, *, tls: bool = False) -> bytes | None:
    """Send `request` over a new connection and return the first bytes of the reply, or None if connecting fails."""
    if endpoint.scheme == "unix" and sys.platform == "win32":
        return None
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT) if tls else None
    if context is not None:
        context.check_hostname = False  # this connection only identifies the protocol
        context.verify_mode = ssl.CERT_NONE
        if request is _HTTP2_PREFACE:
            context.set_alpn_protocols(["h2"])
    host = endpoint.host if tls else None
    connected = False
    try:
        async with asyncio.timeout(TIMEOUT_S):
            if endpoint.scheme == "unix":
                opening = asyncio.open_unix_connection(endpoint.path, ssl=context, server_hostname=host)
            else:
                opening = asyncio.open_connection(
                    endpoint.host, endpoint.port, ssl=context, server_hostname=host
                )
            reader, writer = await opening
            connected = True
            try:
                writer.write(request)
                return await reader.read(_MAX_BYTES)
            finally:
                # A clean TLS shutdown may read an alert, which OpenSSL would then report on an unrelated connection.
                writer.transport.abort()
    except ssl.SSLError as error:
        # An alert proves that the server uses TLS, although it may require a certificate or another TLS version. It
        # therefore counts as a connection with an empty reply.
        is_alert = "ALERT" in (error.reason or "")
        return b"" if is_alert else None
    except (OSError, TimeoutError):
        return b"" if connected else None
