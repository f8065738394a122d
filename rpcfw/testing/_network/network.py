"""The simulated network: its hosts, their names, its faults, and the event loop's network methods.

It sits below the event loop, so any asyncio code (rpcfw's transports, asyncio streams, other libraries) runs on it
unchanged, using simulated host names. It never opens a real socket or uses a real resolver. Modelled on FoundationDB's
simulated network (Zhou et al., SIGMOD 2021) and on madsim.
"""

import asyncio
import errno
import ipaddress
import os
import random
import socket
from collections.abc import Callable, Iterable, Sequence
from contextvars import copy_context
from typing import Any

from rpcfw.testing._network.conditions import Conditions
from rpcfw.testing._network.datagrams import SimDatagrams, UdpStack
from rpcfw.testing._network.link import SimLink
from rpcfw.testing._network.listener import SimServer
from rpcfw.testing._network.medium import LOOPBACK_ADDRESS, Address, Medium, NetHost, NoTrace, Recorder
from rpcfw.testing._network.ports import ANY_ADDRESS
from rpcfw.testing._network.tcp import TcpSocket, TcpStack

Group = str | Iterable[str]
"""The name of a host, or several names."""
AddressInfo = tuple[int, int, int, str, Address]


class Network:
    """A simulated network of hosts. It is bound to the event loop that is running when it is first used.

    Args:
        rng: the random generator for losses, delays and duplicates.
        trace: records every fault and every message except bare acknowledgements.
        default: the conditions between hosts, unless overridden with `set`.
    """

    def __init__(
        self, rng: random.Random, *, trace: Recorder | None = None, default: Conditions | None = None
    ) -> None:
        self._trace = trace or NoTrace()
        self._medium = Medium(rng, self._trace, default or Conditions())
        self._tcp: dict[str, TcpStack] = {}
        self._udp: dict[str, UdpStack] = {}

    # --------------------------------------------------------------------------------------------- hosts

    def host(self, name: str) -> NetHost:
        """Return the host with this name, creating it if necessary."""
        host = self._medium.hosts.get(name)
        if host is None:
            if not name or name == "localhost" or _is_address(name):
                raise ValueError(f"{name!r} is not a valid simulated host name; use a name such as 'orders'")
            host = self._medium.add(name)
            self._tcp[name] = TcpStack(self._medium, host, self._tcp)
            self._udp[name] = UdpStack(self._medium, host, self._udp, self._resolve)
        return host

    @property
    def hosts(self) -> tuple[NetHost, ...]:
        """All hosts, in creation order."""
        return tuple(self._medium.hosts.values())

    def open_ends(self) -> int:
        """Return the number of TCP sockets on all hosts, including those that are still closing."""
        return sum(len(stack.sockets) for stack in self._tcp.values())

    # -------------------------------------------------------------------------------------- conditions and faults

    @property
    def default(self) -> Conditions:
        """The default network conditions, which apply between hosts unless overridden with `set`."""
        return self._medium.default

    @default.setter
    def default(self, conditions: Conditions) -> None:
        self._medium.default = conditions

    def set(self, a: str, b: str, conditions: Conditions, both: bool = True) -> None:
        """Set the conditions from host `a` to host `b`, and in the reverse direction unless `both` is false."""
        self._medium.set_way(self.host(a).name, self.host(b).name, conditions)
        if both:
            self._medium.set_way(b, a, conditions)

    def partition(self, group_a: Group, group_b: Group, one_way: bool = False) -> None:
        """Drop all messages between two groups, including those in transit.

        If `one_way` is set, only messages from `group_a` to `group_b` are dropped.
        """
        some, others = _names(group_a), _names(group_b)
        for a in some:
            for b in others:
                self._medium.block(self.host(a).name, self.host(b).name)
                if not one_way:
                    self._medium.block(b, a)
        arrow = "->" if one_way else "<->"
        self._trace.record("partition", "", f"{' '.join(some)} {arrow} {' '.join(others)}")

    def heal(self, group_a: Group = (), group_b: Group = ()) -> None:
        """End the partition between two groups, or all partitions by default. TCP then retransmits lost data."""
        some, others = _names(group_a), _names(group_b)
        if not some and not others:
            self._medium.unblock()
            self._trace.record("heal", "", "everything")
            return
        for a in some:
            for b in others:
                self._medium.unblock(a, b)
                self._medium.unblock(b, a)
        self._trace.record("heal", "", f"{' '.join(some)} <-> {' '.join(others)}")

    def cut(self, host: str) -> list[object]:
        """Disconnect a host from the network without notifying its peers, as in a power failure."""
        # Returns references to the host's transports, servers and UDP endpoints. Releasing them here could run the
        # host's finalizers, so `Host` passes them to `discard`, which destroys them without running any.
        cut = self.host(host)
        cut.alive = False
        owners = [*self._tcp[host].power_off(), *self._udp[host].power_off()]
        self._trace.record("cut", host)
        return owners

    def restore(self, host: str) -> None:
        """Bring a crashed host back online. Peers that use a connection from before the crash receive a TCP reset."""
        self.host(host).alive = True
        self._trace.record("restore", host)

    def lossy(self, probability: float) -> None:
        """Add random packet loss with the given probability between all hosts. Pass 0 to disable it."""
        if not 0 <= probability <= 1:
            raise ValueError(f"probability must be between 0.0 and 1.0, got {probability!r}")
        self._medium.extra_loss = probability
        self._trace.record(
            "lossy" if probability else "heal", "", f"{probability:g} of the messages beyond the usual"
        )

    def slow(self, host: str, factor: float) -> None:
        """Multiply a host's network latency by `factor`. Pass 1 to restore normal speed."""
        if not factor > 0:
            raise ValueError(f"factor must be a positive number, got {factor!r}; use 1 for normal speed")
        self.host(host).slowness = factor
        self._trace.record("heal" if factor == 1 else "slow", host, f"{factor:g} times the usual latency")

    # --------------------------------------------------------------------------------------------- names

    def getaddrinfo(
        self, host: str | bytes | None, port: str | int | None, /, **options: Any
    ) -> list[AddressInfo]:
        """Resolve a simulated host like `socket.getaddrinfo`. Supports `family`, `type`, `proto` and `flags`.

        Raises:
            socket.gaierror: if the host does not exist.
        """
        _check_family(options)
        address = self._resolve(host, passive=bool(options.get("flags", 0) & socket.AI_PASSIVE))
        name = address, _port_number(port)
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

    def _resolve(self, host: str | bytes | None, *, passive: bool = False) -> str:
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
        if not _is_address(name):
            raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
        if ":" in name:
            raise _only_ipv4()
        return name

    # ------------------------------------------------------------------------------- event loop methods

    async def create_connection[P: asyncio.BaseProtocol](
        self,
        host_name: str,
        protocol_factory: Callable[[], P],
        host: str | None,
        port: str | int | None,
        /,
        **options: Any,
    ) -> tuple[SimLink, P]:
        """Connect the local host `host_name` to the remote `host`, like `loop.create_connection`.

        Irrelevant options are ignored.

        Raises:
            OSError: if the connection is refused or times out, or the host does not exist.
            NotImplementedError: if an option requires a real socket or TLS.
        """
        _refuse(options, "create_connection")
        _check_family(options)
        loop = self._medium.loop
        # Create the host and its TCP stack if this is their first use.
        self.host(host_name)
        remote = self._resolve(host), _port_number(port)
        here = options.get("local_addr")
        tcp = self._tcp[host_name].dial(remote, 0 if here is None else _port_number(here[1]))
        try:
            await _opened(loop, tcp)
            protocol = protocol_factory()
        except BaseException:
            tcp.close()
            raise
        link = SimLink(loop, tcp, protocol, copy_context())
        try:
            await link.made
        except BaseException:
            link.close()
            raise
        return link, protocol

    async def create_server(
        self,
        host_name: str,
        protocol_factory: Callable[[], asyncio.BaseProtocol],
        host: str | Sequence[str] | None,
        port: int | None,
        /,
        **options: Any,
    ) -> SimServer:
        """Listen on `host_name`, like `loop.create_server`. The backlog is unlimited.

        Raises:
            OSError: if the port is in use or the address does not belong to the host.
            NotImplementedError: if an option requires a real socket or TLS.
        """
        _refuse(options, "create_server")
        _check_family(options)
        names = [host] if host is None or isinstance(host, str) else host
        addresses = [self._own_address(host_name, name) for name in names]
        server = SimServer(self._medium.loop, self._tcp[host_name], protocol_factory)
        server.bind(list(dict.fromkeys(addresses)), port or 0, share=bool(options.get("reuse_port")))
        if options.get("start_serving", True):
            await server.start_serving()
        return server

    async def create_datagram_endpoint[D: asyncio.DatagramProtocol](
        self,
        host_name: str,
        protocol_factory: Callable[[], D],
        local_addr: tuple[str | None, int] | None = None,
        remote_addr: tuple[str, int] | None = None,
        /,
        **options: Any,
    ) -> tuple[SimDatagrams, D]:
        """Open a UDP endpoint on `host_name`, like `loop.create_datagram_endpoint`.

        Raises:
            OSError: if an address cannot be resolved or bound.
            NotImplementedError: if an option requires a real socket or TLS.
        """
        _refuse(options, "create_datagram_endpoint")
        _check_family(options)
        loop = self._medium.loop
        remote = (
            None if remote_addr is None else (self._resolve(remote_addr[0]), _port_number(remote_addr[1]))
        )
        address = self._own_address(host_name, local_addr[0] if local_addr else None)
        endpoint = SimDatagrams(loop, self._udp[host_name], copy_context(), remote)
        share = bool(options.get("reuse_port"))
        endpoint.bind(address, _port_number(local_addr[1]) if local_addr else 0, share=share)
        try:
            protocol = protocol_factory()
            endpoint.begin(protocol)
            await endpoint.made
        except BaseException:
            endpoint.close()
            raise
        return endpoint, protocol

    def _own_address(self, host_name: str, name: str | None) -> str:
        """Resolve a name to an address that the host can bind to."""
        own = self.host(host_name)
        if not own.alive:
            raise OSError(errno.ENETDOWN, f"the simulated host {host_name!r} is down")
        address = self._resolve(name, passive=True)
        if address not in (own.address, LOOPBACK_ADDRESS, ANY_ADDRESS):
            raise OSError(
                errno.EADDRNOTAVAIL, f"{os.strerror(errno.EADDRNOTAVAIL)}: {address} on {host_name!r}"
            )
        return address


