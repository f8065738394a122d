"""Leases and locks on the client's side: kept alive while a block runs, which is cancelled when they are lost."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Awaitable, Callable

import rpcfw
from examples.consensus.store.contract import LeaseEnded, LeaseService, LockLost

_SAFE = 0.9
"""The share of a lease's time that is used: the server's clock may be a little faster."""
_WAIT_S = 10.0
_PAUSE_S = 0.05
_END_S = 1.0
"""A lease that cannot be ended in this time ends by itself."""


class Lease:
    """What keys can be tied to: they are deleted when it ends."""

    def __init__(self, number: int) -> None:
        self.number = number

    def lost(self) -> rpcfw.ServiceError:
        """The error that its holder gets when it has ended too early."""
        return LeaseEnded(self.number)


class Lock(Lease):
    """A lock that is held."""

    @property
    def token(self) -> int:
        """The fencing token: higher than that of everybody who had the lock before.

        Send it along to whatever the lock protects. That is to remember the highest one, and to refuse lower ones.
        """
        return self.number

    def lost(self) -> rpcfw.ServiceError:
        return LockLost(self.number)


class Holder:
    """Begins leases, keeps them alive, and ends them.

    Args:
        grant: begins a lease with a time to live, in line for a lock unless its name is empty; gives its number.
        timeout_s: for a call that waits for nothing but a leader.
    """

    def __init__(
        self, leases: LeaseService, grant: Callable[[float, str], Awaitable[int]], timeout_s: float
    ) -> None:
        self._leases = leases
        self._grant = grant
        self._timeout_s = timeout_s

    @contextlib.asynccontextmanager
    async def lease(self, ttl_s: float) -> AsyncIterator[Lease]:
        """Hold a lease while a block runs."""
        number, heard_at = await self._acquire("", ttl_s)
        lease = Lease(number)
        async with self._held(lease, ttl_s, heard_at):
            yield lease

    @contextlib.asynccontextmanager
    async def lock(self, name: str, ttl_s: float) -> AsyncIterator[Lock]:
        """Wait for a lock, and hold it while a block runs."""
        number, heard_at = await self._acquire(name, ttl_s)
        lock = Lock(number)
        async with self._held(lock, ttl_s, heard_at):
            yield lock

    async def _acquire(self, name: str, ttl_s: float) -> tuple[int, float]:
        """A lease, which has the lock if there is a name, and when the servers heard of this process at the earliest.

        That is a short while ago: where a call took long, as a leader was to be found, there is another one.
        """
        loop = asyncio.get_running_loop()
        wait_s = min(ttl_s / 3, _WAIT_S)
        leases = rpcfw.with_options(self._leases, timeout_s=self._timeout_s + wait_s)
        while True:
            heard_at = loop.time()
            number = await self._grant(ttl_s, name)
            is_held = not name
            try:
                while not is_held or loop.time() > heard_at + ttl_s / 2:
                    heard_at = loop.time()
                    is_held = await leases.keep(number, wait_s) or not name
            except LeaseEnded:
                continue  # this process did not run for a while, or found no leader: it gets in line again
            except BaseException:
                await self._end(number)
                raise
            return number, heard_at

    @contextlib.asynccontextmanager
    async def _held(self, lease: Lease, ttl_s: float, heard_at: float) -> AsyncIterator[None]:
        """Run a block for as long as the lease is sure to live. Raises its loss."""
        limit = asyncio.timeout_at(heard_at + ttl_s * _SAFE)
        try:
            async with limit:
                keeping = asyncio.create_task(self._keep(lease.number, ttl_s, heard_at, limit))
                try:
                    yield
                finally:
                    keeping.cancel()
                    await asyncio.wait([keeping])
        except TimeoutError:
            if not limit.expired():
                raise
        finally:
            await self._end(lease.number)
        if limit.expired():
            raise lease.lost()

    async def _keep(self, number: int, ttl_s: float, heard_at: float, limit: asyncio.Timeout) -> None:
        """Put the limit off, again and again."""
        loop = asyncio.get_running_loop()
        leases = rpcfw.with_options(self._leases, timeout_s=ttl_s)
        while True:
            await asyncio.sleep(max(_PAUSE_S, heard_at + ttl_s / 3 - loop.time()))
            called_at = loop.time()
            try:
                await leases.keep(number)
            except LeaseEnded:
                ends_at = called_at
            except rpcfw.RpcError:
                continue
            else:
                heard_at = called_at
                ends_at = heard_at + ttl_s * _SAFE
            if limit.expired():
                return
            limit.reschedule(ends_at)

    async def _end(self, number: int) -> None:
        with contextlib.suppress(rpcfw.RpcError):
            await rpcfw.with_options(self._leases, timeout_s=_END_S).end(number)
