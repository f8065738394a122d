"""Client-side leases and locks. They are renewed while a block runs, and the block is cancelled if they are lost."""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Awaitable, Callable

import rpcfw
from examples.consensus.store.contract import LeaseEnded, LeaseService, LockLost

_SAFE = 0.9
"""The fraction of a lease's TTL that the client relies on, because the server's clock may run slightly faster."""
_WAIT_S = 10.0
_PAUSE_S = 0.05
_END_S = 1.0
"""Timeout for ending a lease. If that fails, the lease expires on its own."""


class Lease:
    """A lease. Keys attached to it are deleted when it ends."""

    def __init__(self, number: int) -> None:
        self.number = number

    def lost(self) -> rpcfw.ServiceError:
        """Return the error to raise if the lease ends prematurely."""
        return LeaseEnded(self.number)


class Lock(Lease):
    """A lock that is held."""

    @property
    def token(self) -> int:
        """The fencing token, which is higher than that of any previous holder.

        Send it to the resource that the lock protects. The resource should remember the highest token and reject lower
        ones.
        """
        return self.number

    def lost(self) -> rpcfw.ServiceError:
        return LockLost(self.number)


class Holder:
    """Creates, renews and ends leases.

    Args:
        grant: creates a lease from a TTL and an optional lock name, and returns its number.
        timeout_s: the timeout for calls that do not wait for a lock.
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
        """Acquire a lease, and its lock if `name` is set. Return its number and a lower bound on its renewal time.

        If a call was slow, for example because of an election, the lease is renewed again so that this time is recent.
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
                continue  # the lease expired during a pause or an outage, so queue again
            except BaseException:
                await self._end(number)
                raise
            return number, heard_at

    @contextlib.asynccontextmanager
    async def _held(self, lease: Lease, ttl_s: float, heard_at: float) -> AsyncIterator[None]:
        """Run a block while the lease is guaranteed to be valid. Raise an error if it is lost."""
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
        """Renew the lease periodically and extend the block's timeout."""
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
