"""The handler of a client with several nodes: one pool for each service, one peer for each endpoint, and one registry.

Here these are wired and closed. Who may take a call is decided in `pool`, who can be reached in `peer`. After Finagle,
where a balancer is itself a service.
"""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import dataclasses
import inspect
from collections import Counter
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Any

from rpcfw._client.cluster.events import ClusterEvent, EventKind
from rpcfw._client.cluster.fast_path import FastPath, call_at_node
from rpcfw._client.cluster.handover import moved
from rpcfw._client.cluster.node import Node
from rpcfw._client.cluster.options import ClusterOptions
from rpcfw._client.cluster.peer import Peer, PeerResources
from rpcfw._client.cluster.pool import Pool
from rpcfw._client.cluster.redirect_targets import RedirectTargets
from rpcfw._client.cluster.silence import LOOK_S, SilenceWatch
from rpcfw._core.call import Call, Recover, RetryableHandler
from rpcfw._core.endpoint import Endpoint
from rpcfw._core.text.logs import get_logger
from rpcfw._protocols.native.client.attempts import Abandoned, Unsent
from rpcfw._protocols.native.client.connector import Shared
from rpcfw._protocols.native.datagram import has_transport
from rpcfw.balancer import Balancer
from rpcfw.errors import Code, RpcError
from rpcfw.registry import Registration, Registry
from rpcfw.transport import Transport

logger = get_logger("rpcfw.cluster")

_WATCH_AGAIN_S = 1.0
"""After this time a registry is watched again whose watch has raised an exception."""
_ASK_REGISTRY_S = 1.0
MAX_COUNTS = 10_000
"""The number of pairs of an event and an endpoint that are counted; further endpoints are not."""


