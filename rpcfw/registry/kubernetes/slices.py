"""Converts the EndpointSlices of a Kubernetes Service to registrations. This module does no I/O.

Conditions and duplicates follow "EndpointSlices" in the Kubernetes documentation, and kube-proxy.
"""

import dataclasses
from collections import defaultdict
from collections.abc import Collection, Mapping
from types import MappingProxyType

import msgspec

from rpcfw._core.endpoint import NETWORK_SCHEMES, Endpoint, check_scheme_option
from rpcfw.registry.registration import Registration
from rpcfw.registry.remote import TIMEOUT_S
from rpcfw.registry.table import RegistrationTable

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
    addresses: tuple[str, ...]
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
        check_scheme_option(self.scheme, self.labels)
        if self.family not in _FAMILIES:
            raise ValueError(f"family must be one of {', '.join(_FAMILIES)}, got {self.family!r}")
        # Ignore the sign here, so that -1 is rejected rather than treated as the name of a port.
        if str(self.port).lstrip("-").isdecimal() and not 0 < int(self.port) < 65536:
            raise ValueError(f"port must be between 1 and 65535, got {self.port}")


SelectedSlices = Mapping[str, tuple[EndpointSlice, int]]
"""The slices whose pods receive calls, by name, each with the port to call."""


class PodList:
    """The registrations of a Service's pods. An update only converts the pods that have changed.

    Args:
        service: The name of the rpcfw service.
        options: The scheme and the labels of the endpoints.
        hostname: The default name for TLS.
    """

    def __init__(self, service: str, options: KubernetesOptions, hostname: str) -> None:
        self._service = service
        self._scheme = options.scheme
        self._labels = {"hostname": hostname} if options.scheme in ("tls", "grpcs") else {}
        self._labels.update(options.labels)
        self._slices: SelectedSlices = {}
        self._table = RegistrationTable()
        # The registrations for each address. There are several while a pod moves from one slice to another.
        self._candidates = defaultdict[str, list[Registration]](list)

    def update(self, slices: SelectedSlices) -> frozenset[Registration]:
        """Replace the slices, and return one registration for each usable pod."""
        for name in {**self._slices, **slices}:
            if self._slices.get(name) != slices.get(name):
                before, after = _pods_of(self._slices, name), _pods_of(slices, name)
                # These pods were added or removed. A changed pod appears twice, in its old and its new state.
                for pod, port in before ^ after:
                    self._change(pod, port, is_listed=(pod, port) in after)
        self._slices = slices
        return self._table.snapshot()

    def _change(self, pod: _Pod, port: int, *, is_listed: bool) -> None:
        priority = _priority(pod.conditions)
        if not pod.addresses or priority is None:
            return
        own = {"zone": pod.zone, "node": pod.node_name, "pod": pod.target_ref.name}
        labels = self._labels | {name: value for name, value in own.items() if value}
        # Kubernetes defines no meaning for addresses after the first, and kube-proxy ignores them too.
        endpoint = Endpoint(self._scheme, pod.addresses[0], port, labels=MappingProxyType(labels))
        # Kubernetes does not know the service's version, so do not report the default of "1.0".
        registration = Registration(self._service, endpoint, version="", priority=priority)
        candidates = self._candidates[endpoint.address]
        if is_listed:
            candidates.append(registration)
        else:
            candidates.remove(registration)
        self._table.put(endpoint.address, min(candidates, key=lambda each: each.priority, default=None))
        if not candidates:
            del self._candidates[endpoint.address]


def _pods_of(slices: SelectedSlices, name: str) -> set[tuple[_Pod, int]]:
    if name not in slices:
        return set()
    part, port = slices[name]
    return {(pod, port) for pod in part.endpoints or ()}


def ports_beside_rpc(slices: list[EndpointSlice]) -> set[str]:
    """Return the names of the ports that pods have in addition to the one named `rpc`."""
    names: set[str] = set()
    for part in slices:
        numbers = {port.name: port.port for port in part.ports or () if port.name}
        if "rpc" in numbers:
            names |= {name for name, number in numbers.items() if number != numbers["rpc"]}
    return names


def select(
    slices: list[EndpointSlice], options: KubernetesOptions, others: Collection[str] = ()
) -> SelectedSlices:
    """Return the slices that have the address family and the port to call.

    `others` has the earlier results of `ports_beside_rpc`. Such a port is no default, even if it is the only one left.

    Raises:
        LookupError: If there are pods, but none has the selected address family and port.
    """
    filled = sorted((part for part in slices if part.endpoints), key=lambda part: part.metadata.name)
    if not filled:
        return {}
    used = _of_one_family(filled, options.family)
    # Slices without pods receive no calls, but still show which ports the Service has.
    empty = [part for part in slices if not part.endpoints]
    ports = _ports_of(used + empty, options, others)[: len(used)]
    selected = {part.metadata.name: (part, port) for part, port in zip(used, ports, strict=True) if port}
    if not selected:
        names = {f"{port.name or port.port}/{port.protocol}" for part in filled for port in part.ports or ()}
        raise LookupError(
            f"no port named {options.port or 'rpc'!r} for {options.scheme}://; select one of its ports "
            f"({', '.join(sorted(names)) or 'none'}) with kubernetes://NAMESPACE/SERVICE:PORT"
        )
    return selected


def _of_one_family(slices: list[EndpointSlice], family: str) -> list[EndpointSlice]:
    """Return the slices of the first address family that has any, so that a dual-stack pod does not count twice."""
    for name in _FAMILIES[family]:
        if found := [part for part in slices if part.address_type == name]:
            return found
    raise LookupError(f"no {' or '.join(_FAMILIES[family])} addresses; check its ipFamilies")


def _priority(conditions: _Conditions) -> int | None:
    """Return 0 for a ready pod, 1 for a terminating pod that still serves, and None for an unusable pod.

    Kubernetes specifies that an unset `ready` or `serving` condition counts as true.
    """
    if conditions.ready is not False:
        return 0
    return 1 if conditions.terminating and conditions.serving is not False else None


def _ports_of(
    slices: list[EndpointSlice], options: KubernetesOptions, others: Collection[str]
) -> list[int | None]:
    """Return each slice's port. A slice omits the Service's ports that its pods do not have."""
    wanted = str(options.port)
    protocol = "UDP" if options.scheme == "udp" else "TCP"
    tables = [
        {port.name or "": port.port for port in part.ports or () if port.protocol == protocol}
        for part in slices
    ]
    if wanted.isdecimal():
        number = int(wanted)
        if not any(number in ports.values() for ports in tables):
            return [number for _ in tables]  # pods can listen on a port that the Service does not declare
        return [number if number in ports.values() else None for ports in tables]
    if wanted:
        return [ports.get(wanted) for ports in tables]
    return _default_ports(tables, others)


def _default_ports(tables: list[dict[str, int | None]], others: Collection[str]) -> list[int | None]:
    """Return the Service's only port, or else the one named `rpc`, given each slice's port numbers by name."""
    names = {name for ports in tables for name in ports if name}
    numbers = {number for ports in tables for number in ports.values()}
    # Several names with one number are a single port that is being renamed.
    is_single = len(names) < 2 or len(numbers) == 1
    if is_single and names.isdisjoint(others):
        return [next(iter(ports.values()), None) for ports in tables]
    # Kubernetes only allows a port without a name if it is the only one.
    return [ports.get("rpc", ports.get("")) for ports in tables]
