"""Manages the open `session` and `watch` streams of a registry.

A `watch` stream sends a client the current servers of a service, which are read from a `LeaseTable`.

This module only reads the table, and works the same for single and replicated registries.

A watcher asks for changes in its metadata, because a new parameter would break custom implementations of
`NameService`.
"""

import asyncio
import contextlib
import dataclasses
from collections import Counter
from collections.abc import AsyncIterator, Callable, Iterator

from rpcfw._core.call import serving
from rpcfw._core.runtime.notifier import KeyedNotifier
from rpcfw.errors import Code, RpcError
from rpcfw.naming.interface import ACCEPTS_CHANGES, Snapshot, Terms
from rpcfw.naming.limits import MAX_NAME, RegistryLimits, check_words
from rpcfw.naming.requests import client_of_call
from rpcfw.naming.table import LeaseTable

_GAP_S = 0.05
"""The minimum interval between two snapshots of one watch, which batches bursts of registrations."""

_END = ""
"""Sessions wait for a change of this key. No service has an empty name, so only `Streams.end` wakes them."""


@dataclasses.dataclass(frozen=True, slots=True)
class RegistryStatus:
    """The status sent with each list of servers: the registry's current time and whether its data is complete."""

    now: float
    settling_s: float
    is_alone: bool = False


class Streams:
    """All open sessions and watches of a registry.

    Args:
        run: an ID that changes when the registry restarts.
        bounds: the limits on open streams.
        status: returns the current registry status.

    Attributes:
        ended: whether `end` was called. No streams can be opened afterwards.
    """

    def __init__(self, run: str, bounds: RegistryLimits, status: Callable[[], RegistryStatus]) -> None:
        self.ended = False
        self._run = run
        self._bounds = bounds
        self._status = status
        self._status_version = 0
        self._open: Counter[str] = Counter()
        self._notifier = KeyedNotifier()

    async def session(self, lease_s: float) -> AsyncIterator[Terms]:
        """Yield the registry's instance ID and lease duration once, then keep the stream open until shutdown."""
        with self._opened():
            yield Terms(self._run, lease_s)
            while not self.ended:
                await self._notifier.next_change(_END)

    async def watch(
        self, table: LeaseTable, service: str, run: str, revision: int
    ) -> AsyncIterator[Snapshot]:
        """Yield the list of servers for a service, immediately and after each change.

        Changes are combined into one update if they occur within 50 ms or if the client reads slowly.
        """
        check_words("service", [service], MAX_NAME)
        call = serving()
        accepts_changes = call is not None and ACCEPTS_CHANGES in call.metadata
        # A revision from before the registry restarted is meaningless. -1 matches none, so the whole list is sent.
        client_revision = revision if run == self._run else -1
        sent_status_version = -1  # forces a first snapshot
        may_send_changes = False
        with self._opened():
            while not self.ended:
                status, current = self._status(), table.revision(service)
                if sent_status_version != self._status_version:
                    # A client derives the age of an entry from the status that came with the entry. The status has
                    # changed, so the next list must be complete. If the revision is unchanged, only the status is sent
                    # now.
                    may_send_changes = False
                elif current == client_revision:
                    await self._notifier.next_change(service)
                    continue
                listed = removed = None
                if may_send_changes and (changes := table.changes_since(service, client_revision)):
                    listed, removed = changes
                elif current != client_revision:
                    listed = table.listed(service)
                    may_send_changes = accepts_changes
                client_revision, sent_status_version = current, self._status_version
                yield Snapshot(current, status.now, status.settling_s, listed, status.is_alone, removed)
                await asyncio.sleep(_GAP_S)

    def wake(self, service: str) -> None:
        """Wake the watchers of a service that has changed."""
        self._notifier.notify(service)

    def refresh(self) -> None:
        """Send an update to every client that watches a service, because the registry's status has changed."""
        self._status_version += 1
        self._notifier.notify_all()

    def end(self) -> None:
        """End all streams, so that they do not delay a graceful shutdown."""
        self.ended = True
        self._notifier.notify_all()

    @contextlib.contextmanager
    def _opened(self) -> Iterator[None]:
        """Track an open stream for the duration of a `with` block.

        Raises `RpcError` if too many streams are open or the registry is shutting down.
        """
        if self.ended:
            raise RpcError(
                Code.UNAVAILABLE, "this registry is shutting down; use another one", executed=False
            )
        client, bounds = client_of_call(), self._bounds
        share = bounds.share(bounds.max_streams)
        if self._open.total() >= bounds.max_streams or self._open[client] >= share:
            raise RpcError(
                Code.RESOURCE_EXHAUSTED,
                f"too many open watches and sessions: {self._open[client]:,} from {client} (limit {share:,}) and "
                f"{self._open.total():,} from all clients (limit {bounds.max_streams:,})",
                executed=False,
            )
        self._open[client] += 1
        try:
            yield
        finally:
            self._open[client] -= 1
            if not self._open[client]:
                del self._open[client]
