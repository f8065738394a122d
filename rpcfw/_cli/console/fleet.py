"""Follows the instances in a registry, polls their health and statistics, and summarizes them for the page."""

import asyncio
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any

import msgspec

import rpcfw
from rpcfw._cli.call.inventory import POLL_S, InventoryEntry, LiveInventory, ServerState, StatusClients
from rpcfw._cli.console.departures import Departures
from rpcfw._cli.console.effects import routing_warnings
from rpcfw._cli.console.error_counts import ErrorCounts
from rpcfw._cli.console.rates import Rate, Window, total
from rpcfw._cli.console.timeline import Timeline
from rpcfw._core.endpoint import Endpoint
from rpcfw._core.metadata import grouped
from rpcfw._protocols.calls.stub import make_stub, with_options
from rpcfw.config.rules.matching import RuleKey, unmatched
from rpcfw.config.rules.model import Rules
from rpcfw.registry import Registration, Registry
from rpcfw.telemetry.statistics import STATISTICS, WRONG_TOKEN, Report, StatisticsService
from rpcfw.transport import Transport

MAX_ENTRIES = 20_000
TIMEOUT_S = 1.5
_PROBE_S = 30.0
"""Seconds until a gRPC server without statistics is probed again."""
_UNIDENTIFIED_SHARE = 0.2
"""Callers and servers are polled at different times, so a smaller difference between their rates is ignored."""


class _StatisticsClients(StatusClients):
    """Status clients that also read statistics."""

    def __init__(self, transports: Mapping[str, Transport] | None, token: Callable[[], str]) -> None:
        super().__init__(TIMEOUT_S, transports)
        self._token = token
        # The recent reports by address, and then by server ID, because several workers can share an address.
        self.windows: dict[str, dict[str, Window]] = {}
        self.errors = ErrorCounts(asyncio.get_running_loop().time())
        self.hints: dict[str, str] = {}
        self._next_probe_at: dict[str, float] = {}

    async def _query(self, endpoint: Endpoint, listed: Iterable[Registration]) -> ServerState:
        """Query a server's status, and update its statistics or the hint that explains why they are missing."""
        state = await super()._query(endpoint, listed)
        address = endpoint.address
        windows: dict[str, Window] = {}
        if state.reason:
            hint = ""
            self._next_probe_at.pop(address, None)
        elif endpoint.is_grpc and self._token() and not await self._has_statistics(address):
            hint = (
                "Statistics over gRPC require a current rpcfw server with statistics on and no expose list."
            )
        elif not endpoint.is_grpc and STATISTICS not in state.services:
            hint = "Statistics are off. Start the server with rpcfw run --statistics-token-file FILE."
        elif not self._token():
            hint = "To see statistics, start the console with --statistics-token-file FILE."
        else:
            hint = await self._read(address, windows, endpoint.is_grpc)
        self.windows[address], self.hints[address] = windows, hint
        return state

    async def _has_statistics(self, address: str) -> bool:
        """Probe a gRPC server without the token, which servers without statistics must not receive."""
        if self.windows.get(address):
            return True
        now = asyncio.get_running_loop().time()
        if address in self._next_probe_at and now < self._next_probe_at[address]:
            return False
        try:
            stub = make_stub(StatisticsService, self._clients[address])
            await with_options(stub, timeout_s=TIMEOUT_S).read_packed()
        except rpcfw.RpcError as error:
            # Only a server that has statistics rejects the missing token with this detail.
            if WRONG_TOKEN in error.details:
                return True
            # These two errors do not show whether the server has statistics, so the next poll probes again.
            if error.code not in (rpcfw.Code.UNAVAILABLE, rpcfw.Code.DEADLINE_EXCEEDED):
                self._next_probe_at[address] = now + _PROBE_S
        return False

    async def _read(self, address: str, windows: dict[str, Window], is_grpc: bool) -> str:
        """Read a server's reports into `windows`, one for each worker. Return a hint if any is missing."""
        stub = make_stub(StatisticsService, self._clients[address])
        stub = with_options(stub, timeout_s=TIMEOUT_S, metadata={"authorization": f"Bearer {self._token()}"})
        try:
            # Over gRPC, the reports are served as MessagePack bytes.
            if is_grpc:
                reports = msgspec.msgpack.decode(await stub.read_packed(), type=list[Report | None])
            else:
                reports = await stub.read()
        except msgspec.MsgspecError as error:
            return f"Statistics are invalid: {error!s:.200}."
        except rpcfw.RpcError as error:
            return f"Statistics are unavailable: {error.message:.200}."
        for report in filter(None, reports):  # a restarted server has a new ID, and so a new window
            windows[report.server] = self.windows.get(address, {}).get(report.server) or Window()
            windows[report.server].add(report)
            self.errors.add(asyncio.get_running_loop().time(), report)
        return "Statistics are incomplete because a worker does not respond." if None in reports else ""

    async def forget(self, address: str) -> None:
        """Close the connection to a server and discard its statistics."""
        self.windows.pop(address, None)
        self.hints.pop(address, None)
        self._next_probe_at.pop(address, None)
        await super().forget(address)


