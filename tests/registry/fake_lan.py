"""Hosts with fake interfaces and UDP sockets, on which `ZeroconfRegistry` and python-zeroconf run in virtual time.

Interfaces with the same name are on the same link, except for `lo`. No real socket is opened.
"""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import dataclasses
import ipaddress
import itertools
import socket
from collections.abc import Callable, Iterator
from types import SimpleNamespace
from typing import Any

import ifaddr
import pytest
from zeroconf import DNSIncoming

from rpcfw._core.endpoint import Endpoint
from rpcfw.registry import Registration
from rpcfw.registry.zeroconf import ZeroconfRegistry

ORDERS = "shop.Orders"
MDNS_PORT = 5353
LATENCY_S = 0.001
_INTERFACES = ("lo", "eth0", "eth1")
_OUTGOING_INTERFACE = {
    socket.AF_INET: (socket.IPPROTO_IP, socket.IP_MULTICAST_IF),
    socket.AF_INET6: (socket.IPPROTO_IPV6, socket.IPV6_MULTICAST_IF),
}
_HOST: contextvars.ContextVar[Host] = contextvars.ContextVar("host")


@dataclasses.dataclass
class Packet:
    at: float
    source: tuple[Any, ...]
    data: bytes
    is_multicast: bool = True

    @property
    def kind(self) -> str:
        if not self.data[2] & 0x80:
            return "query" if self.source[1] == MDNS_PORT else "one-shot query"
        if any(self.data[:2]):  # only a unicast answer has a query ID
            return "answer"
        return "announcement" if DNSIncoming(self.data).answers()[0].ttl else "goodbye"


class Socket:
    """A UDP socket of the current host, which is also its own asyncio transport."""

    def __init__(self, family: int, kind: int = socket.SOCK_DGRAM) -> None:
        self.host, self.family = _HOST.get(), family
        self.address: tuple[Any, ...] = ("0.0.0.0", 0)
        self.options: dict[tuple[int, int], Any] = {}
        self.protocol: Any = None
        self.host.sockets.append(self)

    def __enter__(self) -> Socket:
        return self

    def __exit__(self, *error: object) -> None:
        self.close()

    def bind(self, address: tuple[Any, ...]) -> None:
        if address[0] in self.host.tentative:
            raise OSError("cannot assign requested address")
        if address[1] in self.host.taken_ports:
            raise OSError("address already in use")
        self.host.before("bind")
        self.address = (address[0], address[1] or next(self.host.lan.ports), *address[2:])

    def setblocking(self, is_blocking: bool) -> None: ...

    def setsockopt(self, level: int, option: int, value: Any) -> None:
        self.options[level, option] = value

    def getsockopt(self, level: int, option: int, size: int = 0) -> Any:
        return self.options.get((level, option), 0)

    def getsockname(self) -> tuple[Any, ...]:
        return self.address

    def fileno(self) -> int:
        return -1

    def get_extra_info(self, name: str) -> Any:
        return {"socket": self, "sockname": self.address}[name]

    def get_protocol(self) -> Any:
        return self.protocol

    def set_protocol(self, protocol: Any) -> None:
        self.protocol = protocol

    def close(self) -> None:
        if self in self.host.sockets:
            self.host.sockets.remove(self)

    @property
    def link(self) -> object:
        """The link that the socket sends multicast packets on, or `None` if it has not selected one."""
        index = self.options.get(_OUTGOING_INTERFACE[self.family])
        return self.host if index == _INTERFACES.index("lo") else index

    def sendto(self, data: bytes, destination: tuple[Any, ...]) -> None:
        lan = self.host.lan
        self.host.before("send")
        is_multicast = ipaddress.ip_address(destination[0]).is_multicast
        packet = Packet(lan.now, self.address, data, is_multicast)
        self.host.sent.append(packet)
        for other in [each for host in lan.hosts for each in host.sockets]:
            on_link = other.link == self.link and other.family == self.family
            is_addressed = on_link if is_multicast else other.address[0] == destination[0]
            if is_addressed and other.address[1] == destination[1]:
                lan.loop.call_later(other.host.latency_s, other.deliver, packet)
                if not is_multicast:
                    return  # if processes share a port, only one of them receives a unicast packet

    def deliver(self, packet: Packet) -> None:
        if self in self.host.sockets and self.protocol is not None and not self.host.drops(packet):
            self.protocol.datagram_received(packet.data, packet.source)


