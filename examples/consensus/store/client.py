"""The store's client. It follows the leader and numbers its writes so that each takes effect only once."""

import math
from collections.abc import Awaitable, Callable, Iterable
from contextlib import AbstractAsyncContextManager
from types import TracebackType
from typing import Any, Self

import rpcfw
from examples.consensus.store import secret
from examples.consensus.store.contract import (
    LeaseService,
    Page,
    ServersService,
    ServerStatus,
    StoreService,
    Writer,
)
from examples.consensus.store.holding import Holder, Lease, Lock
from examples.consensus.store.machine import Entry
from examples.consensus.store.sessions import Numbering
from examples.consensus.store.watch import Watch
from rpcfw.limiter import RetryBudget
from rpcfw.middleware import Retry
from rpcfw.router import ToLeader


class OutcomeUnknown(rpcfw.RpcError):
    """A write may or may not take effect, now or later. Read the key before you retry."""


class Store:
    """A client for a replicated key-value store. Use it with ``async with``.

        async with Store.connect("tcp://10.0.0.1:7001,tcp://10.0.0.2:7001,tcp://10.0.0.3:7001") as store:
            await store.put("a", b"1")

    Reads return the latest value written by any client. A write takes effect once, even if it is retried after a server
    crash. During a leader election, calls wait for up to `timeout_s`.

    Any method can raise:
        OutcomeUnknown: a write may have taken effect.
        RpcError: with any other RpcError, the call had no effect.
    """

    def __init__(self, client: rpcfw.Client) -> None:
        self._client = client
        self._timeout_s = client.timeout_s or math.inf
        self._keys = client.stub(StoreService)
        self._leases = client.stub(LeaseService)
        self._servers = client.stub(ServersService)
        self._holder = Holder(self._leases, self._grant, self._timeout_s)
        self._numbering = Numbering(self._keys.open_session)

    @classmethod
    def connect(cls, servers: str, *, timeout_s: float = 10.0, token: str = "") -> Self:
        """Create a client. Connections are opened on the first call.

        Args:
            servers: the comma-separated addresses of all servers.
            timeout_s: the timeout for each call, including the time to find the leader.
            token: the servers' shared secret, if they have one.
        """
        addresses = [address.strip() for address in servers.split(",") if address.strip()]
        return cls(
            rpcfw.connect(
                *addresses,
                timeout_s=timeout_s,
                middleware=secret.of_client(token),
                # Only the deadline limits retries. There is no budget, because a leader change makes all calls retry.
                retry=Retry(attempts=1000, max_wait_s=0.25, budget=RetryBudget(reserve=math.inf)),
                options=rpcfw.ConnectionOptions(first_backoff_s=0.05),
                cluster=rpcfw.ClusterOptions(
                    routers=[ToLeader()],
                    heartbeat_s=0.5,  # an unresponsive leader is marked as down after two missed heartbeats
                    max_missed_heartbeats=2,
                    max_backoff_s=0.25,
                    wait_s=timeout_s,
                    outlier=None,  # no other server could take the leader's calls
                ),
            )
        )

    async def __aenter__(self) -> Self:
        await self._client.__aenter__()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self._client.close()

    # ---------------------------------------------------------------------------------------------------- reading

    async def get(self, key: str, *, stale: bool = False) -> bytes | None:
        """Return the value of a key, or None if it does not exist.

        Args:
            stale: read from any server, even if there is no leader. The value may be out of date.
        """
        entry = await self.entry(key, stale=stale)
        return None if entry is None else entry.value

    async def entry(self, key: str, *, stale: bool = False) -> Entry | None:
        """Return the value and revision of a key, or None if it does not exist."""
        return await self._keys.get(key, stale)

    async def entries(self, prefix: str = "", *, stale: bool = False) -> Page:
        """Return all entries with a prefix, and a revision to pass to `watch` to receive later changes."""
        page = first = await self._keys.scan(prefix, "", stale)
        entries = [*first.entries]
        while not page.is_last:
            page = await self._keys.scan(prefix, entries[-1].key, stale)
            entries += page.entries
        return Page(entries, first.revision)

    def watch(self, key: str = "", *, prefix: str | None = None, after: int | None = None) -> Watch:
        """Iterate over the changes to a key or prefix, in order and without gaps or duplicates.

            async for change in store.watch(prefix="config/"):
                print(change.key, change.value)

        The watch survives leader changes. It starts on the first iteration. To start it earlier, use
        ``async with store.watch("a") as changes``.

        Args:
            after: report the changes after this revision. Defaults to the current revision.
        """
        return Watch(
            self._keys, key if prefix is None else prefix, prefix is not None, after, self._timeout_s
        )

    # ---------------------------------------------------------------------------------------------------- writing

    async def put(
        self, key: str, value: bytes, *, lease: Lease | None = None, lock: Lock | None = None
    ) -> int:
        """Set a value and return its revision.

        Args:
            lease: delete the key when this lease ends.
            lock: write only if this lock is still held, and otherwise raise `LockLost`.
        """
        return await self._write(
            lambda writer: self._keys.put(writer, key, value, _number(lease), _number(lock))
        )

    async def append(self, key: str, value: bytes, *, lock: Lock | None = None) -> int:
        """Append to a value, creating the key if necessary. Return the new revision."""
        return await self._write(lambda writer: self._keys.append(writer, key, value, _number(lock)))

    async def compare_and_set(
        self,
        key: str,
        revision: int,
        value: bytes | None,
        *,
        lease: Lease | None = None,
        lock: Lock | None = None,
    ) -> int:
        """Set a value if the key has the given revision. Return the new revision, or 0 if it does not match.

        A `revision` of 0 requires that the key does not exist. A `value` of None deletes the key.
        """
        return await self._write(
            lambda writer: self._keys.compare_and_set(
                writer, key, revision, value, _number(lease), _number(lock)
            )
        )

    async def delete(self, key: str, *, lock: Lock | None = None) -> bool:
        """Delete a key and return whether it existed."""
        return bool(await self._write(lambda writer: self._keys.delete(writer, key, _number(lock))))

    # ---------------------------------------------------------------------------------------------- leases, locks

    def lease(self, ttl_s: float = 10.0) -> AbstractAsyncContextManager[Lease]:
        """Hold a lease for the duration of a block. It expires if this process does not renew it for `ttl_s`.

            async with store.lease() as lease:
                await store.put("workers/7", b"tcp://10.0.0.7:7000", lease=lease)

        If no server is reachable for `ttl_s`, the block is cancelled and LeaseEnded is raised.
        """
        return self._holder.lease(ttl_s)

    def lock(self, name: str, ttl_s: float = 10.0) -> AbstractAsyncContextManager[Lock]:
        """Hold an exclusive lock for the duration of a block. Waiting callers acquire it in order.

            async with store.lock("reports") as lock:
                await store.put("reports/last", b"5", lock=lock)

        If the lock is not renewed for `ttl_s`, the block is cancelled and LockLost is raised. A paused process may act
        before it notices this. To prevent that, pass `lock=` to writes, or send the lock's `token` to other systems.
        """
        return self._holder.lock(name, ttl_s)

    async def _grant(self, ttl_s: float, lock: str) -> int:
        return await self._write(lambda writer: self._leases.grant(writer, ttl_s, lock))

    # ---------------------------------------------------------------------------------------------------- servers

    async def status(self) -> dict[str, ServerStatus | Exception]:
        """Return the status of each server by address, or the exception if a server does not respond."""
        outcomes: Any = await rpcfw.with_options(self._keys, route=rpcfw.CallRoute(every=True)).status()
        return dict(outcomes)

    async def change_servers(self, servers: Iterable[str]) -> None:
        """Change the cluster's members, and wait until the change is complete.

        Start new servers first with `serving(address, [], storage)`. Removed servers can be stopped afterwards.
        """
        await self._servers.change([*servers])

    async def add_server(self, server: str) -> None:
        """Add a running server to the cluster, without undoing a concurrent change of its members."""
        await self._servers.add(server)

    async def _write(self, call: Callable[[Writer], Awaitable[int]]) -> int:
        async with self._numbering.writer() as writer:
            try:
                return await call(writer)
            except rpcfw.RpcError as error:
                if error.executed is False:
                    raise
                if error.code is rpcfw.Code.FAILED_PRECONDITION:
                    self._numbering.drop(writer)
                message = f"this write may have taken effect or may still do so: {error.message}"
                raise OutcomeUnknown(error.code, message, error.details, origin=error.origin) from error


def _number(lease: Lease | None) -> int:
    return 0 if lease is None else lease.number
