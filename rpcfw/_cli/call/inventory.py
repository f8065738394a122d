"""Combines the services listed in a registry with the live status of each server.

Registries and servers are untrusted, so the amount of data is limited. Their text is returned unchanged, and the code
that prints it must sanitize it, as `services.py` does.
"""

import asyncio
import contextlib
import dataclasses
import datetime
from collections.abc import AsyncIterator, Iterable, Mapping, Sequence
from types import TracebackType
from typing import Any, Self

import rpcfw
from rpcfw._cli.call.pace import Pace
from rpcfw._cli.output import say
from rpcfw._cli.targets import first_snapshot, grpc_schemas
from rpcfw._core.endpoint import Endpoint
from rpcfw._core.metadata import grouped
from rpcfw._core.runtime.notifier import wait_at_most
from rpcfw._protocols.native.client.channel import Channel
from rpcfw._protocols.native.client.connection import ClientConnection
from rpcfw.errors import Code, RpcError
from rpcfw.generic import GenericStub, service_from_schema
from rpcfw.registry import Registration, Registry
from rpcfw.transport import Transport
from rpcfw.transport.descriptors import descriptor_limit

POLL_S = 1.25
"""Seconds between status requests to a server. Servers accept at most one ping per second."""
NAMES_S = 5.0
"""Interval between requests for the list of service names."""
MAX_SERVICES = 1000
QUERIES_PER_S = 500
"""The maximum rate of status requests to servers that are new or answered last time."""
RETRIES_PER_S = 100
"""The maximum rate of status requests to the other servers."""
_REST_PER_ENTRY_S = 0.0003
"""A live list pauses between updates in proportion to its length, because showing it takes time too."""
_MAX_REST_S = 4.0
_ASSUMED_DESCRIPTORS = 65_536
"""The limit on open files to assume if the system reports none."""
# The longest delay before reconnecting. It is below `POLL_S`, so that a restarted server is noticed promptly.
_MAX_BACKOFF_S = 0.8
_GRPC_HEALTH = "grpc.health.v1.Health"

SERVING, NOT_SERVING, DRAINING = "SERVING", "NOT_SERVING", "DRAINING"
UNREACHABLE, UNKNOWN = "UNREACHABLE", "UNKNOWN"


@dataclasses.dataclass(frozen=True, slots=True)
class ServerState:
    """The result of querying a server's status.

    Attributes:
        load: The load reported in its heartbeat, or empty if the query failed.
        services: The names and versions of its services.
        reason: Why the query failed.
        is_datagram: True for a datagram server, which cannot be queried.
        methods: The method names of its services.
    """

    load: Mapping[str, Any] = dataclasses.field(default_factory=dict)
    services: Mapping[str, str] = dataclasses.field(default_factory=dict)
    reason: str = ""
    is_datagram: bool = False
    methods: Mapping[str, Iterable[str]] = dataclasses.field(default_factory=dict)


@dataclasses.dataclass(frozen=True, slots=True)
class InventoryEntry:
    """The status of one service on one server.

    Attributes:
        registration: The registry entry.
        health: SERVING, NOT_SERVING, DRAINING or UNREACHABLE, or UNKNOWN if the server has not been queried.
        running: Number of calls in progress across all of the server's services, or None if unknown.
        lag_ms: The server's event loop lag, or None if unknown.
        reason: Why the service is not SERVING.
    """

    registration: Registration
    health: str = UNKNOWN
    running: int | None = None
    lag_ms: float | None = None
    reason: str = ""

    def document(self) -> dict[str, Any]:
        """Return the entry as JSON-compatible data."""
        registration, endpoint = self.registration, self.registration.endpoint
        return {
            "service": registration.service,
            "version": registration.version,
            "address": endpoint.address,
            "weight": endpoint.weight,
            "labels": dict(endpoint.labels),
            "instance": registration.instance,
            "started_at": _instant(registration.started_at),
            "health": self.health,
            "running": self.running,
            "lag_ms": self.lag_ms,
            "reason": self.reason,
        }


