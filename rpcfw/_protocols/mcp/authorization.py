"""Publishes where clients can get a token (RFC 9728), and selects the tools that a caller may use."""

import re
from collections.abc import Collection, Iterable, Sequence
from typing import Any, Final
from urllib.parse import quote, urlsplit

import msgspec

from rpcfw._core.call import Call
from rpcfw._core.interface import MethodSpec
from rpcfw._core.interface.dependencies import warn_once
from rpcfw._core.interface.spec import issuers_of
from rpcfw._core.principal import Principal
from rpcfw._protocols.http.errors import JSON_HEADERS, HttpError, send_error
from rpcfw._protocols.http.exchange import Exchange
from rpcfw._protocols.mcp.tools import Tool
from rpcfw.auth.login import Login, logins_of
from rpcfw.auth.rules import AccessRule
from rpcfw.errors import Code, RpcError

_Callers = dict[tuple[int, str], Principal | RpcError]
"""The first result of authenticating a caller, by the `id` of the `Login` and the name of the service."""
_WELL_KNOWN: Final = "/.well-known/oauth-protected-resource"
_URL: Final = re.compile(r"https?://[\w.:\[\]-]+(/[\w.~%/:@+=-]*)?", re.ASCII)
_SCOPE: Final = re.compile(r"[!#-\[\]-~]+")
"""Printable ASCII without spaces, double quotes and backslashes (RFC 6749, section 3.3)."""
_OPENID_SCOPES: Final = ("openid", "profile", "email", "address", "phone", "offline_access")
"""These scopes request claims or a refresh token from the identity provider, so no tool needs to require them."""


