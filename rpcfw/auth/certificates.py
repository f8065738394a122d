"""ClientCertificates: identifies services by their certificates for mutual TLS."""

from __future__ import annotations

import math
import ssl
from collections.abc import Iterable, Mapping
from typing import Any

from rpcfw._core.call import Call
from rpcfw._core.checks.arguments import check_mapping
from rpcfw._core.principal import Principal


class ClientCertificates:
    """Identifies callers by their certificates, which the server's ``ca`` must have signed: see `TlsConfig`.

        ClientCertificates({"spiffe://shop/cart": ["reader"]})

    The caller's name is the first of these in its certificate: a URI, such as a SPIFFE id; a DNS name; the common name
    of the subject. ``claims`` has all of them, as ``uris``, ``dns``, ``common_name`` and ``subject``. When a call also
    has a token, the token decides.

    Args:
        roles: by the names of callers. Others have no role.
    """

    def __init__(self, roles: Mapping[str, Iterable[str]] | None = None) -> None:
        check_mapping(roles or {}, "roles", '{"spiffe://shop/cart": ["reader"]}')
        self._roles: dict[str, frozenset[str]] = {}
        for name, given in (roles or {}).items():
            if isinstance(given, str):
                raise TypeError(f"roles[{name!r}]={given!r} is one text: write [{given!r}]")
            self._roles[name] = frozenset(given)

    def __call__(self, call: Call) -> Principal | None:
        """The owner of the certificate of a call's connection."""
        certificate = call.server_context.certificate if call.server_context is not None else None
        if not certificate or "authorization" in call.metadata:
            return None
        claims = _names_in(certificate)
        name = next(iter([*claims["uris"], *claims["dns"]]), claims["common_name"])
        if not name or (
            name == claims["common_name"] and "://" in name
        ):  # a common name must not pass for a URI
            return None
        ends = certificate.get("notAfter")
        expires_at = math.inf if ends is None else float(ssl.cert_time_to_seconds(ends))
        return Principal(name, self._roles.get(name, frozenset()), claims, expires_at)


def _names_in(certificate: Mapping[str, Any]) -> dict[str, Any]:
    """The names in a certificate, which has the form of `ssl.SSLSocket.getpeercert`."""
    subject = {name: value for part in certificate.get("subject", ()) for name, value in part}
    alternatives = certificate.get("subjectAltName", ())
    return {
        "uris": [value for kind, value in alternatives if kind == "URI"],
        "dns": [value for kind, value in alternatives if kind == "DNS"],
        "common_name": subject.get("commonName", ""),
        "subject": subject,
    }
