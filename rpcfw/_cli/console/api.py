"""The service that the console's page calls over HTTP. Methods that can change anything require the admin token."""

import asyncio
import contextlib
import dataclasses
from collections import deque
from collections.abc import AsyncIterator, Callable, Iterator, Mapping
from typing import Any

import msgspec

import rpcfw
from rpcfw._cli.call.inventory import SERVING, InventoryEntry
from rpcfw._cli.console.effects import new_dangers, roles, uncapped_canary_warning
from rpcfw._cli.console.fleet import Fleet
from rpcfw._cli.console.forms import arguments_of, documentation
from rpcfw._cli.console.rules import RuleSources
from rpcfw._cli.console.shares import ShareTable, balancer_change, compare_shares
from rpcfw._cli.console.timeline import Timeline
from rpcfw._cli.output import describe_error, say, to_json
from rpcfw._cli.targets import retry_if_replicated
from rpcfw._cli.values import parse_json
from rpcfw._core.runtime.notifier import Notifier
from rpcfw.config.rules.document import normalized
from rpcfw.config.rules.matching import RuleKey
from rpcfw.config.rules.model import METHOD_RULES, Rules
from rpcfw.config.source import ConfigError
from rpcfw.errors import Code, RpcError
from rpcfw.generic import GenericError, generic_stub, schema_from
from rpcfw.http import get
from rpcfw.telemetry.statistics import require_token
from rpcfw.transport import Transport

_UPDATE_S = 0.3
"""The minimum interval between updates of the page."""
_TIMEOUT_S = 10.0
_MAX_SHOWN_CHARS = 100_000
_MAX_NAME_CHARS = 1000
_MAX_EDITS = 100


@dataclasses.dataclass(frozen=True, slots=True)
class ConsoleCredentials:
    """The token that unlocks the console, or "" if it is read-only, and the credentials that it sends to services."""

    admin_token: Callable[[], str] = lambda: ""
    metadata: Mapping[str, str] = dataclasses.field(default_factory=dict[str, str], repr=False)
    transports: Mapping[str, Transport] | None = None


@dataclasses.dataclass(frozen=True, slots=True)
class _Edit:
    """A finished edit. The page chooses the `ticket`, with which it asks for the edit's outcome."""

    ticket: str
    rule: RuleKey
    before: Rules
    value: Any
    source_warning: str


