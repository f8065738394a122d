"""A configuration document in Redis. Requires the `rpcfw[redis]` extra.

The key is polled, because Redis disables keyspace notifications by default.
"""

import asyncio
import re
from typing import Any, Self

from rpcfw._core.runtime.rng import new_rng
from rpcfw.config.stores.store import (
    MAX_BYTES,
    POLL_S,
    UNKNOWN_OUTCOME,
    StoredValue,
    StoreSource,
    key_of,
    parsing,
)
from rpcfw.registry.redis import CONNECTION_OPTIONS, client_url
from rpcfw.registry.redis.store import RedisServer
from rpcfw.registry.remote import StoreUnavailable

# Redis keys have no version, so these scripts use the SHA-1 of the value, or '' for a missing key.
_READ = """
local data = redis.call('GET', KEYS[1])
local version = data and redis.sha1hex(data) or ''
"""
_GET = _READ + "return data and {string.sub(data, 1, ARGV[1]), version}"
_PUT = _READ + "return version == ARGV[1] and redis.call('SET', KEYS[1], ARGV[2])"
_DATABASE = re.compile(r"^/[0-9]+(?=/|$)")


class RedisSource(StoreSource):
    """The document at a URL such as `redis://host:6379/0/shop/config.json`, whose key is `shop/config.json`."""

    _check_s = POLL_S
    _can_evict = True  # an eviction, or a quick restart without persistence, looks like a deletion

    def __init__(self, url: str, key: str, server: RedisServer) -> None:
        super().__init__(url, key)
        self._server = server

    @classmethod
    def from_url(cls, url: str) -> Self:
        """Create the source, with the same credentials, TLS and Sentinel options as `RedisRegistry`."""
        with parsing(url, CONNECTION_OPTIONS) as (parts, options, timeout_s):
            database = "".join(_DATABASE.findall(parts.path))
            key = key_of(parts.path.removeprefix(database))
            address = client_url(url, parts._replace(path=database), options)
            # Here, `prefix` and `keys` only determine the key that a permission error suggests granting access to.
            return cls(url, key, RedisServer(address, prefix=key, timeout_s=timeout_s, keys=key))

    async def _get(self) -> StoredValue | None:
        # Fetch one byte more than the limit, which is enough to detect an oversized document.
        found = await self._server.run(_GET, (self._key,), str(MAX_BYTES + 1))
        return StoredValue(*found) if found else None

    async def _version(self) -> object:
        return await self._server.run(_READ + "return version", (self._key,)) or None

    async def _put(self, data: bytes, version: Any) -> bool:
        failovers = self._server._failovers
        is_written = bool(await self._server.run(_PUT, (self._key,), version or b"", data))
        if not is_written and failovers != self._server._failovers:
            raise StoreUnavailable(UNKNOWN_OUTCOME)  # the script ran again, and may have seen its own write
        return is_written

    async def _disconnect(self) -> None:
        await self._server.close()

    def _start_watching(self) -> list[asyncio.Task[None]]:
        return self._server.follow_sentinels(self._notify, new_rng())