class Host:
    """A host with one registry.

    Attributes:
        interfaces: The addresses of each interface, with their prefix lengths.
        tentative: The addresses that are listed, but cannot be bound yet.
        taken_ports: The ports that other programs have bound.
        failing: The operations that raise `OSError`: list, join IPv4, join IPv6, bind, connect or send.
        drops: Returns whether an incoming packet is lost.
        latency_s: The delay of incoming packets.
    """

    def __init__(self, lan: Lan, addresses: list[str], url: str) -> None:
        self.lan = lan
        self.interfaces = {"lo": ["127.0.0.1/8", "::1/128"], "eth0": addresses}
        self.tentative: set[str] = set()
        self.taken_ports: set[int] = set()
        self.failing: set[str] = set()
        self.drops: Callable[[Packet], bool] = lambda packet: False
        self.latency_s = LATENCY_S
        self.sockets: list[Socket] = []
        self.sent: list[Packet] = []
        self.registry = ZeroconfRegistry.from_url(url)

    def before(self, operation: str) -> None:
        if operation in self.failing:
            raise OSError(f"cannot {operation}")

    @contextlib.contextmanager
    def running(self) -> Iterator[None]:
        """Run the block, and the tasks that it starts, on this host."""
        token = _HOST.set(self)
        try:
            yield
        finally:
            _HOST.reset(token)

    async def register(self, *urls: str, service: str = ORDERS) -> contextlib.AsyncExitStack:
        """Register endpoints until the returned stack is closed."""
        stack = await self.lan.cleanup.enter_async_context(contextlib.AsyncExitStack())
        with self.running():
            for url in urls:
                entry = Registration(service, Endpoint.parse(url), started_at=1.0)
                await stack.enter_async_context(self.registry.register(entry))
        return stack

    async def services(self) -> frozenset[str]:
        with self.running():
            return await self.registry.services()

    def watch(self) -> Watcher:
        with self.running():
            watcher = Watcher(self)
        self.lan.cleanup.push_async_callback(watcher.stop)
        return watcher

    def receive(self, data: bytes, source: str = "10.0.0.99") -> None:
        """Deliver a multicast packet to this host only, without delay."""
        listener = next(each for each in self.sockets if each.address[1] == MDNS_PORT)
        listener.deliver(Packet(self.lan.now, (source, MDNS_PORT), data))

    def times_of(self, kind: str, since: float = 0.0) -> list[float]:
        """Return the times at which this host has sent packets of one kind, relative to `since`."""
        return [packet.at - since for packet in self.sent if packet.at >= since and packet.kind == kind]


class Watcher:
    """Records each snapshot as a list of URLs, and the time at which it arrived."""

    def __init__(self, host: Host) -> None:
        self.snapshots: list[list[str]] = []
        self.times: list[float] = []
        self.task = asyncio.create_task(self._record(host))

    async def _record(self, host: Host) -> None:
        async for snapshot in host.registry.watch(ORDERS):
            self.snapshots.append(sorted(str(entry.endpoint) for entry in snapshot))
            self.times.append(host.lan.now)

    async def stop(self) -> None:
        self.task.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await self.task


class Lan:
    """The hosts of one test. Replaces the system's interfaces and sockets, and python-zeroconf's clock."""

    def __init__(self, loop: asyncio.AbstractEventLoop, patch: pytest.MonkeyPatch) -> None:
        self.loop = loop
        self.hosts: list[Host] = []
        self.ports = itertools.count(40_000)
        self.cleanup = contextlib.AsyncExitStack()
        self._started_at = loop.time()
        sockets = SimpleNamespace(**vars(socket) | {"socket": Socket})
        patch.setattr("rpcfw.registry.zeroconf.addresses.socket", sockets)
        patch.setattr("rpcfw.registry.zeroconf.query.socket", sockets)
        patch.setattr("ifaddr.get_adapters", _adapters)
        patch.setattr("zeroconf._core.create_sockets", _responder_sockets)
        patch.setattr("zeroconf._utils.time.time", SimpleNamespace(monotonic=loop.time))
        patch.setattr(loop, "create_datagram_endpoint", _connect)

    @property
    def now(self) -> float:
        """The virtual time since the test started."""
        return self.loop.time() - self._started_at

    def host(self, *addresses: str, options: str = "", interface: str = "") -> Host:
        """Add a host with the given addresses on `eth0`. Its registry uses the first one by default."""
        interface = interface or addresses[0].partition("/")[0]
        host = Host(self, list(addresses), f"zeroconf://{interface}?{options}")
        self.hosts.append(host)
        return host

    async def close(self) -> None:
        """Close all registries, and check that they leave no sockets or tasks behind."""
        await self.cleanup.aclose()
        for host in self.hosts:
            await host.registry.close()
        assert [each.address for host in self.hosts for each in host.sockets] == []
        assert asyncio.all_tasks() == {asyncio.current_task()}


def _adapters() -> list[SimpleNamespace]:
    host = _HOST.get()
    host.before("list")
    return [
        SimpleNamespace(index=_INTERFACES.index(name), ips=[_ip(each, name) for each in addresses])
        for name, addresses in host.interfaces.items()
    ]


def _ip(address: str, interface: str) -> ifaddr.IP:
    ip, _, prefix = address.partition("/")
    return ifaddr.IP((ip, 0, 0) if ":" in ip else ip, int(prefix), interface)


def _responder_sockets(sources: list[str], *args: Any, **options: Any) -> tuple[None, list[Socket]]:
    """Open a socket on the first of the sources of each interface, as python-zeroconf does."""
    host = _HOST.get()
    is_ipv6 = ":" in sources[0]
    host.before("join IPv6" if is_ipv6 else "join IPv4")
    opened = []
    for name, addresses in host.interfaces.items():
        own = {address.partition("/")[0] for address in addresses}
        for source in [source for source in sources if source in own][:1]:
            responder = Socket(socket.AF_INET6 if is_ipv6 else socket.AF_INET)
            responder.address = (source, MDNS_PORT, 0, 0) if is_ipv6 else (source, MDNS_PORT)
            responder.setsockopt(*_OUTGOING_INTERFACE[responder.family], _INTERFACES.index(name))
            opened.append(responder)
    return None, opened


async def _connect(protocol_factory: Callable[[], Any], sock: Socket) -> tuple[Socket, Any]:
    await asyncio.sleep(0)
    if sock.address[1] != MDNS_PORT:
        sock.host.before("connect")
    sock.protocol = protocol_factory()
    sock.protocol.connection_made(sock)
    return sock, sock.protocol
