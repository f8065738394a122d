"""Converts between registrations and DNS records.

All services share the DNS-SD type `_rpcfw._tcp.local.`, and the TXT record holds the service name, because type names
are limited to 15 characters. Instance labels are hashes, also because of length limits. Records are untrusted, so they
are parsed strictly and limited in size. A server's address comes only from its SRV and address records.

See RFC 6763, sections 6 (TXT) and 7 (names), and RFC 6762, section 10 (TTLs).
"""

import dataclasses
import hashlib
import ipaddress
import math
from types import MappingProxyType
from urllib.parse import quote, unquote

from rpcfw._core.endpoint import NETWORK_SCHEMES, Endpoint
from rpcfw.registry.registration import MAX_LABELS, Registration, public

PORT = 5353
TYPE = "_rpcfw._tcp.local."
MARK = b"\x06_rpcfw"
"""The DNS encoding of the service type's label, which appears in every relevant packet."""
RESPONSE_FLAG = 0x80
"""The bit in the third byte of a DNS packet that marks a response. The first two bytes are the query ID."""
MAX_TXT_BYTES = 1300
"""Maximum TXT size, chosen so that all records of a registration fit in one packet (RFC 6763, section 6.2)."""
_MAX_STRING_BYTES = 255
_LABEL_PREFIX = "l."
"""The prefix that distinguishes an endpoint's labels from the fields in a TXT record."""
_FIELDS = frozenset(
    {"txtvers", "group", "service", "version", "instance", "started", "scheme", "weight", "queryport"}
)

Address = ipaddress.IPv4Address | ipaddress.IPv6Address
Destination = tuple[Address, int] | None
"""The host and the port to send a query to, or `None` for multicast."""


def label_of(owner: str, key: str) -> str:
    """Return a registration's unique DNS label, which is a 16-character hash."""
    return hashlib.blake2s(f"{owner} {key}".encode(), digest_size=8).hexdigest()


def txt_of(registration: Registration, group: str, query_port: int = 0) -> bytes:
    """Encode a registration as a TXT record, or raise `ValueError` if it is too large.

    `query_port` is the UDP port on which only this process receives queries. It is omitted if there is no room for it.
    """
    endpoint = public(registration.endpoint)
    fields = {
        "txtvers": "1",
        "group": group,
        "service": registration.service,
        "version": registration.version,
        "instance": registration.instance,
        "started": repr(registration.started_at),
        "scheme": endpoint.scheme,
        "weight": str(endpoint.weight),
        **{_LABEL_PREFIX + quote(name, safe=""): value for name, value in endpoint.labels.items()},
    }
    data = bytearray()
    for name, value in fields.items():
        string = f"{name}={value}".encode()
        if len(string) > _MAX_STRING_BYTES:
            raise ValueError(
                f"{registration.key}: the TXT record entry {name.removeprefix(_LABEL_PREFIX)!r} is {len(string)} "
                f"bytes, which exceeds the limit of {_MAX_STRING_BYTES} bytes; use a shorter name or value"
            )
        data += bytes([len(string)]) + string
    if len(data) > MAX_TXT_BYTES:
        raise ValueError(
            f"the TXT record for {registration.key} is {len(data):,} bytes, "
            f"which exceeds the limit of {MAX_TXT_BYTES:,} bytes; use fewer or shorter labels"
        )
    optional = f"queryport={query_port}".encode()
    if query_port and len(data) + len(optional) < MAX_TXT_BYTES:
        data += bytes([len(optional)]) + optional
    return bytes(data)


def query_ports_in(txt: bytes) -> set[int]:
    """Return the UDP ports on which the sender of a valid TXT record may receive unicast queries."""
    fields, _ = _parse_txt(txt)
    own = fields.get("queryport", "")
    if own.isdecimal() and 0 < int(own) < 65536:
        return {PORT, int(own)}
    return {PORT}


def registration_of(txt: bytes, address: Address, port: int, group: str) -> Registration | None:
    """Parse a registration from a TXT record and an address. Return `None` if it belongs to another group.

    Raises:
        ValueError: If the record is invalid.
    """
    fields, labels = _parse_txt(txt)
    if fields.get("txtvers") != "1":
        raise ValueError(
            f"unsupported TXT record version {fields.get('txtvers')!r} (expected '1'); the record was written by a "
            "newer version of rpcfw or by another program"
        )
    if fields.get("group", "") != group:
        return None
    service, scheme = fields.get("service", ""), fields.get("scheme", "")
    if not service:
        raise ValueError("the service name is missing")
    if scheme not in NETWORK_SCHEMES:
        raise ValueError(f"unsupported scheme {scheme!r}; expected one of {', '.join(NETWORK_SCHEMES)}")
    if not 0 < port < 65536:
        raise ValueError(f"{port} is not a valid port")
    weight = fields.get("weight", "100")
    if not weight.isascii() or not weight.isdigit() or len(weight) > 9:
        raise ValueError(f"weight must be a non-negative integer of at most 9 digits, got {weight!r}")
    started_at = float(fields.get("started", "0"))
    if not math.isfinite(started_at):
        raise ValueError(f"{started_at} is not a valid start time")
    endpoint = Endpoint(scheme, str(address), port, weight=int(weight), labels=MappingProxyType(labels))
    return Registration(
        service, public(endpoint), fields.get("version", "1.0"), fields.get("instance", ""), started_at
    )


def _parse_txt(txt: bytes) -> tuple[dict[str, str], dict[str, str]]:
    """Return the fields and endpoint labels of a TXT record, in which each `name=value` follows its length byte."""
    if len(txt) > MAX_TXT_BYTES:
        raise ValueError(
            f"the TXT record is {len(txt):,} bytes, which exceeds the limit of {MAX_TXT_BYTES:,} bytes"
        )
    fields: dict[str, str] = {}
    labels: dict[str, str] = {}
    at = 0
    while at < len(txt):
        end = at + 1 + txt[at]
        if end > len(txt):
            raise ValueError("the TXT record is truncated")
        name, equals, value = txt[at + 1 : end].decode().partition("=")
        at = end
        if not equals:
            continue  # ignore flags, which this version does not use
        if name.startswith(_LABEL_PREFIX):
            into, name = labels, unquote(name.removeprefix(_LABEL_PREFIX))
        elif name in _FIELDS:
            into = fields
        else:
            continue
        if name in into:
            raise ValueError(f"duplicate key {name!r} in the TXT record")
        into[name] = value
    if len(labels) > MAX_LABELS:
        raise ValueError(f"the TXT record has {len(labels)} labels, but the limit is {MAX_LABELS}")
    return fields, labels


@dataclasses.dataclass(slots=True)
class Parts:
    """The parts of a registration that have been received so far: its TXT record, port and addresses."""

    txt: bytes | None = None
    port: int = 0
    addresses: tuple[Address, ...] = ()

    @property
    def complete(self) -> bool:
        """Whether the registration's TXT record, port and address have all been received."""
        return self.txt is not None and bool(self.port) and bool(self.addresses)


@dataclasses.dataclass(slots=True)
class Announcement:
    """The DNS records for a single registration, as received in one packet."""

    parts: Parts = dataclasses.field(default_factory=Parts)
    ttl_s: float = 0.0
    goodbye: bool = False
    source: Address | None = None
    """The address that the packet was sent from."""


def label_in(name: str, suffix: str) -> str:
    """Remove `suffix` from a domain name and return the remaining DNS label.

    Returns an empty string if the name is not a single label followed by `suffix`.
    """
    label = name.removesuffix(suffix)
    return label if label != name and len(label) <= 63 and "." not in label else ""
