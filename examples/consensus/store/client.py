"""The client: finds the leader, follows it when it changes, and numbers writes so that each takes effect once."""

from __future__ import annotations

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
    """A write may have taken effect, may yet do so, or never. Read what is there before you write again."""


class Store:
    """A store that several servers keep. Use it as ``async with``.

        async with Store.connect("tcp://10.0.0.1:7001,tcp://10.0.0.2:7001,tcp://10.0.0.3:7001") as store:
            await store.put("a", b"1")

    A read gives the latest value of all clients. A write takes effect once, also where a server crashed and it was
    sent again. While a new leader is elected, calls wait for it, no longer than `timeout_s`.

    Raises, in any of its methods:
        OutcomeUnknown: a write may have taken effect.
        RpcError: any other one means that nothing was done.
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
        """A client of these servers; nothing is opened before the first call.

        Args:
            servers: the addresses of all servers, with commas between them.
            timeout_s: for each call, with all that it takes to find the leader.
            token: the secret of the servers, if they have one.
        """
        addresses = [address.strip() for address in servers.split(",") if address.strip()]
        return cls(
            rpcfw.connect(
                *addresses,
                timeout_s=timeout_s,
                middleware=secret.of_client(token),
                # The deadline ends the attempts. No budget, as all calls need several when the leader changes.
                retry=Retry(attempts=1000, max_wait_s=0.25, budget=RetryBudget(reserve=math.inf)),
                options=rpcfw.ConnectionOptions(first_backoff_s=0.05),
                cluster=rpcfw.ClusterOptions(
                    routers=[ToLeader()],
                    heartbeat_s=0.5,  # a leader without power is given up after two of them
                    max_missed_heartbeats=2,
                    max_backoff_s=0.25,
                    wait_s=timeout_s,
                    outlier=None,  # no other one could take the leader's calls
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
        """The value of a key, None where there is none.

        Args:
            stale: take what any server has, at once, also where no leader can be found. It may be old.
        """
        entry = await self.entry(key, stale=stale)
        return None if entry is None else entry.value

    async def entry(self, key: str, *, stale: bool = False) -> Entry | None:
        """The value of a key with its revision."""
        return await self._keys.get(key, stale)

    async def entries(self, prefix: str = "", *, stale: bool = False) -> Page:
        """All entries with a prefix, and the revision after which `watch` tells what has changed since."""
        page = first = await self._keys.scan(prefix, "", stale)
        entries = [*first.entries]
        while not page.is_last:
            page = await self._keys.scan(prefix, entries[-1].key, stale)
            entries += page.entries
        return Page(entries, first.revision)

    def watch(self, key: str = "", *, prefix: str | None = None, after: int | None = None) -> Watch:
        """The changes of a key, or of all keys with a prefix, in order, without gaps or duplicates.

            async for change in store.watch(prefix="config/"):
                print(change.key, change.value)

        It goes on when the leader changes. It begins with the first iteration, or with ``async with store.watch("a") as
        changes``, so that no change after that is missed.

        Args:
            after: tell the changes after this revision; by default those from now on.
        """
        return Watch(
            self._keys, key if prefix is None else prefix, prefix is not None, after, self._timeout_s
        )

    # ---------------------------------------------------------------------------------------------------- writing

    async def put(
        self, key: str, value: bytes, *, lease: Lease | None = None, lock: Lock | None = None
    ) -> int:
        """Set a value; gives its revision.

        Args:
            lease: the key is deleted when this lease ends.
            lock: write only as long as this lock is held; otherwise raise `LockLost`.
        """
        return await self._write(
            lambda writer: self._keys.put(writer, key, value, _number(lease), _number(lock))
        )

    async def append(self, key: str, value: bytes, *, lock: Lock | None = None) -> int:
        """Add to the end of a value, or create it; gives its revision."""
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
        """Set a value, or delete it by None, if it has this revision: 0 where there is to be none.

        Gives the new revision, or 0 where somebody else was faster.
        """
        return await self._write(
            lambda writer: self._keys.compare_and_set(
                writer, key, revision, value, _number(lease), _number(lock)
            )
        )

    async def delete(self, key: str, *, lock: Lock | None = None) -> bool:
        """Delete a key; whether there was one."""
        return bool(await self._write(lambda writer: self._keys.delete(writer, key, _number(lock))))

    # ---------------------------------------------------------------------------------------------- leases, locks

    def lease(self, ttl_s: float = 10.0) -> AbstractAsyncContextManager[Lease]:
        """A lease that lives as long as the block, and no longer than `ttl_s` after this process was last heard of.

            async with store.lease() as lease:
                await store.put("workers/7", b"tcp://10.0.0.7:7000", lease=lease)

        Raises LeaseEnded, and cancels the block, when no server could be reached for `ttl_s`.
        """
        return self._holder.lease(ttl_s)

    def lock(self, name: str, ttl_s: float = 10.0) -> AbstractAsyncContextManager[Lock]:
        """A lock that nobody else has while the block runs. Waiting callers get it in turn.

            async with store.lock("reports") as lock:
                await store.put("reports/last", b"5", lock=lock)

        Raises LockLost, and cancels the block, when this process was not heard of for `ttl_s`. A process that hung may
        still do something before it notices; `lock=`, or the lock's `token` elsewhere, keeps that from doing harm.
        """
        return self._holder.lock(name, ttl_s)

    async def _grant(self, ttl_s: float, lock: str) -> int:
        return await self._write(lambda writer: self._leases.grant(writer, ttl_s, lock))

    # ---------------------------------------------------------------------------------------------------- servers

    async def status(self) -> dict[str, ServerStatus | Exception]:
        """The status of each server by its address; an error for one that does not answer."""
        outcomes: Any = await rpcfw.with_options(self._keys, route=rpcfw.CallRoute(every=True)).status()
        return dict(outcomes)

    async def change_servers(self, servers: Iterable[str]) -> None:
        """Let these servers keep the store from now on; returns when they do.

        A new one has to run, started with `serving(address, [], storage)`. One that is left out may end then.
        """
        await self._servers.change([*servers])

    async def _write(self, call: Callable[[Writer], Awaitable[int]]) -> int:
        async with self._numbering.writer() as writer:
            try:
                return await call(writer)
            except rpcfw.RpcError as error:
                if error.executed is False:
                    raise
                if error.code is rpcfw.Code.FAILED_PRECONDITION:
                    self._numbering.drop(writer)
                message = f"this write may have taken effect, or may yet do so: {error.message}"
                raise OutcomeUnknown(error.code, message, error.details, origin=error.origin) from error


def _number(lease: Lease | None) -> int:
    return 0 if lease is None else lease.number
