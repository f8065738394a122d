"""The security schemes of the OpenAPI document, which are declared by the application or follow from its `Login`."""

import copy
import json
import re
from collections.abc import Mapping, Sequence
from typing import Any, Final

from rpcfw._core.interface import MethodSpec
from rpcfw._protocols.http.schemas.json_schema import Json
from rpcfw.auth import ClientCertificates
from rpcfw.auth.login import Login
from rpcfw.auth.rules import AccessRule

_IMPLIED: Final[Mapping[str, Json]] = {
    "bearer": {"type": "http", "scheme": "bearer"},
    "mutualTLS": {"type": "mutualTLS"},
}
_SCHEME_KEYS: Final = {
    "oauth2": ("flows",),
    "openIdConnect": ("openIdConnectUrl",),
    "http": ("scheme",),
    "apiKey": ("name", "in"),
    "mutualTLS": (),
}
"""The required keys for each type of scheme (OpenAPI 3.1, section 4.8.27)."""
_FLOW_KEYS: Final = {
    "password": ("tokenUrl",),
    "clientCredentials": ("tokenUrl",),
    "authorizationCode": ("authorizationUrl", "tokenUrl"),
    "implicit": ("authorizationUrl",),
}
_EXAMPLE: Final = "{'OAuth2': {'type': 'oauth2', 'flows': {'password': {'tokenUrl': '/token'}}}}"
_ORIGIN: Final = re.compile(r"https?://[A-Za-z0-9.-]+(:[0-9]+)?(?=/|$)")


class Security:
    """Decides which schemes a document lists, and which operations require none.

    Attributes:
        schemes: The security schemes by name. A caller needs any one of them.
    """

    def __init__(
        self, methods: Sequence[MethodSpec], middleware: Sequence[Any], declared: Mapping[str, Json]
    ) -> None:
        self._logins = [layer for layer in middleware if isinstance(layer, Login)]
        implied = {name: _IMPLIED[name] for name in sorted(self._implied_names(methods))}
        self.schemes: dict[str, Json] = copy.deepcopy(dict(declared or implied))

    def _implied_names(self, methods: Sequence[MethodSpec]) -> set[str]:
        if not self._logins:
            return {"bearer" for method in methods if method.marker(AccessRule)}
        return {
            "mutualTLS" if isinstance(authenticator, ClientCertificates) else "bearer"
            for login in self._logins
            for authenticator in login.authenticators
        }

    def is_public(self, method: MethodSpec) -> bool:
        """Return whether a method can be called without credentials."""
        if self._logins:
            return all(login.is_public(method) for login in self._logins)
        rules = [marker for marker in method.markers if isinstance(marker, AccessRule)]
        return bool(rules) and all(rule.is_public for rule in rules)


def checked_schemes(given: Mapping[str, Mapping[str, Any]]) -> dict[str, Json]:
    """Return a copy of the schemes that an application declares. Raises TypeError or ValueError if one is invalid."""
    try:
        schemes: dict[str, Json] = json.loads(json.dumps({name: {**given[name]} for name in given}))
    except TypeError, ValueError:
        raise TypeError(f"security_schemes must be JSON data such as {_EXAMPLE}, got {given!r}") from None
    for name, scheme in schemes.items():
        where = f"security_schemes[{name!r}]"
        if not re.fullmatch(r"[A-Za-z0-9._-]+", name):
            raise ValueError(f"{where}: a name can only contain letters, digits, '.', '-' and '_'")
        _check_keys(where, str(scheme.get("type")), scheme, _SCHEME_KEYS)
        if scheme["type"] == "oauth2":
            _check_flows(where, scheme["flows"])
    return schemes


def _check_flows(where: str, flows: object) -> None:
    """Check the flows of an OAuth2 scheme, and add the empty scopes that OpenAPI requires."""
    if not isinstance(flows, dict) or not all(isinstance(flow, dict) for flow in flows.values()):
        raise ValueError(f"{where}: flows must have an object for each flow, as in {_EXAMPLE}")
    for kind, flow in flows.items():
        _check_keys(where, kind, flow, _FLOW_KEYS)
        flow.setdefault("scopes", {})


def _check_keys(where: str, kind: str, given: Json, required: Mapping[str, Sequence[str]]) -> None:
    if kind not in required:
        raise ValueError(f"{where}: unknown type {kind!r}; use one of {', '.join(required)}")
    for key in required[kind]:
        if not given.get(key):
            raise ValueError(f"{where}: the type {kind!r} requires the key {key!r}")


def provider_origins(schemes: Mapping[str, Json]) -> list[str]:
    """Return the other origins that a browser must contact to obtain a token."""
    urls = [scheme.get("openIdConnectUrl") for scheme in schemes.values()]
    for scheme in schemes.values():
        if scheme["type"] == "oauth2":
            urls += [flow.get("tokenUrl") for flow in scheme["flows"].values()]
    return sorted({found[0] for url in urls if (found := _ORIGIN.match(str(url)))})
