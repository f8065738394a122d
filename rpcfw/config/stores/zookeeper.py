"""A configuration document in ZooKeeper. Requires the `rpcfw[zookeeper]` extra."""

from typing import Any, Self

from rpcfw.config.stores.store import StoredValue, StoreSource, key_of, parsing
from rpcfw.registry.remote import LEASE_S, seconds
from rpcfw.registry.store_connection import TLS_OPTIONS, tls_context
from rpcfw.registry.zookeeper import hosts_and_login
from rpcfw.registry.zookeeper.session import Ensemble, ZooKeeperSession


class ZooKeeperSource(StoreSource):
    """The document at a URL such as `zookeeper://host:2181/shop/config.json`, in the node `/shop/config.json`."""

    def __init__(self, url: str, path: str, ensemble: Ensemble) -> None:
        super().__init__(url, path)
        self._session = ZooKeeperSession(ensemble, self._on_state, self._notify)

    @classmethod
    def from_url(cls, url: str) -> Self:
        """Create the source, with the same credentials and TLS options as `ZooKeeperRegistry`."""
        with parsing(url, frozenset({"lease_s", *TLS_OPTIONS})) as (parts, options, timeout_s):
            path = "/" + key_of(parts.path)
            if {"", ".", ".."} & {*path.split("/")[1:]} or not path.isprintable():
                raise ValueError(f"{path!r} is not a valid ZooKeeper path; use one such as /shop/config.json")
            hosts, login = hosts_and_login(parts.netloc)
            lease_s = seconds(url, "lease_s", options.get("lease_s", str(LEASE_S)))
            tls = tls_context(url, options) if options.keys() & {*TLS_OPTIONS} else None
            return cls(url, path, Ensemble(hosts, lease_s, timeout_s, tls, login))

    def _on_state(self) -> None:
        """Treat any change of the session's state as an outage, and make the consumers of `changes` read again."""
        self._had_outage = True
        self._stale_reads += 1  # makes `changes` yield even if the node's version is the same
        self._notify()

    async def _get(self) -> StoredValue | None:
        node = await self._session.watched_data(self._key)  # every read renews the watch
        return None if node is None else StoredValue(*node)

    async def _put(self, data: bytes, version: Any) -> bool:
        return await self._session.replace(self._key, data, version)

    async def _disconnect(self) -> None:
        await self._session.close()
