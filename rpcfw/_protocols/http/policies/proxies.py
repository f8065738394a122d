"""Reads the caller's address and scheme from the headers of trusted reverse proxies."""

import functools
import ipaddress
import re
from collections.abc import Mapping, Sequence
from typing import Final, NamedTuple

from rpcfw._protocols.http.exchange import Exchange

_Address = ipaddress.IPv4Address | ipaddress.IPv6Address
_HOP: Final = re.compile(r"\[([0-9a-f:.]{2,45})\](?::[0-9]+)?|([0-9.]{7,15}):[0-9]+|([0-9a-f:.]{2,45})")
"""An entry of X-Forwarded-For: ``[IPv6]`` with an optional port, ``IPv4:port``, or a bare address."""
_MAX_HOPS: Final = 16


class Forwarded(NamedTuple):
    """The caller's address and scheme. Each is empty unless a trusted proxy has reported it."""

    peer: str = ""
    scheme: str = ""


class TrustedProxies:
    """The proxies whose ``X-Forwarded-For`` and ``X-Forwarded-Proto`` headers apply.

    Other headers, such as ``Forwarded``, are ignored, because most proxies pass them on from the caller unchanged.
    """

    def __init__(self, proxies: Sequence[str]) -> None:
        if isinstance(proxies, str):
            raise TypeError(f"trusted_proxies must be a list; use trusted_proxies=[{proxies!r}]")
        self._trusts_any = "*" in proxies
        self._trusts_unix = "unix" in proxies
        try:
            self._networks = [
                ipaddress.ip_network(str(each)) for each in proxies if each not in ("*", "unix")
            ]
        except ValueError as error:
            raise ValueError(
                f"invalid value in trusted_proxies: {error}; expected a value such as '10.0.0.0/8', 'unix' or '*'"
            ) from None
        if any(not network.prefixlen for network in self._networks):
            raise ValueError(
                "a /0 network in trusted_proxies would let callers choose their address; use '*' instead"
            )
        self._parse = functools.lru_cache(maxsize=1024)(self._parse_host)

    def apply(self, exchange: Exchange) -> None:
        """Set the forwarded address and scheme of a request, if it comes from a trusted proxy."""
        peer, scheme = self.forwarded(exchange.peer, exchange.headers)
        exchange.forwarded_peer = peer or exchange.forwarded_peer
        exchange.forwarded_scheme = scheme or exchange.forwarded_scheme

    def forwarded(self, peer: str, headers: Mapping[str, str]) -> Forwarded:
        """Return the caller that the headers of a request name, if its direct peer is a trusted proxy."""
        # A peer looks like "10.0.0.1:5000", followed by " (CN=ada)" if it has a certificate.
        host, is_trusted = self._parse(peer.partition(" ")[0].rpartition(":")[0])
        is_unix_socket = not host  # the peer has no IP address
        if not (is_trusted or self._trusts_any or (self._trusts_unix and is_unix_socket)):
            return Forwarded()
        header = headers.get("x-forwarded-for", "").lower()
        hops = header.rsplit(",", _MAX_HOPS) if header else []
        caller = ""
        hops_read = 0
        # Each proxy appends its own peer, so the last untrusted entry is the caller. Earlier ones may be forged.
        for hop in reversed(hops):
            hops_read += 1
            found = _HOP.fullmatch(hop.strip())
            # Exactly one group of `_HOP` matches, and holds the address. `or 0` is only for the type checker.
            host, is_trusted = self._parse(found[found.lastindex or 0] if found else "")
            # A peer has the form "host:port", so use 0 as a placeholder for the caller's port.
            caller = f"{host or 'unknown'}:0"
            if not is_trusted:
                break
        schemes = headers.get("x-forwarded-proto", "").lower().rsplit(",", _MAX_HOPS)
        # Take the scheme at the caller's position from the end, or the first one if the proxies have sent fewer.
        scheme = schemes[-(hops_read or 1) :][0].strip()
        return Forwarded(caller, scheme if scheme in ("http", "https") else "")

    def _parse_host(self, host: str) -> tuple[str, bool]:
        """Return the canonical form of an IP address or an empty string, and whether it is trusted."""
        try:
            address: _Address = ipaddress.ip_address(host)
        except ValueError:
            return "", False
        address = getattr(address, "ipv4_mapped", None) or address
        return str(address), any(address in network for network in self._networks)