class _ServiceRates:
    """Adds up the calls of one service by version and by method. A server with several addresses counts once."""

    def __init__(self, service: str) -> None:
        self._prefix = f"{service}/"
        self.versions: dict[str, Rate] = defaultdict(Rate)
        self.methods: dict[str, Rate] = defaultdict(Rate)
        self.server_versions: dict[str, str] = {}

    def add(self, version: str, windows: Mapping[str, Window]) -> Rate:
        """Add the worker processes of an instance, and return the instance's rate."""
        own = Rate()
        for server, window in windows.items():
            of_version = self.versions[version]  # an idle version is listed too
            is_first_address = server not in self.server_versions
            for path, rate in window.incoming.items():
                if not path.startswith(self._prefix):
                    continue
                own.add(rate)
                if is_first_address:
                    self.methods[path.removeprefix(self._prefix)].add(rate)
                    of_version.add(rate)
            self.server_versions[server] = version
        return own


class Fleet(LiveInventory):
    """A live inventory that includes call statistics."""

    max_entries = MAX_ENTRIES

    def __init__(
        self,
        registry: Registry,
        names: Sequence[str],
        where: str,
        transports: Mapping[str, Transport] | None,
        token: Callable[[], str],
    ) -> None:
        super().__init__(registry, names, TIMEOUT_S, where, transports)
        # Replace the base class's clients. `_statistics` is the same object with its more specific type.
        self._clients = self._statistics = _StatisticsClients(transports, token)
        self.timelines: dict[str, Timeline] = defaultdict(Timeline)
        self._departures: dict[str, Departures] = defaultdict(Departures)

    def warnings(
        self, rules: Rules, entries: Sequence[InventoryEntry], include_tagged_calls: bool = False
    ) -> dict[RuleKey, str]:
        """Return the reason for each rule that matches nothing or leaves no instance."""
        by_service = grouped((entry.registration.service, entry) for entry in entries)
        instances = {name: [each.registration for each in by_service.get(name, ())] for name in self._listed}
        methods: dict[str, set[str]] = {}
        for state in self._states.values():
            for service, names in state.methods.items():
                methods.setdefault(service, set()).update(names)
        # Services may be missing from the list if the user has selected some, or if the registry is unavailable.
        found = unmatched(rules, instances, methods, is_complete=not (self._names or self.problem))
        warnings: dict[RuleKey, str] = {}
        for name, table in rules.services.items():
            warnings.update(routing_warnings(name, table, by_service.get(name, ()), include_tagged_calls))
        for rule, why in found.items():
            warnings[rule] = "; ".join(filter(None, [f"it matches nothing: {why}", warnings.get(rule)]))
        return warnings

    def call_rates(self, service: str, entries: Sequence[InventoryEntry]) -> dict[str, float]:
        """Return the calls per second of a service by address, for the instances that have statistics."""
        rates = _ServiceRates(service)
        addresses = [
            each.registration.endpoint.address for each in entries if each.registration.service == service
        ]
        windows = self._statistics.windows
        return {each: rates.add("", windows[each]).calls for each in addresses if windows.get(each)}

    def summary(self, entries: Sequence[InventoryEntry]) -> dict[str, Any]:
        """Update the timelines. Return the services with their instances and methods, and the calls between them."""
        now = asyncio.get_running_loop().time()
        down: dict[str, Sequence[InventoryEntry]] = {
            name: [] for name in sorted(self._listed) if not self._listed[name]
        }
        by_service = {**down, **grouped((entry.registration.service, entry) for entry in entries)}
        rates = {name: _ServiceRates(name) for name in by_service}
        services = [self._service(now, name, own, rates[name]) for name, own in by_service.items()]
        self._update_timelines(now, rates)
        totals = {name: total(each.versions.values()) for name, each in rates.items()}
        return {
            "registry": self._where,
            "problem": "; ".join(filter(None, [self.problem, self.omitted])),
            "poll_s": round(POLL_S + self._statistics.queued_s, 1),
            "services": services,
            "calls": _calls(self._processes(entries), totals),
        }

    def _service(
        self, now: float, name: str, entries: Sequence[InventoryEntry], rates: _ServiceRates
    ) -> dict[str, Any]:
        instances = [self._instance(entry, rates) for entry in entries]
        departures = self._departures[name]
        if self._omitted_entries:  # an instance that no longer fits in the list has not left
            departures.update(now, self._listed[name])
        else:
            departures.update(now, (entry.registration for entry in entries))
        gone = [
            _described(
                InventoryEntry(
                    each.registration, "GONE", reason=f"left the registry {now - each.left_at:.0f} s ago"
                )
            )
            for each in departures.gone.values()
        ]
        return {
            "name": name,
            "instances": instances,
            "gone": gone,
            "rate": total(rates.versions.values()).document() if rates.versions else None,
            "versions": {key: rate.document() for key, rate in rates.versions.items()},
            "methods": [
                {"name": key, "rate": rate.document()} for key, rate in sorted(rates.methods.items())
            ],
        }

    def _instance(self, entry: InventoryEntry, rates: _ServiceRates) -> dict[str, Any]:
        """Describe an instance, and add its calls to `rates`."""
        shown = _described(entry)
        windows = self._statistics.windows.get(shown["address"], {})
        for window in windows.values():
            shown["version"] = shown["version"] or window.versions.get(entry.registration.service, "")
        shown["rate"] = rates.add(shown["version"], windows).document() if windows else None
        shown["hint"] = self._statistics.hints.get(shown["address"], "")
        return shown

    def _update_timelines(self, now: float, rates: Mapping[str, _ServiceRates]) -> None:
        for service, each in rates.items():
            if each.versions:
                self.timelines[service].add(now, each.versions)
        for kind, errors in self._statistics.errors.take(now).items():
            service, _, method = kind.path.partition("/")
            if service in rates:
                # `kind.server` is empty if a client reported the errors. The timeline lists client errors under the
                # placeholder version "(callers)".
                version = rates[service].server_versions.get(kind.server, "") if kind.server else "(callers)"
                self.timelines[service].add_errors((version, method, kind.code, kind.exception), errors)

    def _processes(self, entries: Sequence[InventoryEntry]) -> Iterable[tuple[Window, set[str]]]:
        """Return the reports and the services of each process."""
        found: dict[str, tuple[Window, set[str]]] = {}
        for entry in entries:
            for window in self._statistics.windows.get(entry.registration.endpoint.address, {}).values():
                _, services = found.setdefault(window.process, (window, set()))
                services.add(entry.registration.service)
        return found.values()


