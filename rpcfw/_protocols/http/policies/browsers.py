"""Protects a server from other websites that its users visit: the Host check, cross-site requests and CORS.

A browser asks for permission with a *preflight* request before most cross-site requests, but not before it posts a
form or plain text. Those requests are checked here instead. A policy is *open* if its origins include ``"*"``.
"""

import functools
import ipaddress
import re
from collections.abc import Sequence
from typing import Final

from rpcfw._core.failures.public import with_advice
from rpcfw._protocols.http.encodings import FORMS, parse_content_type
from rpcfw._protocols.http.errors import HttpError, send_error
from rpcfw._protocols.http.exchange import Exchange

_ORIGIN: Final = re.compile(
    r"\*|[a-z][a-z0-9+.-]*://([a-z0-9.:_\[\]-]+|(\*|[\w-]+\*[\w-]*|\*[\w-]+)((\.[\w-]+){2,}|\.localhost)(:\d+)?)(:\*)?"
)
"""Matches "*" or an origin, with wildcards as in `http://localhost:*` or `https://pr-*.shop.example`."""
_HOST: Final = re.compile(r"\*|(\*\.)?[a-z0-9._-]+")
_MATCHES_NOTHING: Final = "(?!)"
_SENT_WITHOUT_PREFLIGHT: Final = ("", "text/plain", *FORMS)
_AUTOMATIC_AUTH_SCHEMES: Final = ("basic", "digest", "negotiate", "ntlm")
"""The authentication schemes whose credentials a browser adds on its own, like cookies."""
CHECKED_HEADERS: Final = ("host", "origin", "sec-fetch-site", "content-type")
"""The headers that `BrowserPolicy.check` reads, apart from credentials and those of a preflight request."""


class BrowserPolicy:
    """Rejects requests that a browser makes on behalf of an untrusted website, and answers CORS preflight requests.

    Args:
        cors_origins: The origins that may call the server from a browser.
        allowed_hosts: The names that the Host header may contain.
        credentials: Whether the origins may send cookies.
        is_mcp: Whether to reject every other origin, as MCP requires, even if a browser would ask for permission.

    Raises:
        ValueError: An origin or a host is invalid.
    """

    def __init__(
        self,
        cors_origins: Sequence[str],
        allowed_hosts: Sequence[str],
        credentials: bool,
        *,
        is_mcp: bool = False,
    ) -> None:
        self._is_mcp = is_mcp
        self._protocol_name = "Mcp" if is_mcp else "Http"
        self._origins = _checked(cors_origins, "cors_origins", _ORIGIN, "https://shop.example")
        self._hosts = _checked(allowed_hosts, "allowed_hosts", _HOST, "api.shop.example")
        if credentials and ("*" in self._origins or not self._origins):
            raise ValueError(
                "cors_credentials requires a list of trusted origins in cors_origins, without '*'"
            )
        self._credentials = credentials
        patterns = [_origin_pattern(each) for each in self._origins - {"*"}]
        self._is_listed = re.compile("|".join(patterns) or _MATCHES_NOTHING).fullmatch
        self._allows_host = functools.lru_cache(maxsize=16)(self._check_host)

    def with_defaults(self, other: BrowserPolicy) -> BrowserPolicy:
        """Return a policy that takes the origins and the hosts that another one names, unless this one has its own."""
        origins = self._origins or other._origins - {"*"}
        hosts = self._hosts or other._hosts - {"*"}
        credentials = self._credentials if self._origins else other._credentials
        return BrowserPolicy([*origins], [*hosts], credentials, is_mcp=self._is_mcp)

    def allows(self, exchange: Exchange) -> bool:
        """Return whether the application should handle a request. If not, a response has already been sent."""
        try:
            self.check(exchange)
        except HttpError as error:
            send_error(exchange, error)
            return False
        if _is_preflight(exchange):
            exchange.respond(204, _preflight_headers(exchange), b"")
            return False
        return True

    def check(self, exchange: Exchange) -> None:
        """Set the CORS headers of a request's response. Raises HttpError if its host or origin is not allowed."""
        host = exchange.headers.get("host", "localhost")
        if (self._hosts or exchange.is_loopback) and not self._allows_host(host):
            fix = f"add it to {self._protocol_name}(allowed_hosts=[...]) or pass --allowed-host"
            raise with_advice(HttpError(403, f"the host {host!r:.100} is not allowed"), fix)
        if self._origins:
            exchange.extra_headers = [("vary", "Origin")]
        if _is_from_browser(exchange):
            self._check_origin(exchange)

    def _check_origin(self, exchange: Exchange) -> None:
        origin = exchange.headers.get("origin", "null").lower()
        is_open = "*" in self._origins
        is_listed = self._is_listed(origin)
        if not is_listed and self._denies(exchange, origin, is_open):
            fix = f"add it to {self._protocol_name}(cors_origins=[...]) or pass --cors-origin"
            raise with_advice(HttpError(403, f"the origin {origin!r:.100} is not allowed"), fix)
        if is_open or is_listed:
            exchange.has_credentials = self._credentials
            exchange.extra_headers = [
                *exchange.extra_headers,
                ("access-control-allow-origin", "*" if is_open else origin),
                ("access-control-allow-credentials", "true")
                if self._credentials
                else ("access-control-expose-headers", "*"),
            ]

    def _denies(self, exchange: Exchange, origin: str, is_open: bool) -> bool:
        """Return whether to reject a request from an origin that is not listed."""
        if _is_preflight(exchange):
            return not is_open
        if self._is_mcp and "origin" in exchange.headers and not is_open:
            host = origin.partition("://")[2]
            # After DNS rebinding, an attacker's origin also equals the Host header, so the host must be allowed too.
            is_own = host == exchange.headers.get("host", "").lower() and self._allows_host(host)
            # With `has_credentials`, a parent ASGI application must list the origin, and its "*" does not count.
            if not (is_own or exchange.parent_allows(origin, has_credentials=True)):
                return True
        return _is_forged(exchange, origin, is_open)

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


