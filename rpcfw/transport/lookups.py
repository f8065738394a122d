"""Resolves host names, even if the system needs longer for that than a connection attempt may take.

If the first name server is down, the system only asks the next one after five seconds. So if a lookup is slow, a second
one starts in the background, and a later attempt can use its answer. Each attempt still begins with a new lookup,
because the earlier query may have been lost, or its answer may be out of date.
"""

import asyncio
import concurrent.futures
import ipaddress
import itertools
import math
import socket
import threading
import time
from collections.abc import Sequence
from typing import Any, Final

from rpcfw.transport.failure import RESOLVING

_Found = Sequence[tuple[Any, ...]]
"""The result of `getaddrinfo`."""

_SLOW_S: Final = 0.2
"""How long an attempt only waits for its own lookup."""
_KEPT_S: Final = 30.0
"""How long an answer from the background stays usable. That outlasts the default backoff between attempts."""
_IN_TIME_S: Final = 0.8
"""A quicker answer is not kept, because the next attempt has the time for a lookup of its own."""
_MAX_THREADS: Final = 64


class _BackgroundLookup(threading.Thread):
    """A lookup that outlasts its connection attempt.

    It has a thread of its own, because the event loop's pool is small, and is shared with `asyncio.to_thread`.

    Attributes:
        answer: Receives the addresses, or none if the lookup fails.
    """

    def __init__(self, host: str) -> None:
        super().__init__(name="rpcfw-lookup", daemon=True)
        self.answer: concurrent.futures.Future[_Found] = concurrent.futures.Future()
        self.answer.set_running_or_notify_cancel()  # an attempt that stops waiting must not cancel it
        self._host = host
        self._expires_at = -math.inf

    @property
    def is_usable(self) -> bool:
        """Whether the lookup is still running, or has a recent answer."""
        return self.is_alive() or time.monotonic() < self._expires_at

    def run(self) -> None:
        started_at = time.monotonic()
        try:
            found = socket.getaddrinfo(self._host, None, type=socket.SOCK_STREAM)
        except Exception:  # the attempts report the errors of their own lookups
            self.answer.set_result([])
        else:
            now = time.monotonic()
            if now - started_at >= _IN_TIME_S:
                self._expires_at = now + _KEPT_S
            self.answer.set_result(found)


_background: dict[str, _BackgroundLookup] = {}
"""The lookups by host. All clients share them, so that short-lived ones also connect in the end."""


async def resolve(host: str, port: int) -> Sequence[str]:
    """Return the addresses of a host. They alternate between IPv6 and IPv4, starting with the system's preference."""
    try:
        ipaddress.ip_address(host)
    except ValueError:
        pass
    else:
        return [host]
    try:
        found = await _look_up(host, port)
    except asyncio.CancelledError as error:
        RESOLVING.set_on(error)
        raise
    families: dict[int, dict[str, None]] = {}
    for family, *_, address in found:
        families.setdefault(family, {})[_host_of(address)] = None
    in_turn = itertools.chain.from_iterable(itertools.zip_longest(*families.values()))
    return [address for address in in_turn if address is not None]


def _host_of(address: tuple[Any, ...]) -> str:
    """Return the IP address in a socket address. A link-local one needs the number of its interface."""
    match address:
        case host, _, _, interface if interface and "%" not in host:
            return f"{host}%{interface}"
        case _:
            return str(address[0])


async def _look_up(host: str, port: int) -> _Found:
    """Return the answer of a new lookup. If that is slow, return that of the background lookup if it comes first."""
    fresh = asyncio.ensure_future(asyncio.get_running_loop().getaddrinfo(host, port, type=socket.SOCK_STREAM))
    try:
        await asyncio.wait([fresh], timeout=_SLOW_S)
        found: _Found = ()
        if not fresh.done():
            found = await _background_answer(host, fresh)
        if fresh.done() or not found:
            found = await fresh
    finally:
        fresh.cancel()
    # No later attempt may use the background lookup. Its answer has been used, or is older than this one.
    _background.pop(host, None)
    return found


async def _background_answer(host: str, fresh: asyncio.Future[Any]) -> _Found:
    """Wait for the background lookup of a host. Return no addresses if it fails, or if `fresh` ends first."""
    lookup = _background_lookup(host)
    if lookup is None:
        return ()
    answer = asyncio.wrap_future(lookup.answer)
    try:
        await asyncio.wait([fresh, answer], return_when=asyncio.FIRST_COMPLETED)
        return answer.result() if answer.done() else ()
    finally:
        answer.cancel()


def _background_lookup(host: str) -> _BackgroundLookup | None:
    """Return the background lookup of a host, which is started if necessary. Return None if no thread is available."""
    for name, lookup in list(_background.items()):
        if not lookup.is_usable:
            _background.pop(name, None)
    if (known := _background.get(host)) is not None:
        return known
    if sum(isinstance(thread, _BackgroundLookup) for thread in threading.enumerate()) >= _MAX_THREADS:
        return None
    lookup = _BackgroundLookup(host)
    try:
        lookup.start()
    except RuntimeError:  # the process has too many threads, is exiting, or is running a simulation
        return None
    _background[host] = lookup
    return lookup
