"""Follows the instances in a registry, polls their health and statistics, and summarizes them for the page."""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any

import msgspec

import rpcfw
from rpcfw._cli.call.inventory import Entry, LiveInventory, ServerState, StatusClients
from rpcfw._cli.console.effects import routing_warnings
from rpcfw._cli.console.rates import ErrorCounts, Rate, Timeline, Window, total
from rpcfw._core.endpoint import Endpoint
from rpcfw._core.metadata import grouped
from rpcfw._protocols.calls.stub import make_stub, with_options
from rpcfw.config.rules.matching import RuleKey, unmatched
from rpcfw.config.rules.model import Rules
from rpcfw.registry import Registration, Registry
from rpcfw.telemetry.statistics import STATISTICS, WRONG_TOKEN, Report, StatisticsService
from rpcfw.transport import Transport

MAX_ENTRIES = 5000
TIMEOUT_S = 1.5
_PROBE_S = 30.0
_SHOWN = ("address", "weight", "labels", "health")
_UNIDENTIFIED_SHARE = 0.2
"""Callers and servers are polled at different times, so a smaller difference between their rates is ignored."""


class _Pollers(StatusClients):
    """Status clients that also read statistics. All servers are queried at once, so none can delay another."""

    def __init__(self, transports: Mapping[str, Transport] | None, token: Callable[[], str]) -> None:
        super().__init__(TIMEOUT_S, transports)
        self._slots = asyncio.Semaphore(2 * MAX_ENTRIES)
        self._token = token
        self.windows: dict[str, dict[str, Window]] = {}
        self.errors = ErrorCounts(asyncio.get_running_loop().time())
        self.hints: dict[str, str] = {}
        self._probe_at: dict[str, float] = {}

    async def ask(self, endpoint: Endpoint, listed: Iterable[Registration] = ()) -> ServerState:
        """Query a server's status, and update its statistics or the hint that explains why they are missing."""
        state, address = await super().ask(endpoint, listed), endpoint.address
        windows: dict[str, Window] = {}
        if state.reason:
            hint = ""
            self._probe_at.pop(address, None)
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
        if (now := asyncio.get_running_loop().time()) >= self._probe_at.get(address, now):
            try:
                await with_options(
                    make_stub(StatisticsService, self._clients[address]), timeout_s=TIMEOUT_S
                ).read_packed()
            except rpcfw.RpcError as error:
                if WRONG_TOKEN in error.message:
                    return True
                if error.code not in (rpcfw.Code.UNAVAILABLE, rpcfw.Code.DEADLINE_EXCEEDED):
                    self._probe_at[address] = now + _PROBE_S
        return False

    async def _read(self, address: str, windows: dict[str, Window], is_grpc: bool) -> str:
        stub = make_stub(StatisticsService, self._clients[address])
        stub = with_options(stub, timeout_s=TIMEOUT_S, metadata={"authorization": f"Bearer {self._token()}"})
        try:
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
        self._probe_at.pop(address, None)
        await super().forget(address)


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
        self._clients = self._polled = _Pollers(transports, token)
        self.timelines: dict[str, Timeline] = defaultdict(Timeline)

    def warnings(self, rules: Rules, entries: Sequence[Entry], previews: bool = False) -> dict[RuleKey, str]:
        """Return the reason for each rule that matches nothing or leaves no instance."""
        by_service = grouped((entry.registration.service, entry) for entry in entries)
        instances = {name: [each.registration for each in by_service.get(name, ())] for name in self._listed}
        methods: dict[str, set[str]] = {}
        for state in self._states.values():
            for service, names in state.methods.items():
                methods.setdefault(service, set()).update(names)
        found = unmatched(rules, instances, methods, is_complete=not (self._names or self.problem))
        warnings: dict[RuleKey, str] = {}
        for name, table in rules.services.items():
            warnings.update(routing_warnings(name, table, by_service.get(name, ()), previews))
        return warnings | {rule: f"it matches nothing: {why}" for rule, why in found.items()}

    def summary(self, entries: Sequence[Entry]) -> dict[str, Any]:
        """Update the timelines. Return the services with their instances and methods, and the calls between them."""
        instances: dict[str, list[dict[str, Any]]] = defaultdict(list)
        instances |= {name: [] for name, listed in sorted(self._listed.items()) if not listed}
        now, versions = asyncio.get_running_loop().time(), defaultdict[str, dict[str, Rate]](dict)
        methods: dict[str, dict[str, Rate]] = {}
        processes: dict[str, tuple[Window, set[str]]] = {}
        counted: dict[tuple[str, str], str] = {}  # the versions; a server can have several addresses
        for entry in entries:
            service, address = entry.registration.service, entry.registration.endpoint.address
            windows, own = self._polled.windows.get(address, {}), Rate()
            version = entry.registration.version
            for server, window in windows.items():
                version = version or window.versions.get(service, "")
                of_version = versions[service].setdefault(version, Rate())
                processes.setdefault(window.process, (window, set()))[1].add(service)
                by_method = methods.setdefault(service, defaultdict(Rate))
                for path, rate in window.incoming.items():
                    if path.startswith(f"{service}/"):
                        own.add(rate)
                        if (server, service) not in counted:
                            by_method[path.partition("/")[2]].add(rate)
                            of_version.add(rate)
                counted[server, service] = version
            shown = {key: value for key, value in entry.document().items() if key in _SHOWN}
            shown["version"] = version
            shown["reason"] = entry.reason.removesuffix(" (--timeout)")  # the console has no such option
            hint = self._polled.hints.get(address, "")
            instances[service].append({**shown, "rate": own.document() if windows else None, "hint": hint})
        totals = {service: total(rates.values()) for service, rates in methods.items()}
        for service, rate in totals.items():
            self.timelines[service].add(now, rate)
        for (server, path, code), count in self._polled.errors.take(now).items():
            service, _, method = path.partition("/")
            if service in instances:
                version = counted.get((server, service), "") if server else "(callers)"
                self.timelines[service].add_errors(now, (version, method, code), count)
        services = [
            {
                "name": name,
                "instances": listed,
                "rate": totals[name].document() if name in totals else None,
                "versions": {key: rate.document() for key, rate in versions[name].items()},
                "methods": [
                    {"name": key, "rate": rate.document()}
                    for key, rate in sorted(methods.get(name, {}).items())
                ],
            }
            for name, listed in instances.items()
        ]
        limit = f"only the first {MAX_ENTRIES:,} instances are shown" if len(entries) >= MAX_ENTRIES else ""
        calls = _calls(processes.values(), totals)
        return {
            "registry": self._where,
            "problem": self.problem or limit,
            "services": services,
            "calls": calls,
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
