"""Name resolution for the simulated network.

Names are looked up among the hosts of a `Medium`, never in real DNS. Only IPv4 is supported.
"""

from __future__ import annotations

import ipaddress
import socket
from collections.abc import Sequence
from typing import Any

from rpcfw.testing._network.medium import Medium
from rpcfw.testing._network.ports import ANY_ADDRESS
from rpcfw.testing._network.stack import LOOPBACK_ADDRESS
from rpcfw.testing._network.tcp import Address

AddressInfo = tuple[int, int, int, str, Address]


class Resolver:
    """Resolves host names and addresses on one simulated network."""

    def __init__(self, medium: Medium) -> None:
        self._medium = medium

    def resolve(self, host: str | bytes | None, *, passive: bool = False) -> str:
        """Return the address of a name. Raises `socket.gaierror` if it is unknown.

        Args:
            passive: resolve for a listener, where an empty name means the wildcard address instead of loopback.
        """
        name = host.decode("idna") if isinstance(host, bytes) else host
        if not name:
            return ANY_ADDRESS if passive else LOOPBACK_ADDRESS
        name.encode("idna")  # raises UnicodeError for names that are not valid
        if name == "localhost":
            return LOOPBACK_ADDRESS
        if name in self._medium.hosts:
            return self._medium.hosts[name].address
        if not is_address(name):
            raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
        if ":" in name:
            raise _only_ipv4()
        return name

    def getaddrinfo(
        self, host: str | bytes | None, port: str | int | None, /, **options: Any
    ) -> list[AddressInfo]:
        """Resolve a name like `socket.getaddrinfo`. Supports `family`, `type`, `proto` and `flags`."""
        check_family(options)
        address = self.resolve(host, passive=bool(options.get("flags", 0) & socket.AI_PASSIVE))
        name = address, port_number(port)
        kinds = [
            (socket.SOCK_STREAM, socket.IPPROTO_TCP),
            (socket.SOCK_DGRAM, socket.IPPROTO_UDP),
        ]
        wanted, proto = options.get("type", 0), options.get("proto", 0)
        return [
            (socket.AF_INET, kind, protocol, "", name)
            for kind, protocol in kinds
            if wanted in (0, kind) and proto in (0, protocol)
        ]

    def getnameinfo(self, sockaddr: Sequence[Any], flags: int = 0) -> tuple[str, str]:
        """Return the host name and port of an address, like `socket.getnameinfo`.

        If the host is unknown or `NI_NUMERICHOST` is set, the IP address is returned in place of the name.
        """
        address, port = str(sockaddr[0]), str(sockaddr[1])
        if flags & socket.NI_NUMERICHOST:
            return address, port
        named = {host.address: host.name for host in self._medium.hosts.values()}
        return (named | {LOOPBACK_ADDRESS: "localhost"}).get(address, address), port


def check_family(options: dict[str, Any]) -> None:
    """Raise `socket.gaierror` if the requested address family is not IPv4."""
    if options.get("family", 0) not in (socket.AF_UNSPEC, socket.AF_INET):
        raise _only_ipv4()


def port_number(port: str | int | None) -> int:
    """Convert a port to an integer. Raises `ValueError` or `OverflowError` if it is invalid."""
    number = int(port or 0)
    if not 0 <= number <= 65_535:
        raise OverflowError(f"port must be between 0 and 65535, got {number}")
    return number


def is_address(name: str) -> bool:
    """Return whether the string is an IPv4 or IPv6 address."""
    try:
        ipaddress.ip_address(name)
    except ValueError:
        return False
    return True


def _only_ipv4() -> socket.gaierror:
    return socket.gaierror(socket.EAI_FAMILY, "the simulated network supports IPv4 only")