class Cluster(RetryableHandler):
    """Several nodes as one handler. Nothing is opened before the first call.

    Args:
        source: a registry, or endpoints that all serve every service.
        balancer: picks a node for each call.
        options: how nodes are watched and chosen.
        shared: what all connections share. Some of its options are made stricter for a cluster.
        transports: by scheme; a node of any other scheme is passed over.
    """

    def __init__(
        self,
        source: Registry | Sequence[Endpoint],
        balancer: Balancer,
        options: ClusterOptions,
        shared: Shared,
        transports: Mapping[str, Transport],
    ) -> None:
        self.options = options
        self.balancer = balancer
        self._source = source
        resolve_now = getattr(source, "resolve_now", None)  # an optional method of registries
        self._resolver: Callable[[str], object] | None = (
            None if inspect.iscoroutinefunction(resolve_now) else resolve_now
        )
        self.client_id = f"{shared.rng.getrandbits(64):016x}"
        connection = shared.options
        shared.options = dataclasses.replace(
            connection,
            attempt_s=connection.attempt_s or options.attempt_s,
            max_backoff_s=min(connection.max_backoff_s, options.max_backoff_s),
            idle_s=None,  # heartbeats need a connection
        )
        self.fast_paths: dict[str, FastPath] = {}
        self._peer_resources = PeerResources(options, shared, transports)
        permits = options.redirect_to
        self._redirect_targets = RedirectTargets(permits, shared, transports) if permits is not None else None
        self._pools: dict[str, Pool] = {}
        self._peers: dict[str, Peer] = {}
        self._silence = SilenceWatch(self._look)
        self._watching: dict[str, asyncio.Task[None]] = {}
        self._leaving: set[asyncio.Task[None]] = set()
        self._passed_over: set[str] = set()
        self._checking: asyncio.Task[None] | None = None
        self._problem = ""
        self._closed = False
        self.counts: Counter[tuple[EventKind, str]] = Counter()

    def __repr__(self) -> str:
        if isinstance(self._source, Sequence):
            return ", ".join(endpoint.address for endpoint in self._source)
        return repr(self._source)

    attempt = handler = call_at_node  # pyright: ignore[reportAssignmentType]  # it takes any cluster

    def call_with_routing(self, call: Call, recover: Recover | None) -> Awaitable[Any]:
        """Make a call that has no fast path: it has a route or streams, or has to wait."""
        service, route = call.method.service, call.route
        pool = self._pools.get(service) or self._open(service)
        named = route.pinned if route is not None and route.redirects else None
        if named is not None and self._redirect_targets is not None and named not in pool.nodes:
            return self._redirect_targets.call(named, call, recover)
        return pool.call_with_routing(call, recover)

    def call_again(self, call: Call, recover: Recover | None, error: Unsent | Abandoned) -> Awaitable[Any]:
        """Make a call again that was taken from a node which has stalled, or was never sent."""
        if isinstance(error, Abandoned):
            call = moved(call, error, asyncio.get_running_loop().time())
        return self.call_with_routing(call, recover)

    @property
    def peers(self) -> tuple[Peer, ...]:
        """All endpoints."""
        return tuple(self._peers.values())

    @property
    def nodes(self) -> tuple[Node, ...]:
        """All nodes of the services called so far."""
        return tuple(node for pool in self._pools.values() for node in pool.nodes.values())

    def watch(self, service: str) -> None:
        """Find and connect to the nodes of a service now, and not only when it is first called."""
        if service not in self._pools:
            self._open(service)

    async def ready(self, service: str, count: int) -> None:
        """Wait until `count` nodes of a service take calls."""
        self.watch(service)
        await self._pools[service].ready(count)

    async def close(self) -> None:
        """Close all connections and watches. Calls in progress fail with UNAVAILABLE."""
        self._closed = True
        self._silence.close()
        tasks = [*self._watching.values(), *self._leaving]
        if self._checking is not None:
            tasks.append(self._checking)
        self._watching.clear()
        for task in tasks:
            task.cancel()
        if tasks:
            await asyncio.wait(tasks)
        for pool in self._pools.values():
            pool.close()
        self._pools.clear()
        peers = list(self._peers.values())
        self._peers.clear()
        await asyncio.gather(*(peer.close() for peer in peers))
        if self._redirect_targets is not None:
            await self._redirect_targets.close()

    # --------------------------------------------------------------------------------------- what pools need

    def acquire(self, endpoint: Endpoint) -> Peer | None:
        """The peer at an endpoint, with its uses counted up; None where this client has no transport for it."""
        if not self._speaks(endpoint):
            if endpoint.address not in self._passed_over and len(self._passed_over) < 1000:
                self._passed_over.add(endpoint.address)
                known = ", ".join(f"{scheme}://" for scheme in sorted(self._peer_resources.transports))
                logger.warning("%s is passed over: this client has %s only", endpoint.address, known)
            return None
        peer = self._peers.get(endpoint.address)
        if peer is None:
            peer = self._peers[endpoint.address] = Peer(endpoint, self._peer_resources, self._peer_changed)
            peer.start()
            self._silence.start(peer.context)
        peer.uses += 1
        return peer

    def _speaks(self, endpoint: Endpoint) -> bool:
        transports = self._peer_resources.transports
        if endpoint.scheme in transports or isinstance(self._source, Sequence):
            return True
        # datagrams are neither encrypted nor signed, so a registry cannot send a client there that has only `tls`
        return has_transport(endpoint, transports) and "tcp" in transports

    def release(self, peer: Peer) -> None:
        """Count its uses down. After the last one it closes, once its calls in progress have ended."""
        peer.uses -= 1
        if peer.uses == 0 and not self._closed:
            self._peers.pop(peer.address, None)
            peer.unlist()
            leaving = asyncio.get_running_loop().create_task(peer.leave(), context=contextvars.Context())
            self._leaving.add(leaving)
            leaving.add_done_callback(self._leaving.discard)

    def tell(self, event: ClusterEvent) -> None:
        """Count it, and tell the listener. An error of the listener is logged, as no caller could handle it."""
        key = (event.kind, event.endpoint)
        if key in self.counts or len(self.counts) < MAX_COUNTS:
            self.counts[key] += 1
        try:
            self.options.on_event(event)
        except Exception:
            logger.exception("the listener of cluster events raised an error for: %s", event)

    def problem(self) -> str:
        """Why the registry cannot be reached; empty when it can."""
        return "" if isinstance(self._source, Sequence) else self._source.problem

    # ----------------------------------------------------------------------------------------------- watching

    def _open(self, service: str) -> Pool:
        if self._closed:
            raise RpcError(Code.FAILED_PRECONDITION, "this client is closed; make a new one", executed=False)
        pool = self._pools[service] = Pool(service, self)
        if isinstance(self._source, Sequence):
            pool.update(Registration(service, endpoint, version="") for endpoint in self._source)
        else:
            loop = asyncio.get_running_loop()
            self._watching[service] = loop.create_task(
                self._watch(self._source, pool), name=f"rpcfw watch {service}", context=contextvars.Context()
            )
            if self._checking is None:
                self._checking = loop.create_task(
                    self._check_registry(self._source), name="rpcfw registry", context=contextvars.Context()
                )
        return pool

    async def _watch(self, registry: Registry, pool: Pool) -> None:
        while True:
            try:
                async with contextlib.aclosing(registry.watch(pool.service)) as snapshots:
                    async for snapshot in snapshots:
                        self._tell_of_registry(registry)
                        pool.update(sorted(snapshot, key=_order))
                logger.warning("the registry ended its watch of %s; what is known stays", pool.service)
                return
            except Exception:
                logger.exception("the watch of %s failed; it begins again", pool.service)
                await asyncio.sleep(_WATCH_AGAIN_S)

    async def _check_registry(self, registry: Registry) -> None:
        """Poll the registry's problem, which its watches do not report, and request new lists for outdated pools."""
        while True:
            self._tell_of_registry(registry)
            if self._resolver is not None:
                for pool in self._pools.values():
                    if pool.may_be_outdated():
                        self._resolve_now(pool.service)
            await asyncio.sleep(_ASK_REGISTRY_S)

    def _resolve_now(self, service: str) -> None:
        if self._resolver is None:
            return
        try:
            self._resolver(service)
        except Exception:
            self._resolver = None
            logger.exception("resolve_now(%r) of the registry failed and will not be called again", service)

    def _tell_of_registry(self, registry: Registry) -> None:
        if registry.problem != self._problem:
            self._problem = registry.problem
            now = asyncio.get_running_loop().time()
            self.tell(ClusterEvent(now, EventKind.REGISTRY, "", "", self._problem or "it can be reached"))

    def _look(self, now: float, late_s: float) -> None:
        """Find peers that have stalled or recovered. For `late_s` seconds this process itself did not run."""
        if late_s > LOOK_S:
            for node in self.nodes:
                node.paused(now)
        for peer in list(self._peers.values()):
            was_stalled = peer.stalled
            peer.look(now, late_s)
            if peer.stalled != was_stalled:
                why = "it answers again" if was_stalled else "it does not answer, so calls avoid it"
                self._peer_changed(peer, ClusterEvent(now, EventKind.STALLED, peer.address, "", why))
            elif was_stalled:
                # further calls may have reached it, which were being sent or waited for their turn
                self._peer_changed(peer, None)

    def _peer_changed(self, peer: Peer, event: ClusterEvent | None) -> None:
        """The state of a peer has changed, with an event for the listener or without."""
        if event is not None:
            self.tell(event)
        # it was released, and there may be a new peer at its endpoint
        if self._peers.get(peer.address) is not peer:
            return
        kind = event.kind if event is not None else None
        anew = kind is EventKind.RESTARTED or (kind is EventKind.UP and peer.was_silent)
        for pool in list(self._pools.values()):
            if anew:
                pool.forget_statistics(peer)
            pool.changed(peer)
            if pool.is_unavailable(peer):
                self._resolve_now(pool.service)


def _order(known: Registration) -> tuple[str, ...]:
    """A fixed order: where an address is registered more than once, always the same registration wins."""
    return known.key, str(known.endpoint), known.version, known.instance