def _described(entry: InventoryEntry) -> dict[str, Any]:
    endpoint = entry.registration.endpoint
    return {
        "address": endpoint.address,
        "weight": endpoint.weight,
        "labels": dict(endpoint.labels),
        "health": entry.health,
        "version": entry.registration.version,
        "reason": entry.reason.removesuffix(" (--timeout)"),  # the console has no such option
    }


def _calls(processes: Iterable[tuple[Window, set[str]]], served: Mapping[str, Rate]) -> list[dict[str, Any]]:
    """Return the edges of the call graph. A caller is named after the services of its process, or is "" if unknown."""
    edges: dict[tuple[str, str], Rate] = defaultdict(Rate)
    identified: dict[str, float] = defaultdict(float)
    for window, services in processes:
        for path, rate in window.outgoing.items():
            callee = path.partition("/")[0]
            edges[" + ".join(sorted(services)), callee].add(rate)
            identified[callee] += rate.calls
    rates = {edge: rate.document() for edge, rate in edges.items()}
    for service, rate in served.items():
        if (rest := rate.calls - identified[service]) > _UNIDENTIFIED_SHARE * rate.calls:
            rates["", service] = {"calls": round(rest, 2)}
    return [{"caller": one, "callee": other, "rate": rate} for (one, other), rate in sorted(rates.items())]
