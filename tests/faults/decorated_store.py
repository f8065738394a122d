"""A key-value store that uses `rpcfw.raft.replicated`, and a client with the same methods as the example's `Store`."""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Awaitable, Sequence
from typing import Any, Self

import rpcfw
import rpcfw.raft
from examples.consensus.store.client import OutcomeUnknown
from rpcfw.limiter import RetryBudget
from rpcfw.middleware import Retry
from rpcfw.router import ToLeader
from rpcfw.storage import Storage

OPTIONS = rpcfw.raft.MemberOptions(compact_after_bytes=128 * 1024, keep_entries=100)
"""Small limits, so that members restart from snapshots and receive them from the leader."""


@dataclasses.dataclass(frozen=True)
class Entry:
    key: str
    value: bytes
    revision: int


@dataclasses.dataclass(frozen=True)
class Page:
    entries: list[Entry]


@rpcfw.raft.replicated
@rpcfw.service("faults.Keys")
class Keys:
    """Every write returns a new revision, so a command that is applied twice shows in the history."""

    held: dict[str, Entry]
    revision: int

    async def put(self, key: str, value: bytes) -> int:
        return self._set(key, value)

    async def append(self, key: str, value: bytes) -> int:
        return self._set(key, self._get(key).value + value)

    async def compare_and_set(self, key: str, revision: int, value: bytes) -> int:
        return self._set(key, value) if self._get(key).revision == revision else 0

    @rpcfw.raft.reads
    async def entry(self, key: str) -> Entry | None:
        return self.held.get(key)

    @rpcfw.raft.reads
    async def entries(self) -> Page:
        return Page([*self.held.values()])

    def _get(self, key: str) -> Entry:
        return self.held.get(key, Entry(key, b"", 0))

    def _set(self, key: str, value: bytes) -> int:
        self.revision += 1
        self.held[key] = Entry(key, value, self.revision)
        return self.revision


def serving(address: str, servers: Sequence[str], storage: Storage, **settings: Any) -> rpcfw.Server:
    """Create one of `servers`."""
    limits = rpcfw.Limits(min_ping_interval_s=0.2)
    return rpcfw.raft.serve(
        Keys, address, peers=servers, data=storage, options=OPTIONS, limits=limits, **settings
    )


class DecoratedStore:
    """Calls `Keys` through an ordinary stub, and raises `OutcomeUnknown` if a failed write may take effect."""

    def __init__(self, client: rpcfw.Client) -> None:
        self._client = client
        self._keys = client.stub(Keys)
        self.entry, self.entries = self._keys.entry, self._keys.entries

    @classmethod
    def connect(cls, servers: str, *, timeout_s: float, follows_leader: bool) -> Self:
        """Create a client. Unless it follows the leader, it calls any member, which forwards the call."""
        retry = Retry(attempts=1000, max_wait_s=0.25, budget=RetryBudget(reserve=math.inf))
        cluster = rpcfw.ClusterOptions(
            routers=[ToLeader()] if follows_leader else [],
            heartbeat_s=0.5,
            max_missed_heartbeats=2,
            max_backoff_s=0.25,
            wait_s=timeout_s,
            outlier=None,
        )
        return cls(rpcfw.connect(*servers.split(","), timeout_s=timeout_s, retry=retry, cluster=cluster))

    async def __aenter__(self) -> Self:
        await self._client.__aenter__()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._client.close()

    async def put(self, key: str, value: bytes) -> int:
        return await _write(self._keys.put(key, value))

    async def append(self, key: str, value: bytes) -> int:
        return await _write(self._keys.append(key, value))

    async def compare_and_set(self, key: str, revision: int, value: bytes) -> int:
        return await _write(self._keys.compare_and_set(key, revision, value))


async def _write(call: Awaitable[int]) -> int:
    try:
        return await call
    except rpcfw.RpcError as error:
        if error.executed is False:
            raise
        raise OutcomeUnknown(error.code, error.message) from error
