"""Watches one service's registrations in etcd, by reading its key range and then watching from the next revision.

After a lost connection, the watch resumes at the same revision. If that revision was compacted, the range is read
again. If etcd has lost its data, known registrations are kept for one lease period to give servers time to register
again. The range is also polled, in case the watch has stopped silently.

See "KV API guarantees" and "Interacting with etcd: watch historical changes of keys" in the etcd documentation.
"""

import asyncio
import contextlib
import dataclasses
import math
import random
from collections.abc import Callable

import msgspec

from rpcfw.registry.etcd.errors import EtcdRefusal, fix
from rpcfw.registry.etcd.gateway import (
    EtcdGateway,
    KeyValue,
    RangeResponse,
    ResponseHeader,
    WatchResponse,
    WatchStream,
)
from rpcfw.registry.etcd.keys import folder_of, range_of
from rpcfw.registry.registration import Registration
from rpcfw.registry.remote import EntryReader, StoreUnavailable, store_backoff
from rpcfw.registry.snapshots import MAX_REGISTRATIONS
from rpcfw.registry.table import RegistrationTable

CHECK_S = 10.0
"""Interval in seconds between full reads of a service's keys, which detect a stalled watch."""
_CHECK_AFTER_BREAK_S = 2.0
"""Maximum random delay before reading the range after a lost connection, so that clients do not all read at once."""
_MAX_LAG_S = 4.0
"""How long the watch may stay silent after a poll has found a change, before it counts as stalled."""
_GAP_S = 0.05
"""Minimum time between snapshots, so that a burst of changes does not copy all registrations each time."""


@dataclasses.dataclass(slots=True)
class _Lost:
    """A registration that is kept for a grace period after etcd has lost its data."""

    registration: Registration
    until: float


