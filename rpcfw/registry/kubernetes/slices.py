"""Converts the EndpointSlices of a Kubernetes Service to registrations. This module does no I/O.

Conditions and duplicates follow "EndpointSlices" in the Kubernetes documentation, and kube-proxy.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Iterable, Mapping
from types import MappingProxyType

import msgspec

from rpcfw._core.endpoint import NETWORK_SCHEMES, Endpoint
from rpcfw.registry.registration import Registration
from rpcfw.registry.remote import TIMEOUT_S

_FAMILIES = {"auto": ("IPv4", "IPv6"), "4": ("IPv4",), "6": ("IPv6",)}


class Metadata(msgspec.Struct, frozen=True, rename="camel"):
    """The metadata of an object or a list, or a reference to an object."""

    name: str = ""
    resource_version: str = ""
    next_page: str = msgspec.field(default="", name="continue")


class _Conditions(msgspec.Struct, frozen=True):
    ready: bool | None = None
    serving: bool | None = None
    terminating: bool | None = None


class _Pod(msgspec.Struct, frozen=True, rename="camel"):
    addresses: list[str]
    conditions: _Conditions = _Conditions()
    target_ref: Metadata = Metadata()
    node_name: str | None = None
    zone: str | None = None


class _Port(msgspec.Struct, frozen=True):
    name: str | None = None
    port: int | None = None
    protocol: str = "TCP"


class EndpointSlice(msgspec.Struct, frozen=True, rename="camel"):
    """Some of a Service's endpoints, with the same address family and ports. A bookmark has only metadata."""

    metadata: Metadata
    address_type: str = ""
    endpoints: list[_Pod] | None = None
    ports: list[_Port] | None = None


@dataclasses.dataclass(frozen=True, slots=True)
class KubernetesOptions:
    """Settings for watching a Service, and for the endpoints that it produces.

    Attributes:
        port: The name of a Service port, or the pods' port number. Defaults to the only port, or the one named `rpc`.
        scheme: The endpoint scheme, such as `tls` or `grpc`.
        family: The address family: `4`, `6`, or `auto` to use IPv6 only if there are no IPv4 addresses.
        labels: The labels to add to all endpoints, such as TLS settings.
        timeout_s: The timeout for a request to the API server.
        watch_s: How often the watch is renewed. A lost connection is detected within `watch_s + timeout_s`.

    Raises:
        ValueError: If a setting is invalid.
    """

    port: str | int = ""
    scheme: str = "tcp"
    family: str = "auto"
    labels: Mapping[str, str] = dataclasses.field(default_factory=lambda: MappingProxyType({}))
    timeout_s: float = TIMEOUT_S
    watch_s: float = 30.0

    def __post_init__(self) -> None:
        if not (0 < self.timeout_s <= 86_400 and 0 < self.watch_s <= 86_400):
            raise ValueError(
                f"timeout_s and watch_s must be positive and at most 86400, got {self.timeout_s} and {self.watch_s}"
            )
        if self.scheme not in NETWORK_SCHEMES:
            raise ValueError(f"scheme must be one of {', '.join(NETWORK_SCHEMES)}, got {self.scheme!r}")
        if self.family not in _FAMILIES:
            raise ValueError(f"family must be one of {', '.join(_FAMILIES)}, got {self.family!r}")
        if str(self.port).lstrip("-").isdecimal() and not 0 < int(self.port) < 65536:
            raise ValueError(f"port must be between 1 and 65535, got {self.port}")


def registrations(
    slices: Iterable[EndpointSlice], options: KubernetesOptions, hostname: str
) -> list[Registration]:
    """Return one registration per usable pod, without a service name. `hostname` is the default name for TLS.

    Raises:
        LookupError: If there are pods, but none has the selected address family and port.
    """
    slices = list(slices)
    filled = sorted((part for part in slices if part.endpoints), key=lambda part: part.metadata.name)
    if not filled:
        return []
    # Use a single family, so that a dual-stack pod does not count twice.
    families = [name for name in _FAMILIES[options.family] if any(p.address_type == name for p in filled)]
    if not families:
        raise LookupError(f"no {' or '.join(_FAMILIES[options.family])} addresses; check its ipFamilies")
    used = [part for part in filled if part.address_type == families[0]]
    empty = [part for part in slices if not part.endpoints]  # they still show which ports the Service has
    ports = [*zip(used, _ports_of(used + empty, options), strict=False)]
    if not any(port for _, port in ports):
        names = {f"{port.name or port.port}/{port.protocol}" for part in filled for port in part.ports or ()}
        raise LookupError(
            f"no port named {options.port or 'rpc'!r} for {options.scheme}://; select one of its ports "
            f"({', '.join(sorted(names)) or 'none'}) with kubernetes://NAMESPACE/SERVICE:PORT"
        )
    shared = {"hostname": hostname} if options.scheme in ("tls", "grpcs") else {}
    found: dict[str, Registration] = {}
    for part, port in ports:
        for pod in part.endpoints or ():
            priority = _priority(pod.conditions)
            if not port or not pod.addresses or priority is None:
                continue
            own = {"zone": pod.zone, "node": pod.node_name, "pod": pod.target_ref.name}
            labels = {**shared, **options.labels, **{name: value for name, value in own.items() if value}}
            endpoint = Endpoint(options.scheme, pod.addresses[0], port, labels=MappingProxyType(labels))
            # A pod can be in several slices while it moves between them. Its best state counts.
            if endpoint.address not in found or priority < found[endpoint.address].priority:
                found[endpoint.address] = Registration("", endpoint, version="", priority=priority)
    return [*found.values()]


def _priority(conditions: _Conditions) -> int | None:
    if conditions.ready is not False:
        return 0
    return 1 if conditions.terminating and conditions.serving is not False else None


def _ports_of(slices: list[EndpointSlice], options: KubernetesOptions) -> list[int | None]:
    """Return each slice's port. A slice omits the Service's ports that its pods do not have."""
    wanted, protocol = str(options.port), "UDP" if options.scheme == "udp" else "TCP"
    tables = [
        {port.name or "": port.port for port in part.ports or () if port.protocol == protocol}
        for part in slices
    ]
    if wanted.isdecimal():
        is_listed = any(int(wanted) in ports.values() for ports in tables)
        return [None if is_listed and int(wanted) not in ports.values() else int(wanted) for ports in tables]
    if wanted:
        return [ports.get(wanted) for ports in tables]
    # A port without a name is a Service's only port, and one with the same number everywhere is being renamed.
    names = {name for ports in tables for name in ports if name}
    is_only = len(names) < 2 or len({number for ports in tables for number in ports.values()}) == 1
    return [
        next(iter(ports.values()), None) if is_only else ports.get("rpc", ports.get("")) for ports in tables
    ]
