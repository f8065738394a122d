"""The `LeaseStore` for etcd. All registrations of a process share one lease, which is renewed in one request.

etcd deletes the keys when the lease expires. If another process registers an existing key, the key moves to that
process's lease. This module therefore only deletes keys that are still attached to the current process's lease.
"""

import itertools
from collections.abc import Collection
from math import ceil
from typing import Any

from rpcfw.registry.etcd.errors import NOT_FOUND, EtcdRefusal
from rpcfw.registry.etcd.gateway import (
    EtcdGateway,
    KeepAliveResponse,
    LeaseGrantResponse,
    TxnResponse,
    base64_of,
)
from rpcfw.registry.etcd.keys import key_of
from rpcfw.registry.registration import Registration
from rpcfw.registry.remote import bytes_of

_OPERATIONS = 100
"""Maximum number of keys to read in one transaction. etcd allows 128 operations per transaction."""


class EtcdLeaseStore:
    """Stores registrations in etcd under a shared lease. The lease is created on first use."""

    def __init__(self, gateway: EtcdGateway, prefix: str, lease_s: float) -> None:
        self._gateway = gateway
        self._prefix = prefix
        # etcd only accepts whole seconds.
        self._ttl_s = max(1, ceil(lease_s))
        self._id = 0  # the ID of the lease, or 0 if there is none

    async def put(self, registration: Registration) -> None:
        """Store a registration, creating a new lease if the previous one has expired."""
        if self._id:
            try:
                await self._put(registration)
                return
            except EtcdRefusal as refused:
                if refused.code != NOT_FOUND:
                    raise
                self._id = 0
        granted = await self._gateway.ask("lease/grant", {"TTL": self._ttl_s}, LeaseGrantResponse)
        self._id = granted.ID
        await self._put(registration)

    async def _put(self, registration: Registration) -> None:
        key, value = key_of(self._prefix, registration), bytes_of(registration)
        body = {"key": base64_of(key), "value": base64_of(value), "lease": str(self._id)}
        await self._gateway.ask("kv/put", body, TxnResponse)

    async def remove(self, registration: Registration) -> None:
        """Delete a registration's key if it is still attached to this process's lease."""
        if not self._id:
            return
        key = base64_of(key_of(self._prefix, registration))
        body = {
            "compare": [{"target": "LEASE", "result": "EQUAL", "key": key, "lease": str(self._id)}],
            "success": [{"request_delete_range": {"key": key}}],
        }
        await self._gateway.ask("kv/txn", body, TxnResponse)

    async def renew(self, registrations: Collection[Registration]) -> list[str]:
        """Renew the etcd lease, and return the keys of the registrations that no longer exist in etcd."""
        if not self._id:
            return [registration.key for registration in registrations]
        kept = await self._gateway.ask("lease/keepalive", {"ID": str(self._id)}, KeepAliveResponse)
        if not kept.result.TTL:
            self._id = 0
            return [registration.key for registration in registrations]
        missing: list[str] = []
        wanted = {key_of(self._prefix, registration): registration.key for registration in registrations}
        for some in itertools.batched(wanted, _OPERATIONS, strict=False):
            reads: list[dict[str, Any]] = [
                {"request_range": {"key": base64_of(key), "keys_only": True}} for key in some
            ]
            done = await self._gateway.ask("kv/txn", {"success": reads}, TxnResponse)
            there = {
                entry.key.decode() for response in done.responses for entry in response.response_range.kvs
            }
            missing += [wanted[key] for key in some if key not in there]
        return missing

    async def end(self) -> None:
        """Revoke the etcd lease that this process's registrations share."""
        if self._id:
            gone, self._id = self._id, 0
            await self._gateway.ask("lease/revoke", {"ID": str(gone)}, TxnResponse)
