"""The service that the console's page calls over HTTP. Methods that can change anything require the admin token."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import json
from collections.abc import AsyncIterator, Iterator, Mapping
from typing import Any

import rpcfw
from rpcfw._cli.call.inventory import SERVING, Entry
from rpcfw._cli.console.fleet import Fleet
from rpcfw._cli.console.forms import arguments_of, documentation
from rpcfw._cli.output import describe_error, to_json
from rpcfw._cli.targets import retry_if_replicated
from rpcfw._cli.values import parse_json
from rpcfw._core.runtime.notifier import Notifier
from rpcfw.config.rules.editing import list_rules, read_rules, set_rule, unset_rule
from rpcfw.config.source import ConfigError, Source
from rpcfw.errors import Code, RpcError
from rpcfw.generic import GenericError, generic_stub, schema_from
from rpcfw.http import get
from rpcfw.telemetry.statistics import require_token
from rpcfw.transport import Transport

_UPDATE_S = 0.3
"""The minimum interval between updates of the page."""
_TIMEOUT_S = 10.0
_MAX_SHOWN_CHARS = 100_000


@dataclasses.dataclass(frozen=True, slots=True)
class Credentials:
    """The token that unlocks the console, or "" if it is read-only, and the credentials that it sends to services."""

    admin_token: str = dataclasses.field(default="", repr=False)
    metadata: Mapping[str, str] = dataclasses.field(default_factory=dict[str, str], repr=False)
    transports: Mapping[str, Transport] | None = None


@rpcfw.service("Console")
class Console:
    """The back end of the console. Run `follow_fleet` and `follow_rules` while it is served."""

    def __init__(self, source: Source | None, credentials: Credentials) -> None:
        self._source, self._credentials = source, credentials
        self._entries: list[Entry] = []
        self._state: dict[str, Any] = {"writable": bool(credentials.admin_token), "rules": None}
        if source is not None:
            self._state["rules"] = {"source": source.name, "listed": [], "problem": ""}
        self._changed = Notifier()

    @rpcfw.local
    async def follow_fleet(self, fleet: Fleet) -> None:
        """Publish the state of the fleet until cancelled."""
        async for entries in fleet:
            self._entries = entries
            self._publish(**fleet.summary(entries))
            await asyncio.sleep(_UPDATE_S)

    @rpcfw.local
    async def follow_rules(self) -> None:
        """Publish the traffic rules until cancelled."""
        if self._source is not None:
            await self._read_rules(self._source)
            async for _ in self._source.changes():
                await self._read_rules(self._source)

    @get("/events")
    async def watch(self) -> AsyncIterator[dict[str, Any]]:
        """Stream the whole state after each change. A slow reader skips states."""
        sent = None
        while True:
            if self._state is sent or "services" not in self._state:
                await self._changed.next_change()
            else:
                yield (sent := self._state)

    async def describe(self, service: str) -> dict[str, Any]:
        """Return the documentation of a service."""
        async with _calling(self._connect(service, "")) as client:
            return documentation(await schema_from(client, service, metadata=self._credentials.metadata))

    async def unlock(self) -> None:
        """Check the admin token."""
        if not self._credentials.admin_token:
            raise RpcError(
                Code.PERMISSION_DENIED, "the console is read-only; start it with --admin-token-file FILE"
            )
        require_token(self._credentials.admin_token)

    async def call(
        self, service: str, method: str, form: dict[str, str], address: str = ""
    ) -> AsyncIterator[str]:
        """Call a method once, without retries, and stream its result or its items as JSON text."""
        await self.unlock()
        async with _calling(self._connect(service, address)) as client:
            stub = await generic_stub(client, service, metadata=self._credentials.metadata)
            spec = stub.method(method)
            with _rejecting_input():
                arguments = arguments_of(spec.schema, spec.definitions, form)
            if not spec.kind.streams_out:
                yield _shown(to_json(await stub.call(method, **arguments), indent=2))
                return
            async with contextlib.aclosing(stub.stream(method, **arguments)) as items:  # type: ignore[type-var]  # a generator
                async for item in items:
                    yield _shown(to_json(item))

    async def edit(self, target: str, kind: str, key: str | None, value: str | None) -> None:
        """Set a traffic rule to a value in JSON, or remove the rule if `value` is None."""
        await self.unlock()
        if self._source is None:
            raise RpcError(
                Code.FAILED_PRECONDITION, "there are no rules; start the console with --rules SOURCE"
            )
        with _rejecting_input():
            if value is None:
                await unset_rule(self._source, target, kind, key)
            else:
                await set_rule(self._source, target, kind, parse_json(value), key)
        await self._read_rules(self._source)

    def _connect(self, service: str, address: str) -> rpcfw.Client:
        """Return a client for an instance that the registry lists. Without an address, prefer a healthy one."""
        for entry in sorted(self._entries, key=lambda entry: entry.health != SERVING):
            endpoint = entry.registration.endpoint
            if entry.registration.service == service and address in ("", endpoint.address):
                transports = self._credentials.transports
                return rpcfw.connect(
                    endpoint, timeout_s=_TIMEOUT_S, middleware=[retry_if_replicated], transports=transports
                )
        where = f" at {address!r:.200}" if address else ""
        raise RpcError(Code.NOT_FOUND, f"the registry lists no instance of {service!r:.200}{where}")

    async def _read_rules(self, source: Source) -> None:
        listed, problem = self._state["rules"]["listed"], ""
        try:
            listed = [
                {"target": rule.target, "kind": rule.kind, "key": rule.key, "value": json.dumps(rule.value)}
                for rule in list_rules(await read_rules(source))
            ]
        except ConfigError as error:
            problem = str(error)
        self._publish(rules={"source": source.name, "listed": listed, "problem": problem})

    def _publish(self, **parts: Any) -> None:
        self._state = {**self._state, **parts}
        self._changed.notify()


@contextlib.asynccontextmanager
async def _calling(client: rpcfw.Client) -> AsyncIterator[rpcfw.Client]:
    """Close a client after the block, and describe its errors in full. The HTTP protocol would hide some of them."""
    async with client:
        try:
            yield client
        except (RpcError, GenericError) as error:
            raise RpcError(Code.ABORTED, _shown(describe_error(error))) from None


@contextlib.contextmanager
def _rejecting_input() -> Iterator[None]:
    try:
        yield
    except (ValueError, ConfigError) as error:
        raise RpcError(Code.INVALID_ARGUMENT, str(error)) from None


def _shown(text: str) -> str:
    left_out = len(text) - _MAX_SHOWN_CHARS
    return text if left_out <= 0 else f"{text[:_MAX_SHOWN_CHARS]}... ({left_out:,} more characters)"