class StatusClients:
    """An async context manager that holds the connections used to query server status.

    Queries are paced. Open connections may use half of the process's file descriptors, and queries in progress another
    quarter. Further servers get a new connection for each query.
    """

    def __init__(self, timeout_s: float, transports: Mapping[str, Transport] | None = None) -> None:
        self._timeout_s = timeout_s
        self._transports = transports
        # Busy polling spends CPU time to reduce latency, which status queries do not need.
        self._options = rpcfw.ConnectionOptions(
            max_backoff_s=_MAX_BACKOFF_S, attempt_s=timeout_s, busy_poll_turns=0
        )
        self._clients: dict[str, rpcfw.Client] = {}
        descriptors = descriptor_limit() or _ASSUMED_DESCRIPTORS
        self._slots = asyncio.Semaphore(descriptors // 4)
        self._max_kept = descriptors // 2
        self._kept: set[str] = set()  # the addresses whose connections stay open between queries
        self._failed: set[str] = set()
        self._queries = Pace(QUERIES_PER_S)
        self._retries = Pace(RETRIES_PER_S)  # a separate queue, so that dead servers do not delay the others

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        clients = [*self._clients.values()]
        self._clients.clear()
        await asyncio.gather(*(client.close() for client in clients))

    @property
    def queued_s(self) -> float:
        """How long the latest query of a new or responsive server waited for its turn.

        The console adds this to the polling interval that it shows.
        """
        return self._queries.waited_s

    async def ask(self, endpoint: Endpoint, listed: Iterable[Registration] = ()) -> ServerState:
        """Query a server's status. Connection errors are reported in the result instead of being raised.

        A gRPC server is asked for the health of each service in `listed`, which are its registrations.
        """
        address = endpoint.address
        pace = self._retries if address in self._failed else self._queries
        await pace.wait()
        async with self._slots:
            state = await self._query(endpoint, listed)
            if state.reason:
                self._failed.add(address)
            else:
                self._failed.discard(address)
            if len(self._kept) < self._max_kept:
                self._kept.add(address)
            if address not in self._kept:
                await self._disconnect(address)
        return state

    async def _query(self, endpoint: Endpoint, listed: Iterable[Registration]) -> ServerState:
        if endpoint.scheme == "udp":
            return ServerState(
                reason="a server that is reached by datagrams cannot be asked", is_datagram=True
            )
        try:
            async with asyncio.timeout(self._timeout_s):
                channel = self._channel(endpoint)
                connection = await channel.connected()
                if not isinstance(connection, ClientConnection):  # a gRPC server reports no load
                    names = {one.service for one in listed}
                    return ServerState(
                        {"unhealthy": await _unhealthy(self._clients[endpoint.address], names)}
                    )
                await connection.session.ping()
                hello = connection.hello
                served = {name: version for name, (version, _) in hello.services.items()} if hello else {}
                methods = {name: each for name, (_, each) in hello.services.items()} if hello else {}
                return ServerState(connection.session.peer_load, served, methods=methods)
        except TimeoutError:
            return ServerState(reason=f"no answer within {self._timeout_s:g} s (--timeout)")
        except RpcError as error:
            return ServerState(reason=error.message)
        except (ConnectionError, ImportError, ValueError) as error:
            return ServerState(reason=str(error))

    async def forget(self, address: str) -> None:
        """Close the connection to a server."""
        self._kept.discard(address)
        self._failed.discard(address)
        await self._disconnect(address)

    async def _disconnect(self, address: str) -> None:
        if (client := self._clients.get(address)) is not None:
            await client.close()
            # Remove the client last, so that `__aexit__` still closes it if this task is cancelled.
            self._clients.pop(address, None)

    def _channel(self, endpoint: Endpoint) -> Channel:
        client = self._clients.get(endpoint.address)
        if client is None:
            client = self._clients[endpoint.address] = rpcfw.connect(
                endpoint, options=self._options, transports=self._transports
            )
        (channel,) = client.nodes
        assert isinstance(channel, Channel)
        return channel


async def _unhealthy(client: rpcfw.Client, services: Iterable[str]) -> list[str]:
    """Return the services that a gRPC server reports as unhealthy."""
    health = GenericStub(client, service_from_schema(grpc_schemas()[_GRPC_HEALTH]))
    return [service for service in sorted(services) if not await _is_healthy(health, service)]


async def _is_healthy(health: GenericStub, service: str) -> bool:
    for name in (service, ""):  # many servers only report their overall status
        try:
            reply = await health.call("Check", service=name)
        except RpcError as error:
            if error.code is Code.UNAVAILABLE:  # such as a proxy that has no backend
                return False
        else:
            return bool(reply["status"] == SERVING)
    return True  # health checking is optional, and may require credentials


async def take_inventory(
    registry: Registry,
    names: Sequence[str],
    timeout_s: float,
    where: str,
    transports: Mapping[str, Transport] | None = None,
) -> list[InventoryEntry]:
    """List the named services, or all services, with the status of each server.

    Raises RpcError if the registry is unavailable or does not support listing services.
    """
    wanted = names or await service_names(registry, timeout_s, where)
    if not names and len(wanted) > MAX_SERVICES:
        say(_cut_notice(MAX_SERVICES, len(wanted), "services"))
        wanted = wanted[:MAX_SERVICES]
    snapshots = await asyncio.gather(*(first_snapshot(registry, name, timeout_s, where) for name in wanted))
    listed = in_order(registration for snapshot, _ in snapshots for registration in snapshot)
    servers = grouped((one.endpoint.address, one) for one in listed)
    async with StatusClients(timeout_s, transports) as clients:
        states = await asyncio.gather(*(clients.ask(own[0].endpoint, own) for own in servers.values()))
    by_address = dict(zip(servers, states, strict=True))
    return [entry_of(registration, by_address[registration.endpoint.address]) for registration in listed]


def _cut_notice(shown: int, total: int, what: str) -> str:
    return f"only {shown:,} of {total:,} {what} are shown; pass the names of the services that you need"


async def service_names(registry: Registry, timeout_s: float, where: str) -> list[str]:
    """Return the service names in a registry. Raises RpcError if the request fails."""
    try:
        async with asyncio.timeout(timeout_s):
            return sorted(await registry.services())
    except TimeoutError:
        problem = registry.problem or f"no response within {timeout_s:g} s"
        raise RpcError(rpcfw.Code.UNAVAILABLE, f"cannot query {where}: {problem}") from None


class LiveInventory:
    """A continuously updated list of the registered services and their status.

    Enter it with ``async with``, then iterate over it to get a new list after each change or poll. Entering raises
    RpcError if the registry does not support listing services. An unreachable registry is retried.
    """

    max_entries: int | None = None  # the console's `Fleet` sets a limit

    def __init__(
        self,
        registry: Registry,
        names: Sequence[str],
        timeout_s: float,
        where: str,
        transports: Mapping[str, Transport] | None = None,
    ) -> None:
        self._registry = registry
        self._names = names
        self._timeout_s = timeout_s
        self._where = where
        self._clients = StatusClients(timeout_s, transports)
        self._listed: dict[str, frozenset[Registration]] = {}
        self._is_list_stale = False
        self._entries: dict[Registration, InventoryEntry] = {}
        self._servers: Mapping[str, Sequence[Registration]] = {}
        self._omitted_entries = 0
        self._omitted_services = 0
        self._states: dict[str, ServerState] = {}
        self._following: dict[str, asyncio.Task[None]] = {}
        self._pollers: dict[str, asyncio.Task[None]] = {}
        self._name_poller: asyncio.Task[None] | None = None
        self._updated = asyncio.Event()
        self._problem = ""

    @property
    def problem(self) -> str:
        """The error message that explains why the list of servers may be out of date, or an empty string."""
        return self._problem or self._registry.problem

    @property
    def omitted(self) -> str:
        """A notice that the list is cut because of its length, or an empty string."""
        if self._omitted_entries:
            return _cut_notice(len(self._entries), len(self._entries) + self._omitted_entries, "instances")
        if self._omitted_services:
            return _cut_notice(MAX_SERVICES, MAX_SERVICES + self._omitted_services, "services")
        return ""

    @property
    def is_loading(self) -> bool:
        """Whether the first response from the registry is still pending, so the list of servers may be incomplete."""
        if self._names:
            return any(name not in self._listed for name in self._names)
        # `__aenter__` has waited for the service names. Unless that failed, an empty list can mean an empty registry.
        return bool(self._problem and not self._listed)

    async def __aenter__(self) -> Self:
        for name in self._names:
            self._follow(name)
        if not self._names:
            try:
                self._follow_all(await service_names(self._registry, self._timeout_s, self._where))
            except RpcError as error:
                if error.code is not rpcfw.Code.UNAVAILABLE:
                    raise
                self._problem = error.message
            self._name_poller = asyncio.create_task(self._poll_service_names())
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        tasks = [*self._following.values(), *self._pollers.values()]
        if self._name_poller is not None:
            tasks.append(self._name_poller)
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        await self._clients.__aexit__(kind, error, trace)

    async def __aiter__(self) -> AsyncIterator[list[InventoryEntry]]:
        while True:
            self._updated.clear()
            if self._is_list_stale:
                self._update_entries()
                await self._update_pollers()
            yield list(self._entries.values())
            rest_s = min(len(self._entries) * _REST_PER_ENTRY_S, _MAX_REST_S)
            await asyncio.sleep(rest_s)
            # After a pause longer than `POLL_S`, this timeout is negative and expires immediately.
            await wait_at_most(self._updated, POLL_S - rest_s)

    def _update_entries(self) -> None:
        """Apply the registry's latest lists. The entries of unchanged registrations are reused."""
        self._is_list_stale = False
        listed = in_order(one for snapshot in self._listed.values() for one in snapshot)
        shown = listed[: self.max_entries]
        self._omitted_entries = len(listed) - len(shown)
        self._servers = grouped((one.endpoint.address, one) for one in shown)
        self._entries = {
            one: self._entries.get(one) or entry_of(one, self._states.get(one.endpoint.address))
            for one in shown
        }

    async def _poll_service_names(self) -> None:
        while True:
            await asyncio.sleep(NAMES_S)
            try:
                self._follow_all(await service_names(self._registry, self._timeout_s, self._where))
                self._problem = ""
            except RpcError as error:
                self._problem = error.message

    def _follow_all(self, names: Sequence[str]) -> None:
        for name in names:
            if name not in self._following and len(self._following) < MAX_SERVICES:
                self._follow(name)
        self._omitted_services = len(set(names) - self._following.keys())

    def _follow(self, name: str) -> None:
        self._following[name] = asyncio.get_running_loop().create_task(self._watch(name))

    async def _watch(self, name: str) -> None:
        async with contextlib.aclosing(self._registry.watch(name)) as snapshots:
            async for snapshot in snapshots:
                self._listed[name] = snapshot
                self._is_list_stale = True
                self._updated.set()

    async def _update_pollers(self) -> None:
        """Start polling newly listed servers, and stop polling those that were removed."""
        removed = self._pollers.keys() - self._servers.keys()
        for address in removed:
            self._pollers.pop(address).cancel()
            self._states.pop(address, None)
        await asyncio.gather(*map(self._clients.forget, removed))
        for address, registrations in self._servers.items():
            if address not in self._pollers:
                self._pollers[address] = asyncio.create_task(self._poll_status(registrations[0].endpoint))

    async def _poll_status(self, endpoint: Endpoint) -> None:
        address = endpoint.address
        while True:
            before = self._states.get(address)
            state = self._states[address] = await self._clients.ask(endpoint, self._servers[address])
            for registration in self._servers[address]:
                self._entries[registration] = entry_of(registration, state)
            if before is None or _has_health_changed(before, state):
                self._updated.set()
            await asyncio.sleep(POLL_S)


def _has_health_changed(before: ServerState, after: ServerState) -> bool:
    """Return whether a server's reachability, shutdown state or health differs between two status checks."""
    flags = [(bool(a.reason), a.load.get("draining"), a.load.get("unhealthy")) for a in (before, after)]
    return flags[0] != flags[1]


def in_order(registrations: Iterable[Registration]) -> list[Registration]:
    """Sort registrations by service and address."""
    return sorted(registrations, key=lambda one: (one.service, str(one.endpoint)))


def entry_of(registration: Registration, state: ServerState | None) -> InventoryEntry:
    """Combine a server's registry entry with its live status. The status is None until the server responds."""
    if state is None:
        return InventoryEntry(registration, reason="not asked yet")
    if state.reason:
        return InventoryEntry(
            registration, UNKNOWN if state.is_datagram else UNREACHABLE, reason=state.reason
        )
    load, name = state.load, registration.service
    if not registration.version:  # manually maintained registries have no versions
        registration = dataclasses.replace(registration, version=state.services.get(name, ""))
    running, lag_s = load.get("running"), load.get("lag_s")
    unhealthy = load.get("unhealthy")
    health, reason = SERVING, ""
    # `services` is empty if they are unknown, as for a gRPC server.
    if state.services and name not in state.services:
        health, reason = (
            NOT_SERVING,
            f"the server has no {name}; it serves {', '.join(sorted(state.services))}",
        )
    elif load.get("draining") is True:
        health, reason = DRAINING, "the server is shutting down"
    elif isinstance(unhealthy, list) and name in unhealthy:
        health, reason = NOT_SERVING, "the server reports it as unhealthy"
    return InventoryEntry(
        registration,
        health,
        running if isinstance(running, int) else None,
        round(lag_s * 1000, 3) if isinstance(lag_s, int | float) else None,
        reason,
    )


def _instant(seconds: float) -> str | None:
    if not seconds:
        return None
    with contextlib.suppress(ValueError, OverflowError, OSError):
        return datetime.datetime.fromtimestamp(seconds, datetime.UTC).isoformat(timespec="seconds")
    return None