class EtcdFollower:
    """Watches a service's keys in etcd and passes its registrations to a callback after each change.

    Args:
        gateway: The connection to etcd.
        prefix: The prefix for all keys.
        service: The service name.
        grace_s: How long to keep registrations after etcd has lost its data.
        publish: Called with all registrations after each change.
    """

    def __init__(
        self,
        gateway: EtcdGateway,
        prefix: str,
        service: str,
        *,
        grace_s: float,
        publish: Callable[[frozenset[Registration]], None],
    ) -> None:
        self._gateway = gateway
        self._folder = folder_of(prefix, service)
        self._service = service
        self._grace_s = grace_s
        self._publish = publish
        self._entries = EntryReader("etcd")
        self._known = RegistrationTable()
        self._lost: dict[str, _Lost] = {}
        self._head: ResponseHeader | None = None
        """The latest response header, which identifies the cluster and the last known revision."""
        self._needs_full_read = True
        """Whether the range must be read before the watch can start or resume."""
        self._check_at = 0.0
        self._published_at = -math.inf
        self._publish_at = math.inf
        """When to publish the pending changes, or infinity if there are none."""

    async def run(self, report: Callable[[str], None], rng: random.Random) -> None:
        """Watch the service's keys in etcd until the task is cancelled.

        The `report` callback receives each error message, and an empty string after recovery.
        """
        loop = asyncio.get_running_loop()
        backoff = store_backoff(rng)
        self._needs_full_read = True  # an unexpected error may have interrupted an update
        while True:
            try:
                if self._needs_full_read:
                    self._replace_all(await self._range())
                    self._check_at = loop.time() + CHECK_S
                else:
                    self._check_at = loop.time() + rng.uniform(0.0, _CHECK_AFTER_BREAK_S)
                create = {**range_of(self._folder), "start_revision": str(self._revision + 1)}
                async with self._gateway.watch(create) as stream:
                    while True:
                        message = await self._message(stream)
                        if message.created:
                            backoff.reset()
                            report("")
                        if not self._apply(message):
                            break
            except StoreUnavailable as error:
                if self._publish_at < math.inf:
                    self._publish_all()
                report(str(error))
                await asyncio.sleep(backoff.next_s())

    async def _message(self, stream: WatchStream) -> WatchResponse:
        """Wait for the next message in the etcd watch stream.

        While waiting, remove expired entries from the cache, and poll the service's keys to detect a stalled watch.
        """
        loop = asyncio.get_running_loop()
        while True:
            try:
                async with asyncio.timeout_at(
                    min([self._check_at, self._publish_at, *(lost.until for lost in self._lost.values())])
                ):
                    return await stream.next()
            except TimeoutError:
                pass
            self._lost = {key: lost for key, lost in self._lost.items() if lost.until > loop.time()}
            self._publish_all()
            if loop.time() >= self._check_at:
                before = self._known
                self._replace_all(await self._range())
                self._check_at = loop.time() + CHECK_S
                if self._known.by_address != before.by_address:
                    return await self._late_message(stream)

    async def _late_message(self, stream: WatchStream) -> WatchResponse:
        """Wait for the watch to show that it is alive, or raise `StoreUnavailable`.

        A poll uses another connection, so it can see a change whose event is still on its way.
        """
        # If the event loop is blocked, one timeout can expire although the message has arrived.
        for _ in range(2):
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(_MAX_LAG_S / 2):
                    return await stream.next()
        raise StoreUnavailable(f"the etcd watch for {self._service} missed an update; reconnecting")

    async def _range(self) -> RangeResponse:
        # Read one more than the limit, so that `SnapshotHub` detects and logs the excess.
        body = {**range_of(self._folder), "limit": MAX_REGISTRATIONS + 1}
        return await self._gateway.ask("kv/range", body, RangeResponse)

    @property
    def _revision(self) -> int:
        return self._head.revision if self._head is not None else 0

    def _is_other_history(self, head: ResponseHeader) -> bool:
        """Return whether the etcd cluster has been replaced or has lost its data.

        In either case, previously saved revision numbers are no longer valid.
        """
        known = self._head
        return known is not None and (
            head.cluster_id != known.cluster_id
            or head.revision < known.revision
            or head.raft_term < known.raft_term
        )

    def _replace_all(self, ranged: RangeResponse) -> None:
        """Replace the cached registrations with the keys and values that were just read from etcd."""
        if self._is_other_history(ranged.header):
            until = asyncio.get_running_loop().time() + self._grace_s
            self._lost |= {
                key: _Lost(registration, until) for key, registration in self._known.by_address.items()
            }
        self._known = RegistrationTable()
        for entry in ranged.kvs:
            self._put(entry)
        self._head = ranged.header
        self._needs_full_read = False
        self._publish_all()

    def _apply(self, message: WatchResponse) -> bool:
        """Update the cached registrations from an etcd watch message. Return `False` if the watch must be reopened."""
        # A `compact_revision` means that etcd no longer has the requested revision. Reading the range again fixes that,
        # whereas any other cancellation is an error.
        if message.canceled and not message.compact_revision:
            reason = message.cancel_reason or "no reason given"
            # A cancellation has no gRPC status code, so pass 0.
            raise EtcdRefusal(f"etcd cancelled the watch of {self._service}: {reason}{fix(reason)}", 0)
        if message.canceled or (message.created and self._is_other_history(message.header)):
            self._needs_full_read = True
            return False
        assert self._head is not None
        new_events = [event for event in message.events if event.kv.mod_revision > self._head.revision]
        for event in new_events:
            if event.type == "DELETE":
                self._remove(event.kv)
            else:
                self._put(event.kv)
        if new_events:
            # A revision is never split across messages, but the header's revision may be newer than the last event.
            self._head = msgspec.structs.replace(message.header, revision=new_events[-1].kv.mod_revision)
            self._publish_at = self._published_at + _GAP_S
            if asyncio.get_running_loop().time() >= self._publish_at:
                self._publish_all()
        return True

    def _remove(self, entry: KeyValue) -> str:
        """Remove the registration under an entry's key, and return its address."""
        address = entry.key.decode(errors="replace").removeprefix(self._folder)
        self._lost.pop(address, None)
        self._known.put(address, None)
        return address

    def _put(self, entry: KeyValue) -> None:
        address = self._remove(entry)
        # Keep one more than the limit, as in `_range`.
        if len(self._known.by_address) <= MAX_REGISTRATIONS:
            self._known.put(
                address, self._entries.read(self._service, f"{self._service}/{address}", entry.value)
            )

    def _publish_all(self) -> None:
        self._published_at = asyncio.get_running_loop().time()
        self._publish_at = math.inf
        snapshot = self._known.snapshot()
        if self._lost:
            snapshot |= {lost.registration for lost in self._lost.values()}
        self._publish(snapshot)
