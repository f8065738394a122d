"""An authenticator that identifies callers by their mutual TLS certificates."""

import math
import ssl
from collections.abc import Iterable, Mapping
from typing import Any

from rpcfw._core.call import Call
from rpcfw._core.checks.arguments import check_mapping
from rpcfw._core.principal import Principal


class ClientCertificates:
    """An authenticator that identifies callers by their TLS client certificates.

    The server must require client certificates signed by its ``ca``; see `TlsConfig`. The caller's name is the
    certificate's first URI (such as a SPIFFE ID), or else its first DNS name, or else the subject's common name.
    `Principal.claims` contains all names under the keys ``uris``, ``dns``, ``common_name`` and ``subject``. If a call
    also carries a token, the certificate is ignored.

    Args:
        roles: Maps caller names to their roles. Callers that are not listed have no roles.

    Example:
        ```python
        login = Login(ClientCertificates({"spiffe://shop/cart": ["reader"]}))
        ```
    """

    def __init__(self, roles: Mapping[str, Iterable[str]] | None = None) -> None:
        check_mapping(roles or {}, "roles", '{"spiffe://shop/cart": ["reader"]}')
        self._roles: dict[str, frozenset[str]] = {}
        for name, given in (roles or {}).items():
            if isinstance(given, str):
                raise TypeError(f"roles[{name!r}] must be a list, not a string; use [{given!r}] instead")
            self._roles[name] = frozenset(given)

    def __call__(self, call: Call) -> Principal | None:
        """Identify the caller by its client certificate. Returns None if the call has a token or no certificate."""
        certificate = call.server_context.certificate if call.server_context is not None else None
        if not certificate or "authorization" in call.metadata:
            return None
        claims = _names_in(certificate)
        name = next(iter([*claims["uris"], *claims["dns"]]), claims["common_name"])
        # Do not let a common name impersonate a URI.
        if not name or (name == claims["common_name"] and "://" in name):
            return None
        ends = certificate.get("notAfter")
        expires_at = math.inf if ends is None else float(ssl.cert_time_to_seconds(ends))
        return Principal(name, self._roles.get(name, frozenset()), claims, expires_at)


def _names_in(certificate: Mapping[str, Any]) -> dict[str, Any]:
    """Extract the names from a certificate in the format of `ssl.SSLSocket.getpeercert`."""
    subject = {name: value for part in certificate.get("subject", ()) for name, value in part}
    alternatives = certificate.get("subjectAltName", ())
    return {
        "uris": [value for kind, value in alternatives if kind == "URI"],
        "dns": [value for kind, value in alternatives if kind == "DNS"],
        "common_name": subject.get("commonName", ""),
        "subject": subject,
    }
