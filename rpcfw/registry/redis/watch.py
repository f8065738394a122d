"""Watches one service's registrations in Redis, reading them after each published change or lease expiry.

Notifications only trigger an earlier read, so a lost message is harmless. If Redis loses its data in a restart or a
flush, known registrations are kept for one lease period to give servers time to register again. This also applies to
leases that expired during an outage or a failover.
"""

import asyncio
import math
import random
from collections.abc import Callable

from rpcfw._core.runtime.notifier import wait_until
from rpcfw.registry.redis.store import RedisServer
from rpcfw.registry.registration import Registration
from rpcfw.registry.remote import EntryReader, StoreUnavailable, store_backoff

READ_S = 10.0
"""The longest time between two reads."""
_GAP_S = 0.05
"""Minimum time between reads, so that many servers starting at once cause only a few reads."""
_AFTER_EXPIRY_S = 0.02
"""The margin between the expected expiry of a lease and the read that checks it."""


class RedisFollower:
    """Watches a service's registrations in Redis and passes them to a callback.

    Args:
        server: The connection to Redis.
        service: The service name.
        grace_s: How long to keep registrations after Redis has lost its data.
        publish: Called with all registrations after each read.
    """

    def __init__(
        self,
        server: RedisServer,
        service: str,
        *,
        grace_s: float,
        publish: Callable[[frozenset[Registration]], None],
    ) -> None:
        self._server = server
        self._service = service
        self._grace_s = grace_s
        self._publish = publish
        self._entries = EntryReader("redis")
        self._epoch = ""
        self._last_read: dict[str, tuple[Registration, float]] = {}
        """Maps each address to its registration and its lease expiry as of the last read."""
        self._retained: dict[str, tuple[Registration, float]] = {}
        """Registrations kept after a data loss or a long outage, with the end of their grace period."""
        self._was_interrupted = False
        """Whether there has been an outage or a failover since the last successful read."""
        self._recovering_until = -math.inf
        """The end of the grace period that follows an outage or a failover."""
        self._woken = asyncio.Event()

    def wake(self) -> None:
        """Trigger an immediate read of the service's registrations."""
        self._woken.set()

    def failed_over(self) -> None:
        """Reload the registrations from the new Redis primary after a failover.

        Expired registrations are kept for one lease period, so that servers have time to reconnect.
        """
        self._was_interrupted = True
        self.wake()

    async def run(self, report: Callable[[str], None], rng: random.Random) -> None:
        """Watch the service's registrations in Redis until the task is cancelled.

        The `report` callback receives each error message, and an empty string after recovery.
        """
        loop = asyncio.get_running_loop()
        backoff = store_backoff(rng)
        while True:
            self._woken.clear()
            try:
                epoch, rows = await self._server.read(self._service)
            except StoreUnavailable as error:
                self._was_interrupted = True
                report(str(error))
                await asyncio.sleep(backoff.next_s())
                continue
            report("")
            backoff.reset()
            self._publish_read(epoch, rows, loop.time())
            await asyncio.sleep(_GAP_S)
            ends = (end + _AFTER_EXPIRY_S for _, end in (*self._last_read.values(), *self._retained.values()))
            await wait_until(self._woken, min([loop.time() + READ_S, *ends]))

    def _publish_read(self, epoch: str, rows: list[tuple[str, bytes, float]], now: float) -> None:
        """Pass the registrations read from Redis to the `publish` callback.

        After a Redis outage or data loss, previously known registrations are included for a grace period.
        """
        if self._was_interrupted:
            self._was_interrupted = False
            self._recovering_until = now + self._grace_s
        if self._epoch and epoch != self._epoch:
            # The epoch is an ID that changes when Redis loses its data, or after all leases have expired.
            self._retained |= {
                key: (entry, now + self._grace_s) for key, (entry, _) in self._last_read.items()
            }
        elif now < self._recovering_until:
            # Redis has only just recovered, so servers may not have had a chance to renew their leases.
            # Keep only entries whose lease has run out, because one that disappears earlier was removed by its server.
            # The margin is needed because `end` is measured from the arrival of a reply, and so is slightly late.
            cutoff = now + _AFTER_EXPIRY_S
            self._retained |= {
                key: (entry, self._recovering_until)
                for key, (entry, end) in self._last_read.items()
                if end <= cutoff
            }
        # An empty Redis has no epoch. Keep the previous one, so that the next epoch is recognized as a change.
        self._epoch = epoch or self._epoch
        self._last_read = {}
        for address, value, left_s in rows:
            registration = self._entries.read(self._service, f"{self._service}/{address}", value)
            if registration is not None:
                self._last_read[address] = (registration, now + left_s)
        self._retained = {
            key: (entry, end)
            for key, (entry, end) in self._retained.items()
            if end > now and key not in self._last_read
        }
        shown = {**self._retained, **self._last_read}
        self._publish(frozenset(registration for registration, _ in shown.values()))
