"""A registration, which says that one server offers one service, and its form in JSON.

Anybody with access to a registry may write to it, so registrations are validated and bounded here, and never say whom
to trust. TLS proves who a server is.
"""

from __future__ import annotations

import dataclasses
from types import MappingProxyType
from typing import Any

import msgspec

from rpcfw._core.endpoint import NETWORK_SCHEMES, Endpoint

MAX_REGISTRATION_BYTES = 4096
"""The longest registration that is accepted from a registry, as JSON."""
MAX_LABELS = 32
FORMAT = 1
"""The format that entries are written in. An entry without a number has format 0."""
_TLS_LABELS = frozenset({"ca", "cert", "key", "verify_client", "hostname"})
"""Labels that name files of one host or whom to trust. They are neither written to a registry nor read from one."""


@dataclasses.dataclass(frozen=True, slots=True, eq=False)
class Registration:
    """One service at one endpoint. Two are equal when all their fields are, the endpoint's labels and weight included.

    Attributes:
        service: the service's name.
        endpoint: where it is, with its weight and labels (zone, tag).
        version: of the service.
        instance: identifies this run of the server; it changes with a restart.
        started_at: when the server started, in seconds since 1970; 0 when not known. It is for display: nothing is
            decided by it.
        priority: all calls go to the reachable servers with the lowest number. Only DNS has priorities; other
            registries drop them.
    """

    service: str
    endpoint: Endpoint
    version: str = "1.0"
    instance: str = ""
    started_at: float = 0.0
    priority: int = 0

    @property
    def key(self) -> str:
        """The key of the entry in a registry: a server has one entry for each service and endpoint."""
        return f"{self.service}/{self.endpoint.address}"

    def _facts(self) -> tuple[Any, ...]:
        return (self.service, str(self.endpoint), self.version, self.instance, self.started_at, self.priority)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Registration) and self._facts() == other._facts()

    def __hash__(self) -> int:
        return hash(self._facts())

    def to_json(self) -> bytes:
        """The form in which registries store it, without labels that name files of this host."""
        import orjson  # imported here, so that programs without a registry do not load it

        entry = {
            "service": self.service,
            "endpoint": str(public(self.endpoint)),
            "version": self.version,
            "instance": self.instance,
            "started_at": self.started_at,
            "format": FORMAT,
        }
        try:
            return orjson.dumps(entry)
        except orjson.JSONEncodeError:
            # msgspec accepts integers over 64 bits, and raises ValueError for lone surrogates.
            return msgspec.json.encode(entry)

    @classmethod
    def from_json(cls, data: bytes | str) -> Registration:
        """Parse a stored registration. Raises ValueError that says what is wrong with it."""
        if len(data) > MAX_REGISTRATION_BYTES:
            raise ValueError(f"a registration of {len(data):,} bytes is over {MAX_REGISTRATION_BYTES:,}")
        try:
            wire = msgspec.json.decode(data, type=_Wire)
        except (msgspec.MsgspecError, UnicodeDecodeError) as error:
            raise ValueError(f"not a registration: {error}") from None
        if wire.format > FORMAT:
            raise ValueError(
                f"a registration written by a newer rpcfw: its format is {wire.format}, and this version reads up to "
                f"{FORMAT}; update rpcfw"
            )
        if not wire.service:
            raise ValueError("not a registration: it names no service")
        endpoint = Endpoint.parse(wire.endpoint)
        if len(endpoint.labels) > MAX_LABELS:
            raise ValueError(f"{endpoint.address} has {len(endpoint.labels)} labels, more than {MAX_LABELS}")
        return cls(wire.service, public(endpoint), wire.version, wire.instance, wire.started_at)


class _Wire(msgspec.Struct):
    service: str
    endpoint: str
    version: str = "1.0"
    instance: str = ""
    started_at: float = 0.0
    format: int = 0


def public(endpoint: Endpoint) -> Endpoint:
    """The endpoint without the labels in `_TLS_LABELS`."""
    if _TLS_LABELS.isdisjoint(endpoint.labels):
        return endpoint
    kept = {name: value for name, value in endpoint.labels.items() if name not in _TLS_LABELS}
    return dataclasses.replace(endpoint, labels=MappingProxyType(kept))


def from_network(data: bytes | str) -> Registration:
    """`Registration.from_json` for untrusted data: only accepts endpoints on a network.

    Raises ValueError for others: an entry must not direct clients to a socket file of their own host.
    """
    registration = Registration.from_json(data)
    if registration.endpoint.scheme not in NETWORK_SCHEMES:
        raise ValueError(f"{registration.endpoint.address} is not an address on a network")
    return registration
