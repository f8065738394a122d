"""The background task that asks the network for servers, and expires the registrations that are not renewed."""

import asyncio
import contextlib
import functools
import math
import random
from collections.abc import Callable, Iterable

from rpcfw._core.runtime.notifier import wait_at_most
from rpcfw._core.runtime.rng import new_rng
from rpcfw.registry.remote import StoreUnavailable, end_all, keep_running, store_backoff
from rpcfw.registry.zeroconf.announcer import ECHO_S
from rpcfw.registry.zeroconf.cache import LONGEST_TTL_S, RegistrationCache
from rpcfw.registry.zeroconf.network import MulticastNetwork

SETTLING_S = 1.0
"""Time after the first query at which a service without responses is assumed to have no servers."""
_ROUND_S = 0.08
_MIN_ROUNDS = 3
"""Minimum number of query rounds. After that, discovery is complete once a round finds no new server."""
_SECOND_QUERY_S = 2.0
_QUERY_INTERVAL_S = 30.0
"""Interval between queries that check whether multicast works. Servers also announce themselves periodically."""
_ADDRESS_POLL_S = 2.0
_SHORTEST_WAIT_S = 0.02


class Discovery:
    """Keeps a cache of registrations complete and current. The owner adds the received announcements to that cache.

    Args:
        network: The multicast connection.
        cache: The registrations that have been announced.
        ttl_s: How long registrations are kept while multicast is not working.
        watched: Returns the services that have watchers.
        publish: Called with the services whose watchers need a new snapshot.
        report: Called with the current multicast error, or an empty string.

    Attributes:
        settled: Set once the servers have had time to answer the first query.
        cache_updated: Set this after adding announcements to the cache.
        overrun_at: Set this to the loop time when the rate limit drops a packet.
    """

    def __init__(
        self,
        network: MulticastNetwork,
        cache: RegistrationCache,
        ttl_s: float,
        *,
        watched: Callable[[], Iterable[str]],
        publish: Callable[[set[str]], None],
        report: Callable[[str], None],
    ) -> None:
        self._network = network
        self._cache = cache
        self._ttl_s = ttl_s
        self._watched = watched
        self._publish = publish
        self._report = report
        self._task: asyncio.Task[None] | None = None
        self.settled = asyncio.Event()
        self.cache_updated = asyncio.Event()
        self.overrun_at = -LONGEST_TTL_S  # early enough that the first overrun is logged

    def start(self) -> None:
        """Start the background task, unless it is running."""
        if self._task is None:
            work = keep_running(functools.partial(self._query_and_expire, new_rng()), self._report)
            self._task = asyncio.create_task(work, name="rpcfw multicast DNS")

    async def stop(self) -> None:
        """End the background task."""
        task, self._task = self._task, None
        if task is not None:
            await end_all([task])

    async def _query_and_expire(self, rng: random.Random) -> None:
        backoff = store_backoff(rng)
        is_first_query = True
        loop = asyncio.get_running_loop()
        while True:
            addresses = self._network.current_addresses()
            try:
                await self._query()
            except StoreUnavailable as error:
                self._report(str(error))
                self._publish(set(self._watched()))
                # Announcements cannot arrive either, so the registrations of healthy servers would expire.
                self._cache.freeze(loop.time() + self._ttl_s)
                await asyncio.sleep(backoff.next_s())
                continue
            backoff.reset()
            self._report("")
            if not self.settled.is_set():
                await self._settle()
            interval_s = _QUERY_INTERVAL_S * rng.uniform(0.8, 1.0)
            query_at = loop.time() + (_SECOND_QUERY_S if is_first_query else interval_s)
            while loop.time() < query_at and addresses == self._network.current_addresses():
                await self._expire_until(min(query_at, loop.time() + _ADDRESS_POLL_S))
            is_first_query = addresses != self._network.current_addresses()

    async def _settle(self) -> None:
        """Wait for servers to respond to the first multicast DNS query.

        The query is resent at increasing intervals in case of packet loss.
        """
        loop = asyncio.get_running_loop()
        until = loop.time() + SETTLING_S
        rounds = 0
        while loop.time() < until:
            size_before = len(self._cache)
            await self._expire_until(min(loop.time() + _ROUND_S, until))
            rounds += 1
            has_all_services = len(self._cache) > 0 and all(map(self._cache.of, self._watched()))
            found_nothing_new = len(self._cache) == size_before
            if rounds >= _MIN_ROUNDS and has_all_services and found_nothing_new:
                break
            if rounds.bit_count() == 1:  # after 1, 2, 4 and 8 rounds
                self._query_directly()
        self.settled.set()
        self._publish(set(self._watched()))

    async def _query(self) -> None:
        """Send a multicast DNS query to discover servers.

        Raises `StoreUnavailable` if this process does not receive its own query, meaning that multicast is not working.
        """
        await self._network.open()
        loop = asyncio.get_running_loop()
        # Try several times, so that a single lost packet is not reported as an outage.
        for _ in range(3):
            queried_at = loop.time()
            self._network.query_received.clear()
            if self.settled.is_set():
                self._network.query()
            else:
                # Watchers are waiting, and the answer to a standard query can be delayed by a second.
                self._query_directly()
            if await wait_at_most(self._network.query_received, ECHO_S):
                return
            # The rate limiter may have dropped our own query, so its absence proves nothing.
            if self.overrun_at >= queried_at:
                return
        # Close the sockets, so that the next attempt opens new ones on the interfaces that exist by then.
        await self._network.close()
        raise StoreUnavailable(self._network.no_echo)

    def _query_directly(self) -> None:
        self._network.query_directly(self._cache.left_s(asyncio.get_running_loop().time()))

    async def _expire_until(self, until: float) -> None:
        """Ask for registrations that expire soon, and remove expired ones, until the loop's clock reaches `until`."""
        loop = asyncio.get_running_loop()
        while (now := loop.time()) < until:
            due_at = min(self._cache.next_expiry() or math.inf, self._cache.next_query() or math.inf)
            if due_at > until:
                self.cache_updated.clear()
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout_at(until):
                        await self.cache_updated.wait()  # a new registration may expire earlier
                        await asyncio.sleep(_SHORTEST_WAIT_S)  # scan the cache once for a burst of packets
                continue
            await asyncio.sleep(max(due_at - now, _SHORTEST_WAIT_S))
            self._publish(self._cache.expire(loop.time()))
            if queries := self._cache.take_queries(loop.time()):
                self._network.refresh(queries)