async def _opened(loop: asyncio.AbstractEventLoop, tcp: TcpSocket) -> None:
    """Wait until a connection is open. Raises `OSError` if it is refused or times out."""
    waiter = loop.create_future()

    def check() -> None:
        if not waiter.done() and (tcp.open or tcp.broken is not None):
            waiter.set_result(None)

    tcp.changed = check
    await waiter
    if tcp.broken is not None:
        raise tcp.broken


def _refuse(options: dict[str, Any], call: str) -> None:
    for name in ("ssl", "sock"):
        if options.get(name):
            raise NotImplementedError(
                f"{call}({name}=...) is not supported in a simulation; use a tcp:// or udp:// address instead"
            )


def _names(group: Group) -> list[str]:
    return [group] if isinstance(group, str) else list(group)


def _check_family(options: dict[str, Any]) -> None:
    """Raise `socket.gaierror` if the requested address family is not IPv4."""
    if options.get("family", 0) not in (socket.AF_UNSPEC, socket.AF_INET):
        raise _only_ipv4()


def _port_number(port: str | int | None) -> int:
    """Convert a port to an integer. Raises `ValueError` or `OverflowError` if it is invalid."""
    number = int(port or 0)
    if not 0 <= number <= 65_535:
        raise OverflowError(f"port must be between 0 and 65535, got {number}")
    return number


def _is_address(name: str) -> bool:
    """Return whether the string is an IPv4 or IPv6 address."""
    try:
        ipaddress.ip_address(name)
    except ValueError:
        return False
    return True


def _only_ipv4() -> socket.gaierror:
    return socket.gaierror(socket.EAI_FAMILY, "the simulated network supports IPv4 only")
