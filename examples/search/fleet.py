"""The client's view of the servers: rows for the live table, and cluster events that can be awaited.

Only the server names and process IDs come from the processes. Everything else comes from the client.
"""

import asyncio
import dataclasses
from collections.abc import Sequence
from typing import Protocol, runtime_checkable

import rpcfw
from examples.search.cluster import SearchProcess
from examples.search.timeline import Timeline
from examples.search.traffic import Traffic
from rpcfw.balancer import Node
from rpcfw.breaker import Breaker

_PASSED_OVER = (rpcfw.EventKind.ADDED, rpcfw.EventKind.RESTARTED)
"""Events that are not shown. A restarted server has a new port, so the event that follows covers them."""


@runtime_checkable
class Guarded(Node, Protocol):
    """A cluster node together with its ejection state and circuit breaker."""

    ejected: bool
    breaker: Breaker | None


@dataclasses.dataclass(frozen=True, slots=True)
class ServerRow:
    """A snapshot of one server. `running` and `lag_ms` are None until the first heartbeat arrives."""

    name: str
    pid: int
    address: str
    state: str
    breaker: str
    in_flight: int
    calls: int
    share: float
    latency_ms: float
    running: int | None
    lag_ms: float | None


class Fleet:
    """Tracks the servers as a client sees them. Pass `heard` as the client's `on_event`, then call `watch`."""

    def __init__(self, servers: Sequence[SearchProcess], timeline: Timeline) -> None:
        self._servers = servers
        self._timeline = timeline
        self._client: rpcfw.Client | None = None
        self._names: dict[str, str] = {}
        self._expected: list[tuple[rpcfw.EventKind, str, str, asyncio.Future[float]]] = []

    def watch(self, client: rpcfw.Client) -> None:
        """Set the client whose nodes are tracked."""
        self._client = client

    def heard(self, event: rpcfw.ClusterEvent) -> None:
        """Record a cluster event and resolve the futures that are waiting for it."""
        for node in self._nodes():
            self._names[node.endpoint.address] = node.labels.get("node", "?")
        name = self._names.get(event.endpoint, "")
        if event.kind not in _PASSED_OVER:
            self._notice(event, name)
        for kind, node_name, text, future in self._expected:
            if kind is event.kind and node_name == name and text in event.reason and not future.done():
                future.set_result(self._timeline.elapsed_s)
        self._expected = [expected for expected in self._expected if not expected[3].done()]

    def _notice(self, event: rpcfw.ClusterEvent, name: str) -> None:
        about = f"{name} at {event.endpoint}" if name else event.endpoint or "the registry"
        self._timeline.notice(f"{about}: {event.kind.value}{': ' if event.reason else ''}{event.reason}")

    def expect(self, kind: rpcfw.EventKind, name: str, text: str = "") -> asyncio.Future[float]:
        """Return a future for the time of the next `kind` event for server `name` whose reason contains `text`."""
        future: asyncio.Future[float] = asyncio.get_running_loop().create_future()
        self._expected.append((kind, name, text, future))
        return future

    def in_flight(self, name: str) -> int:
        """Return the number of calls in progress on a server."""
        return sum(node.in_flight for node in self._nodes() if node.labels.get("node") == name)

    def rows(self, traffic: Traffic) -> list[ServerRow]:
        """Return a snapshot of all servers, ordered by name."""
        now, recent = asyncio.get_running_loop().time(), traffic.last_second()
        nodes = {server.node: self._node_of(server) for server in self._servers}
        return [
            self._row(server, nodes[server.node], now, recent[server.node], recent.total())
            for server in self._servers
        ]

    def _row(
        self, server: SearchProcess, node: Guarded | None, now: float, calls: int, total: int
    ) -> ServerRow:
        share = calls / total if total else 0.0
        if node is None:
            state = "starting" if server.running else "gone"
            return ServerRow(
                server.node, server.pid, server.address, state, "-", 0, calls, share, 0.0, None, None
            )
        running, lag_s = node.reported.get("running"), node.reported.get("lag_s")
        return ServerRow(
            server.node,
            server.pid,
            node.endpoint.address,
            self._state(node),
            node.breaker.state(now).value if node.breaker is not None else "-",
            node.in_flight,
            calls,
            share,
            node.statistics.latency_s(now) * 1000,
            None if running is None else int(running),
            None if lag_s is None else lag_s * 1000,
        )

    @staticmethod
    def _state(node: Guarded) -> str:
        if not node.available:
            return "draining" if node.in_flight else "down"
        return "ejected" if node.ejected else "up"

    def _node_of(self, server: SearchProcess) -> Guarded | None:
        """Return the server's available node, or its most recent node if none is available."""
        known = [node for node in self._nodes() if node.labels.get("node") == server.node]
        known.sort(key=lambda node: node.available)
        return known[-1] if known else None

    def _nodes(self) -> list[Guarded]:
        nodes = self._client.nodes if self._client is not None else ()
        return [node for node in nodes if isinstance(node, Guarded)]
