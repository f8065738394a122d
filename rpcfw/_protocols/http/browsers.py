"""Protects a server from other websites that its users visit: the Host check, cross-site requests and CORS."""

from __future__ import annotations

import functools
import ipaddress
import re
from collections.abc import Sequence
from typing import Final

from rpcfw._protocols.http.encodings import FORMS, parse_content_type
from rpcfw._protocols.http.errors import HttpError, send_error
from rpcfw._protocols.http.exchange import Exchange

_ORIGIN: Final = re.compile(r"\*|[a-z][a-z0-9+.-]*://[a-z0-9.:_\[\]-]+")
_HOST: Final = re.compile(r"\*|(\*\.)?[a-z0-9._-]+")
_SENT_WITHOUT_PREFLIGHT: Final = ("", "text/plain", *FORMS)


class BrowserPolicy:
    """Rejects requests that a browser makes on behalf of an untrusted website, and answers CORS preflight requests.

    Args:
        cors_origins: The origins that may call the server from a browser.
        allowed_hosts: The names that the Host header may contain.

    Raises:
        ValueError: An origin or a host is invalid.
    """

    def __init__(self, cors_origins: Sequence[str], allowed_hosts: Sequence[str]) -> None:
        self._origins = _checked(cors_origins, "cors_origins", _ORIGIN, "https://shop.example")
        self._hosts = _checked(allowed_hosts, "allowed_hosts", _HOST, "api.shop.example")
        self._allows_host = functools.lru_cache(maxsize=16)(self._check_host)

    def allows(self, exchange: Exchange) -> bool:
        """Return whether the application should handle a request. If not, a response has already been sent."""
        headers = exchange.headers
        if (exchange.is_loopback or self._hosts) and not self._allows_host(headers.get("host", "localhost")):
            fix = "add it to Http(allowed_hosts=[...]) or pass --allowed-host"
            send_error(exchange, HttpError(403, f"the host {headers['host']!r:.100} is not allowed; {fix}"))
            return False
        if self._origins:
            exchange.extra_headers = [("vary", "Origin")]
        if "origin" not in headers:
            return True
        origin, asked = headers["origin"].lower(), headers.get("access-control-request-method")
        is_preflight = exchange.method == "OPTIONS" and asked is not None
        if "*" in self._origins or origin in self._origins:
            allowed = ("access-control-allow-origin", "*" if "*" in self._origins else origin)
            exchange.extra_headers = [
                *exchange.extra_headers,
                allowed,
                ("access-control-expose-headers", "*"),
            ]
            if is_preflight:
                exchange.respond(204, _preflight_headers(exchange), b"")
            return not is_preflight
        if is_preflight or _is_forgeable(exchange, origin):
            fix = "add it to Http(cors_origins=[...]) or pass --cors-origin"
            send_error(exchange, HttpError(403, f"the origin {origin!r:.100} is not allowed; {fix}"))
            return False
        return True

    def _check_host(self, header: str) -> bool:
        """Return whether a Host header is allowed. DNS rebinding needs a name, so IP addresses are always allowed."""
        name = re.sub(r":\d*$", "", header.lower()).strip("[]").removesuffix(".")
        for allowed in ("localhost", "*.localhost", *self._hosts):
            if name == allowed or (allowed[0] == "*" and name.endswith(allowed[1:])):
                return True
        try:
            ipaddress.ip_address(name)
        except ValueError:
            return False
        return True


def _checked(values: Sequence[str], name: str, pattern: re.Pattern[str], example: str) -> frozenset[str]:
    if isinstance(values, str):
        raise TypeError(f"{name} must be a list; use {name}=[{values!r}]")
    for value in values:
        if not isinstance(value, str) or not pattern.fullmatch(value.lower().removesuffix("/")):
            raise ValueError(
                f"invalid value {value!r} in {name}; expected '*' or a value such as {example!r}"
            )
    return frozenset(value.lower().removesuffix("/") for value in values)


def _is_forgeable(exchange: Exchange, origin: str) -> bool:
    """Return whether a request comes from another site, can modify data, and was sent without a preflight request."""
    headers = exchange.headers
    return (
        exchange.method == "POST"
        and parse_content_type(headers.get("content-type", ""))[0] in _SENT_WITHOUT_PREFLIGHT
        and "authorization" not in headers
        and headers.get("sec-fetch-site") not in ("same-origin", "none")
        and origin.partition("://")[2] != headers.get("host", "").lower()
    )


def _preflight_headers(exchange: Exchange) -> list[tuple[str, str]]:
    names = re.findall(r"[\w-]+", exchange.headers.get("access-control-request-headers", ""), re.ASCII)
    return [
        ("access-control-allow-methods", "GET, HEAD, POST, PUT, PATCH, DELETE"),
        ("access-control-allow-headers", ", ".join(names)),
        ("access-control-max-age", "600"),
    ]
