"""The `LeaseStore` for multicast DNS, which announces registrations periodically and withdraws them.

RFC 6762 forbids periodic announcements (section 8.3). They remain because not every client refreshes its records, and
because one announcement renews a registration for all clients, whereas each client would send its own query.

This module verifies that multicast works by checking that this process receives its own announcements.
"""

import asyncio
import contextlib
import ipaddress
import socket
from collections.abc import Callable, Collection

from zeroconf import ServiceInfo

from rpcfw.registry.registration import Registration
from rpcfw.registry.remote import StoreUnavailable
from rpcfw.registry.zeroconf.network import MulticastNetwork
from rpcfw.registry.zeroconf.records import TYPE, label_of, txt_of

ECHO_S = 0.25
"""Timeout for receiving our own announcement."""
_ATTEMPTS = 4
_AT_ONCE = 50
"""Number of announcements to send in one batch before pausing."""
_PAUSE_S = 0.01


LastAnnouncement = tuple[bytes, float] | None
"""The TXT record and the expiry time of a received announcement, or None if there has been none."""


class Announcer:
    """Announces registrations over multicast DNS.

    Args:
        network: The multicast connection.
        group: The group to announce in.
        owner: A unique ID for this process.
        ttl_s: How long a registration remains valid after its last announcement.
        last_announcement: Returns the last TXT record received for a label, and its expiry time.
    """

    def __init__(
        self,
        network: MulticastNetwork,
        *,
        group: str,
        owner: str,
        ttl_s: float,
        last_announcement: Callable[[str], LastAnnouncement],
    ) -> None:
        self._network = network
        self._group = group
        self._owner = owner
        self._ttl_s = max(1, round(ttl_s))
        self._last_announcement = last_announcement
        self._infos: dict[str, ServiceInfo] = {}
        self._updated = asyncio.Event()
        self.overrun = False
        """Set by `ZeroconfRegistry` when its rate limit drops incoming packets, and cleared at each renewal.

        Our own announcement may be among the dropped packets, so failing to receive it is then not an error.
        """

    def listen(self) -> None:
        """Wake `_announce`, which waits for this process to receive its own announcement.

        `ZeroconfRegistry` calls this after it has added received announcements to its cache.
        """
        self._updated.set()

    async def put(self, registration: Registration) -> None:
        """Announce a registration. See `LeaseStore.put`."""
        await self._network.open()
        info = await self._info(registration)
        self._infos[registration.key] = info
        await self._announce(info)

    async def remove(self, registration: Registration) -> None:
        """Withdraw a registration. The message is sent twice because it is not acknowledged."""
        info = self._infos.pop(registration.key, None)
        if info is not None:
            self._network.retract(info)
            self._network.retract(info)

    async def renew(self, registrations: Collection[Registration]) -> list[str]:
        """Announce the registrations again, and return the keys of any that were never announced.

        To verify that multicast works, this method waits until the last announcement is looped back to this process.
        """
        self.overrun = False
        await self._network.open()
        infos = [
            self._infos[registration.key] for registration in registrations if registration.key in self._infos
        ]
        for number, info in enumerate(infos[:-1]):
            self._network.announce(info)
            if number % _AT_ONCE == _AT_ONCE - 1:
                await asyncio.sleep(_PAUSE_S)
        if infos:
            await self._announce(infos[-1])
        return [registration.key for registration in registrations if registration.key not in self._infos]

    async def end(self) -> None:
        """Do nothing, because multicast DNS needs no cleanup once the registrations have been withdrawn."""

    async def _info(self, registration: Registration) -> ServiceInfo:
        label = label_of(self._owner, registration.key)
        return ServiceInfo(
            TYPE,
            f"{label}.{TYPE}",
            registration.endpoint.port,
            properties=txt_of(registration, self._group, self._network.query_port),
            server=f"{label}.local.",
            host_ttl=self._ttl_s,
            other_ttl=self._ttl_s,
            parsed_addresses=await addresses_of(registration.endpoint.host),
        )

    async def _announce(self, info: ServiceInfo) -> None:
        """Send a multicast DNS announcement, and retry until it is looped back to this process.

        If all attempts fail, the sockets are closed and `StoreUnavailable` is raised.
        """
        label = info.name.removesuffix(f".{TYPE}")
        before = self._last_announcement(label)
        for _ in range(_ATTEMPTS):
            self._network.announce(info)
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(ECHO_S):
                    while not _is_echo(self._last_announcement(label), before, info.text):
                        self._updated.clear()
                        await self._updated.wait()
                    return
            if self.overrun:
                return
        # `LeaseKeeper` retries, which opens new sockets on the interfaces that exist by then.
        await self._network.close()
        raise StoreUnavailable(self._network.no_echo)


def _is_echo(latest: LastAnnouncement, before: LastAnnouncement, sent_txt: bytes) -> bool:
    """Return whether `latest` is the announcement just sent. `before` is the one that was cached before sending."""
    # A renewal has the same TXT record as `before`, but a later expiry time.
    if latest is None or latest == before:
        return False
    received_txt, _ = latest
    return received_txt == sent_txt


async def addresses_of(host: str) -> list[str]:
    """Resolve a server's host name to IP addresses, or raise `StoreUnavailable`."""
    try:
        return [str(ipaddress.ip_address(host))]
    except ValueError:
        pass
    try:
        found = await asyncio.get_running_loop().getaddrinfo(host, None, type=socket.SOCK_STREAM)
    except OSError as error:
        raise StoreUnavailable(
            f"failed to resolve {host!r}: {error}; register an IP address instead of a host name"
        ) from error
    return sorted({str(socket_address[0]) for *_, socket_address in found})