def _origin_pattern(origin: str) -> str:
    """Return the regex for an origin. ``:*`` matches any port or none, and another ``*`` matches within one label."""
    return re.escape(origin).replace(r":\*", "(:[0-9]+)?").replace(r"\*", "[a-z0-9_-]+")


def _is_from_browser(exchange: Exchange) -> bool:
    return "origin" in exchange.headers or "sec-fetch-site" in exchange.headers


def _is_preflight(exchange: Exchange) -> bool:
    asks_permission = exchange.method == "OPTIONS" and "access-control-request-method" in exchange.headers
    return asks_permission and _is_from_browser(exchange)


def _checked(values: Sequence[str], name: str, pattern: re.Pattern[str], example: str) -> frozenset[str]:
    if isinstance(values, str):
        raise TypeError(f"{name} must be a list; use {name}=[{values!r}]")
    for value in values:
        if not isinstance(value, str) or not pattern.fullmatch(value.lower().removesuffix("/")):
            raise ValueError(
                f"invalid value {value!r} in {name}; expected '*' or a value such as {example!r}"
            )
    return frozenset(value.lower().removesuffix("/") for value in values)


def check_untyped_body(exchange: Exchange) -> None:
    """Raise HttpError for a possibly forged cross-site request to a route that ignores Content-Type.

    `ProtoCall` reads a body of any type as JSON. A browser posts plain text without a preflight request, so such a
    body needs the same check as a form.
    """
    # Only an open policy needs this check. Any other has already rejected such a request in `allows`.
    is_open = ("access-control-allow-origin", "*") in exchange.extra_headers
    if is_open and _is_forged(
        exchange, exchange.headers.get("origin", "null").lower(), is_open=True, as_form=True
    ):
        raise HttpError(
            403, "a cross-site request with credentials requires 'Content-Type: application/json'"
        )


def _is_forged(exchange: Exchange, origin: str, is_open: bool, as_form: bool = False) -> bool:
    """Return whether an untrusted site may have made a browser send a request that modifies data."""
    headers = exchange.headers
    media_type = parse_content_type(headers.get("content-type", ""))[0]
    # Only a POST that needs no preflight request and comes from another origin can be forged.
    if (
        exchange.method != "POST"
        or media_type not in _SENT_WITHOUT_PREFLIGHT
        or headers.get("sec-fetch-site") in ("same-origin", "none")
        or origin.partition("://")[2] == headers.get("host", "").lower()
    ):
        return False
    is_form = as_form or media_type in FORMS
    scheme = headers.get("authorization", "").partition(" ")[0].lower()
    if scheme and scheme not in _AUTOMATIC_AUTH_SCHEMES:
        return False  # the header required a preflight request
    # Let plain text or an untyped body pass if the policy is open or the request names no origin. JSON routes reject
    # these bodies with 415, and routes that read any body call `check_untyped_body`. Forms get no such exemption,
    # because form routes read them.
    if not is_form and (is_open or "origin" not in headers):
        return False
    has_credentials = bool(scheme or "cookie" in headers or exchange.certificate)
    if is_open and not has_credentials:
        return False  # "*" allows anonymous requests from every site
    return not exchange.parent_allows(origin, has_credentials)


def _preflight_headers(exchange: Exchange) -> list[tuple[str, str]]:
    names = re.findall(r"[\w-]+", exchange.headers.get("access-control-request-headers", ""), re.ASCII)
    return [
        ("access-control-allow-methods", "GET, HEAD, POST, PUT, PATCH, DELETE"),
        ("access-control-allow-headers", ", ".join(names)),
        ("access-control-max-age", "600"),
    ]
