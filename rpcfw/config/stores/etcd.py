"""A configuration document in etcd. Requires the `rpcfw[etcd]` extra."""

import asyncio
import contextlib
from typing import Any, Self

from rpcfw._core.runtime.rng import new_rng
from rpcfw.config.source import Source
from rpcfw.config.stores.store import UNKNOWN_OUTCOME, StoredValue, StoreSource, key_of, parsing
from rpcfw.registry.etcd import open_gateway
from rpcfw.registry.etcd.errors import EtcdRefusal
from rpcfw.registry.etcd.gateway import EtcdGateway, RangeResponse, TxnResponse, base64_of
from rpcfw.registry.remote import StoreUnavailable, store_backoff
from rpcfw.registry.store_connection import TLS_OPTIONS

_WATCH_S = 60.0
"""The lifetime of a watch. Replacing it ends a watch on a member that has silently failed."""


class EtcdSource(StoreSource):
    """The document at a URL such as `etcd://host:2379/shop/config.json`, whose key is `shop/config.json`."""

    def __init__(self, url: str, key: str, gateway: EtcdGateway) -> None:
        super().__init__(url, key)
        self._gateway = gateway
        self._seen_at = 0  # etcd's revision when the key was last seen

    def _take_over(self, old: Source) -> None:
        # The revision distinguishes a deletion from data loss.
        if isinstance(old, EtcdSource):
            self._seen_at = old._seen_at

    @property
    def _target(self) -> dict[str, str]:
        return {"key": base64_of(self._key)}

    @classmethod
    def from_url(cls, url: str) -> Self:
        """Create the source, with the same credentials and TLS options as `EtcdRegistry`."""
        with parsing(url, frozenset(TLS_OPTIONS)) as (parts, options, timeout_s):
            return cls(url, key_of(parts.path), open_gateway(url, parts.netloc, options, timeout_s))

    async def _get(self) -> StoredValue | None:
        found = await self._gateway.ask("kv/range", self._target, RangeResponse)
        if found.kvs:
            self._seen_at = found.header.revision
        return next((StoredValue(entry.value, entry.mod_revision) for entry in found.kvs), None)

    async def _put(self, data: bytes, version: Any) -> bool:
        """Write the key in a transaction that compares its revision. In etcd, a missing key has the revision 0."""
        request = {
            "compare": [{**self._target, "target": "MOD", "result": "EQUAL", "mod_revision": version or 0}],
            "success": [{"request_put": {**self._target, "value": base64_of(data)}}],
        }
        try:
            # Do not retry on another etcd member. If the first attempt was applied, the retry would look like a
            # conflict.
            return (await self._gateway.ask("kv/txn", request, TxnResponse, once=True)).succeeded
        except EtcdRefusal:
            raise
        except StoreUnavailable as error:
            raise StoreUnavailable(f"{error}; {UNKNOWN_OUTCOME}") from error

    async def _was_deleted(self) -> bool:
        # A deleted key is still in the history, unless that has been compacted.
        # If etcd has lost its data, the key is also missing at the revision where it was last seen.
        request = {**self._target, "revision": self._seen_at}
        with contextlib.suppress(EtcdRefusal):
            return bool((await self._gateway.ask("kv/range", request, RangeResponse)).kvs)
        return False

    async def _disconnect(self) -> None:
        await self._gateway.close()

    def _start_watching(self) -> list[asyncio.Task[None]]:
        return [asyncio.create_task(self._watch(), name=f"rpcfw watch of {self.name}")]

    async def _watch(self) -> None:
        # The watch starts at the current revision, so compaction cannot affect it. Its first message confirms that it
        # was created, which triggers a check for the changes made before.
        backoff = store_backoff(new_rng())
        while True:
            with contextlib.suppress(StoreUnavailable, TimeoutError):
                async with asyncio.timeout(_WATCH_S), self._gateway.watch(self._target) as stream:
                    while not (await stream.next()).canceled:
                        self._notify()
                        backoff.reset()
            self._notify()
            await asyncio.sleep(backoff.next_s())