class ProtectedResource:
    """The MCP endpoint as an OAuth resource. See `Mcp` for the arguments.

    Attributes:
        paths: The paths at which clients look for the metadata. Without an authorization server, there are none.
    """

    def __init__(
        self,
        path: str,
        url: str | None,
        servers: Sequence[str],
        scopes: Sequence[str],
        optional_scopes: Sequence[str],
    ) -> None:
        _check([] if url is None else [url], "url", _URL, "https://shop.example/mcp")
        _check(servers, "authorization_servers", _URL, "https://login.shop.example")
        _check(scopes, "scopes", _SCOPE, "orders:read")
        _check(optional_scopes, "optional_scopes", _SCOPE, "orders:read")
        self._path = path
        self._url = url
        self._configured_servers = [*servers]
        self._scopes = [*scopes, *optional_scopes]
        self._optional_scopes = {*optional_scopes, *_OPENID_SCOPES}
        self.paths: set[str] = set()
        self._servers: list[str] = []
        self._middleware: Sequence[Any] = ()

    def attach(self, middleware: Sequence[Any], methods: Iterable[MethodSpec]) -> None:
        """Find the issuers of the tokens that a server accepts. Raises ValueError if an option has no effect."""
        self._middleware = middleware
        logins = [login for method in methods for login in logins_of(middleware, method)]
        verifiers = [each for login in logins for each in getattr(login, "authenticators", ())]
        issuers = [issuer for each in verifiers for issuer in issuers_of(each)]
        self._servers = self._configured_servers or [*filter(_URL.fullmatch, dict.fromkeys(issuers))]
        suffixes = ("", self._path, urlsplit(self._url or "").path.rstrip("/"))
        self.paths = {_WELL_KNOWN + suffix for suffix in suffixes if self._servers}
        if (self._configured_servers or self._scopes) and not logins:
            raise ValueError(
                "Mcp has authorization_servers or scopes, but no tool checks tokens; add Login(...)"
            )
        if self._scopes and not self._servers:
            raise ValueError(
                "Mcp has scopes, but the tokens' issuer is not a URL; pass authorization_servers=[...]"
            )

    def check_scopes(self, methods: Iterable[MethodSpec]) -> None:
        """Raise ValueError for a scope that none of the methods requires, because listing it does not enforce it."""
        required: set[str] = set()
        for method in methods:
            role_groups = [rule.roles for rule in method.markers if isinstance(rule, AccessRule)]
            for login in logins_of(self._middleware, method):
                if isinstance(login, Login):
                    role_groups.extend(login._find_roles(method) or ())  # None for a public method
            for roles in role_groups:
                required.update(roles)
        for scope in self._scopes:
            if scope not in required and scope not in self._optional_scopes:
                raise ValueError(
                    f"Mcp(scopes=...) lists {scope!r}, but a token without it could call every tool; add "
                    f"@requires({scope!r}) to the tools that it protects, or move it to optional_scopes if your "
                    "own code or another service checks it"
                )

    def serve(self, exchange: Exchange) -> None:
        """Respond to a request for the metadata."""
        if exchange.method not in ("GET", "HEAD"):
            send_error(exchange, HttpError(405, "use GET for this path", [("allow", "GET, HEAD")]))
            return
        document = {
            "resource": self._url or f"{self._origin(exchange)}{quote(exchange.root_path)}{self._path}",
            "authorization_servers": self._servers,
            "bearer_methods_supported": ["header"],
        } | ({"scopes_supported": self._scopes} if self._scopes else {})
        exchange.respond(200, JSON_HEADERS, msgspec.json.encode(document))

    def challenge(self, exchange: Exchange, status: int, missing_roles: Sequence[Collection[str]]) -> str:
        """Return the WWW-Authenticate header for a response with status 401 or 403."""
        fields: dict[str, str] = {}
        if status == 401 and "authorization" in exchange.headers:
            fields = {"error": "invalid_token"}
        elif status == 403 and (scopes := self._scopes_for(missing_roles)):
            fields = {"error": "insufficient_scope", "scope": " ".join(scopes)}
        if self._servers:
            # The metadata of https://host/mcp is at `_WELL_KNOWN` + /mcp. An application that is mounted at /api only
            # receives paths below /api, so it uses /api + `_WELL_KNOWN` + its local path. The public URL's path would
            # repeat /api.
            root = quote(exchange.root_path)
            path = urlsplit(self._url).path.rstrip("/") if self._url and not root else self._path
            fields["resource_metadata"] = f"{self._origin(exchange)}{root}{_WELL_KNOWN}{path}"
        return ("Bearer " + ", ".join(f'{name}="{value}"' for name, value in fields.items())).rstrip()

    def _scopes_for(self, missing_roles: Sequence[Collection[str]]) -> list[str]:
        """Return the first listed scope in each group of alternative roles."""
        chosen: list[str] = []
        for roles in missing_roles:
            listed = [scope for scope in self._scopes if scope in roles]
            if listed and listed[0] not in chosen:
                chosen.append(listed[0])
        return chosen

    def _origin(self, exchange: Exchange) -> str:
        if self._url:
            return "://".join(urlsplit(self._url)[:2])
        host = quote(exchange.headers.get("host", "localhost"), ":[]")
        return f"{exchange.forwarded_scheme or exchange.scheme}://{host}"

    async def allowed(self, call: Call, tools: Collection[Tool]) -> list[Tool]:
        """Return the tools that the caller of a listing may use. Raises RpcError if it should authenticate."""
        # The principal has no name if the listing was not authenticated, so there is no result to reuse.
        applied = [*logins_of(self._middleware, call.method)] if call.principal.name else []
        callers: _Callers = {}
        if applied:  # the last `Login` has authenticated the listing itself, so reuse its result
            callers = {(id(applied[-1]), tool.spec.service): call.principal for tool in tools}
        found = []
        authentication_error = None
        for tool in tools:
            try:
                for login in logins_of(self._middleware, tool.spec):
                    await self._admit(login, call, tool.spec, callers)
                found.append(tool)
            except RpcError as error:
                if error.code is Code.UNAUTHENTICATED:
                    authentication_error = error
                elif error.code is not Code.PERMISSION_DENIED:
                    raise
            except (LookupError, ValueError) as error:
                # An authenticator may try to read the tool's arguments, which a listing does not have.
                warn_once(
                    f"MCP hides {tool.spec.path}, because an authenticator raised {type(error).__name__}; "
                    "it must accept a call without arguments"
                )
        if authentication_error is not None:
            if not found:
                raise authentication_error
            # A client with an expired token must renew it, instead of seeing only the public tools.
            if "authorization" in call.metadata and not _is_authenticated(callers):
                raise authentication_error
        return found

    async def _admit(self, login: Any, call: Call, method: MethodSpec, callers: _Callers) -> None:
        """Raise RpcError if a middleware would reject a call of a method.

        A `Login` authenticates once for each service, and again if the caller seems to lack a role, because roles can
        depend on the method.
        """
        call = msgspec.structs.replace(call, method=method)
        key = id(login), method.service
        # A custom `admit` may decide on anything, so its results are not reused.
        if getattr(login.admit, "__func__", None) is not Login.admit:
            await login.admit(call)
            return
        needed = login._find_roles(method)  # groups of alternative roles, or None for a public method
        if needed is None:
            return
        known = callers.get(key)
        if isinstance(known, Principal) and not any(known.roles.isdisjoint(group) for group in needed):
            return
        if isinstance(known, RpcError) and known.code is Code.UNAUTHENTICATED:
            raise known
        try:
            callers.setdefault(key, await login.admit(call))
        except RpcError as error:
            callers.setdefault(key, error)
            raise


def _is_authenticated(callers: _Callers) -> bool:
    """Return whether any `Login` has identified the caller. PERMISSION_DENIED counts, as only a role is missing."""
    return any(
        isinstance(each, Principal) or each.code is Code.PERMISSION_DENIED for each in callers.values()
    )


def _check(values: Sequence[str], name: str, pattern: re.Pattern[str], example: str) -> None:
    if isinstance(values, str):
        raise TypeError(f"{name} must be a list; use {name}=[{values!r}]")
    for value in values:
        if not isinstance(value, str) or not pattern.fullmatch(value):
            raise ValueError(f"invalid value {value!r} in {name}; expected a value such as {example!r}")