@rpcfw.service("Console")
class Console:
    """The back end of the console. Run `follow_fleet` while it is served."""

    def __init__(
        self, fleet: Fleet, rules: RuleSources, credentials: ConsoleCredentials, trace_url: str = ""
    ) -> None:
        self._fleet, self._rules, self._credentials = fleet, rules, credentials
        self._entries: list[InventoryEntry] = []
        self._state: dict[str, Any] = {
            "writable": bool(credentials.admin_token()),
            "rules": None,
            "roles": [],
            "trace_url": trace_url,
        }
        self._changed = Notifier()
        self._editing = asyncio.Lock()  # concurrent edits would time out while competing for the history
        self._edits: deque[_Edit] = deque(maxlen=_MAX_EDITS)

    @rpcfw.local
    async def follow_fleet(self) -> None:
        """Publish the state of the fleet until cancelled."""
        async for entries in self._fleet:
            self._entries = entries
            self._publish(**self._fleet.summary(entries))
            await asyncio.sleep(_UPDATE_S)

    @get("/events")
    async def watch(self) -> AsyncIterator[dict[str, Any]]:
        """Stream the whole state after each change. A slow reader skips states."""
        sent = None
        while True:
            # `_publish` replaces the dictionary on each change. It has no "services" until the first fleet update.
            if self._state is sent or "services" not in self._state:
                await self._changed.next_change()
            else:
                sent = self._state
                yield sent

    async def describe(self, service: str) -> dict[str, Any]:
        """Return the documentation of a service."""
        async with _calling(self._connect(service, "")) as client:
            return documentation(await schema_from(client, service, metadata=self._credentials.metadata))

    async def timeline(self, service: str) -> dict[str, Any]:
        """Return the rates and errors of a service in the last 15 minutes, and the latest changes of all rules."""
        timeline = self._fleet.timelines.get(service, Timeline())
        return {**timeline.document(asyncio.get_running_loop().time()), "changes": self._rules.markers()}

    async def history(self) -> list[dict[str, Any]]:
        """Return the changes of all rule sources, newest first."""
        changes = [(name, each) for name, listed in self._rules.histories.items() for each in listed]
        changes.sort(key=lambda item: -item[1].time)
        return [{"source": name, **msgspec.structs.asdict(change)} for name, change in changes]

    async def preview(self, target: str, kind: str, key: str | None, value: str) -> dict[str, Any]:
        """Validate a rule without saving it, and return its stored form, the instances' shares and warnings."""
        with _rejecting_input():
            # This method requires no token, so it limits the input that it parses.
            if len(target) + len(kind) + len(key or "") > _MAX_NAME_CHARS or len(value) > _MAX_SHOWN_CHARS:
                raise ValueError("the rule is too large to preview")
            rule = self._rules.spelled(target, kind, key)
            stored = self._validated(rule, value)
            before = self._rules.combined.rules
            after = self._rules.after(rule, parse_json(value))
        shares: list[ShareTable] = []
        if kind not in METHOD_RULES:
            rates = self._fleet.call_rates(rule[0], self._entries)
            shares = compare_shares(rule[0], before, after, self._entries, rates)
        return {
            "rule": rule,
            "value": to_json(stored),
            "shares": [dataclasses.asdict(table) for table in shares],
            "balancer": balancer_change(rule[0], before, after, self._entries),
            "warning": "; ".join(self._warnings(rule, before, after)),
        }

    async def unlock(self) -> None:
        """Check the admin token."""
        if not (token := self._credentials.admin_token()):
            raise RpcError(
                Code.PERMISSION_DENIED,
                "the console is read-only; start it with --admin-token-file FILE and a token of its own",
            )
        require_token(token)

    async def call(
        self, service: str, method: str, form: dict[str, str], address: str = ""
    ) -> AsyncIterator[str]:
        """Call a method once, without retries, and stream its result or its items as JSON text."""
        await self.unlock()
        say(f"console: calling {service:.200}/{method:.200} at {address or 'any instance':.200}")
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

    async def dangers(
        self, target: str, kind: str, key: str | None, value: str | None, is_from_form: bool = False
    ) -> list[str]:
        """Return the reasons to ask the user before an `edit` with these arguments. Nothing is saved.

        A rule from the form must be valid by itself, and may deliberately send more calls to a canary.
        """
        await self.unlock()
        rule = self._rules.spelled(target, kind, key)
        with _rejecting_input():
            if is_from_form and value is not None:
                self._validated(rule, value)
            # Wait for an edit in progress. If that edit disables one of two instances, disabling the other one
            # becomes dangerous.
            async with self._editing:
                after = self._require_sources().after(rule, _new_value(value))
        return new_dangers(rule[0], self._rules.combined.rules, after, self._entries, is_from_form)

    async def edit(  # noqa: PLR0913  # the fields of the request
        self,
        target: str,
        kind: str,
        key: str | None,
        value: str | None,
        expected: str = "",
        author: str = "",
        ticket: str = "",
    ) -> str | None:
        """Set a traffic rule to a value in JSON, or remove the rule if `value` is None. Return a warning, if any.

        `expected` is the value that must still be in effect, in JSON. It is "null" if there must be no such rule.
        """
        await self.unlock()
        rule = self._rules.spelled(target, kind, key)
        author = _signed(author)
        with _rejecting_input():
            new = _new_value(value)
            old = parse_json(expected) if expected else ...  # `...` accepts any current value
            async with self._editing:
                before = self._rules.combined.rules
                warning = await self._require_sources().edit(rule, new, old, author)
        action = "removed" if value is None else f"set to {value:.500}"
        return self._edited(ticket, rule, before, f"{author}: {action}", warning)

    async def undo(self, source: str, id: int, author: str = "", ticket: str = "") -> str | None:
        """Undo a change in the history of a source. Return a warning, if any."""
        await self.unlock()
        with _rejecting_input():
            async with self._editing:
                before = self._rules.combined.rules
                rule = await self._require_sources().undo(source, id, _signed(author))
        return self._edited(ticket, rule, before, f"{_signed(author)}: undid change {id}")

    async def outcome(self, ticket: str) -> str | None:
        """Return the warnings that still apply to a recent edit or undo, or None if its rule has changed since."""
        for edit in self._edits:
            if edit.ticket == ticket and edit.value == self._rules.value(edit.rule):
                return self._current_warning(edit)
        return None

    def _require_sources(self) -> RuleSources:
        if not self._rules.sources:
            raise RpcError(
                Code.FAILED_PRECONDITION, "there are no rules; start the console with --rules SOURCE"
            )
        return self._rules

    def _validated(self, rule: RuleKey, value: str) -> Any:
        """Return the value that would be stored for a rule. Raises ValueError or ConfigError if it is invalid."""
        stored = normalized(rule, parse_json(value), self._require_sources().last_source)
        return next(iter(stored.values()), None)

    def _edited(
        self, ticket: str, rule: RuleKey, before: Rules, action: str, warning: str = ""
    ) -> str | None:
        say(f"{action} ({' '.join(filter(None, rule))})")
        self._publish()
        edit = _Edit(ticket, rule, before, self._rules.value(rule), warning)
        self._edits.append(edit)
        return self._current_warning(edit) or None

    def _current_warning(self, edit: _Edit) -> str:
        effects = self._warnings(edit.rule, edit.before, self._rules.combined.rules)
        return "; ".join(filter(None, [edit.source_warning, *effects]))

    def _warnings(self, rule: RuleKey, before: Rules, after: Rules) -> list[str]:
        """Return the warnings about a change of one rule."""
        # After a canary is rolled back to 0%, a route may still send it calls that have certain metadata.
        # Warn of these calls only with the change. The page's permanent warnings omit them.
        effect = self._fleet.warnings(after, self._entries, include_tagged_calls=True).get(rule)
        canary_warning = uncapped_canary_warning(rule[0], before, after, self._entries)
        return [each for each in (effect, canary_warning) if each]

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

    def _publish(self, **parts: Any) -> None:
        if self._rules.sources:
            parts["roles"] = roles(self._rules.combined.rules, self._entries)
            warnings = self._fleet.warnings(self._rules.combined.rules, self._entries)
            parts["rules"] = self._rules.summary(warnings)
        self._state = {**self._state, **parts}
        self._changed.notify()


@contextlib.asynccontextmanager
async def _calling(client: rpcfw.Client) -> AsyncIterator[rpcfw.Client]:
    """Close a client after the block, and describe its errors in full. The HTTP protocol would hide some of them."""
    async with client:
        try:
            yield client
        except (RpcError, GenericError) as error:
            # The page only shows the message, which includes the original code, so one code serves for all errors.
            raise RpcError(Code.ABORTED, _shown(describe_error(error))) from None


@contextlib.contextmanager
def _rejecting_input() -> Iterator[None]:
    try:
        yield
    except (ValueError, ConfigError) as error:
        raise RpcError(Code.INVALID_ARGUMENT, str(error)) from None


def _new_value(text: str | None) -> Any:
    """Parse the value of an edit. `RuleSources` takes `...` for a removal, because None is JSON's null."""
    return ... if text is None else parse_json(text)


def _signed(author: str) -> str:
    return f"{author} (console)" if author else "console"


def _shown(text: str) -> str:
    left_out = len(text) - _MAX_SHOWN_CHARS
    return text if left_out <= 0 else f"{text[:_MAX_SHOWN_CHARS]}... ({left_out:,} more characters)"
