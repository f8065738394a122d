"""Follows the console's rule sources, and sends each edit to the source in which it takes effect."""

import asyncio
import json
import time
from collections import deque
from collections.abc import Mapping, Sequence
from typing import Any

from rpcfw.config.copies import Copy, checkpoint_of
from rpcfw.config.files import DiskSource
from rpcfw.config.rules import editing, layers
from rpcfw.config.rules.document import stored_rules
from rpcfw.config.rules.editing import StaleRule, list_rules, set_rule, undo_change, unset_rule
from rpcfw.config.rules.follower import open_all
from rpcfw.config.rules.history import Change, read_history
from rpcfw.config.rules.layers import combine, split
from rpcfw.config.rules.matching import RuleKey
from rpcfw.config.rules.model import Rules
from rpcfw.config.source import ConfigError, Source
from rpcfw.config.stores.store import StoreSource

_TIMEOUT_S, _POLL_S = 2.0, 5.0
_MAX_MARKERS = 200


class RuleSources:
    """The rules of several sources, with the precedence that clients use. An unreadable source keeps its last rules."""

    def __init__(self, sources: Sequence[Source]) -> None:
        self.sources: dict[str, Source] = {}
        for source in open_all(sources):  # a repeated source takes its last position
            self.sources[source.name] = self.sources.pop(source.name, source)
        self.histories: dict[str, list[Change]] = {}
        self._documents: dict[str, dict[str, Any]] = {name: {} for name in self.sources}
        self._problems: dict[str, str] = {}
        self._locks = {name: asyncio.Lock() for name in self.sources}
        self.combined = combine([])
        self._values: dict[RuleKey, Any] = {}
        # The valid rules of each source, including those that a later source overrides.
        self._written: dict[str, dict[RuleKey, Any]] = {}
        # The time, rule and new value of each recent change.
        self._recent_changes: deque[tuple[float, RuleKey, Any]] = deque(maxlen=_MAX_MARKERS)
        self._past_first_read: set[str] = set()  # the first read of a source is not a change
        self._copies = {name: Copy(source, "console") for name, source in self.sources.items()}
        for name, copy in self._copies.items():
            self._apply(name, copy.restore(self.sources[name]) or {})

    @property
    def last_source(self) -> Source:
        """The source that overrides all others, and therefore receives new rules."""
        return [*self.sources.values()][-1]

    def spelled(self, target: str, kind: str, key: str | None) -> RuleKey:
        """Return a rule's name as it is listed, because methods and addresses have several spellings."""
        target = editing._stored_target(self.combined.rules.services, target)
        if key:
            # Given no stored names, this returns only the standard spelling.
            (key,) = editing._stored_names((), kind, key)
        return target, kind, key

    async def follow(self, name: str) -> None:
        """Read a source after each change, and poll it to detect outages, until cancelled."""

        async def watch() -> None:
            async for _ in self.sources[name].changes():
                await self._read(name)

        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(watch())
            while True:
                await self._read(name)
                await asyncio.sleep(_POLL_S)

    def summary(self, warnings: Mapping[RuleKey, str]) -> dict[str, Any]:
        """Return the rules in effect. `details` has one item for each item of `listed`."""
        listed, details = [], []
        for rule, value in self._values.items():
            listed.append({"target": rule[0], "kind": rule[1], "key": rule[2], "value": json.dumps(value)})
            sources = [name for name, written in self._written.items() if rule in written]
            details.append({"sources": sources, "warning": warnings.get(rule, "")})
        invalid = [f"Invalid, and not applied: {problem}" for problem in self.combined.problems]
        missing = {name: f"{name}: the key does not exist" for name in self.sources if self._is_missing(name)}
        problem = "\n".join([*(missing | self._problems).values(), *invalid])
        names = [*self.sources]
        return {
            "source": names[-1],
            "sources": names,
            "listed": listed,
            "details": details,
            "problem": problem,
        }

    def markers(self) -> list[dict[str, Any]]:
        """Return the latest changes of the rules in effect. Unlike the history, they include edits made by hand."""
        now = time.monotonic()
        return [
            {"age": round(now - at, 1), "target": target, "kind": kind, "key": key, "value": value}
            for at, (target, kind, key), value in self._recent_changes
        ]

    def value(self, rule: RuleKey) -> Any:
        """Return the value of a rule in effect, or None if it is not set."""
        return self._values.get(rule)

    def after(self, rule: RuleKey, value: Any) -> Rules:
        """Return the rules that `edit` would put into effect. A `value` of `...` removes the rule."""
        written = {name: dict(self._written.get(name, {})) for name in self.sources}
        last = self.last_source.name
        if value is ...:
            written[self.combined.origins.get(rule, last)].pop(rule, None)
        else:
            written[last][rule] = value
        return combine([(name, layers._document(rules)) for name, rules in written.items()]).rules

    async def edit(self, rule: RuleKey, value: Any, expected: Any, author: str) -> str:
        """Set a rule in the last source, and return a warning or an empty string.

        If `value` is `...`, remove the rule from the source that provides it instead. `expected` is the value that the
        user saw, and StaleRule is raised if the rule has changed since. Pass `expected=...` to skip that check.
        """
        target, kind, key = rule
        name = self.last_source.name
        # Refresh the last source, and every other source whose latest read succeeded. Waiting for a source that is down
        # would delay an urgent edit, such as one from the "Roll back" button.
        await asyncio.gather(*map(self._read, {name, *self.sources.keys() - self._problems.keys()}))
        source = self.sources[self.combined.origins.get(rule, name) if value is ... else name]
        if expected is not ...:
            if expected != self._values.get(rule):
                raise StaleRule(
                    "", "", f"not saved: {kind} of {target} has changed; check its new value first"
                )
            # The user saw the combined value. The atomic update must compare with this source's own value.
            expected = stored_rules(self._documents[source.name], source, target).get(rule)
        was_missing = self._is_missing(source.name) or (
            isinstance(source, DiskSource) and not source._path.exists()
        )
        if value is ...:
            await unset_rule(source, target, kind, key, author=author, expected=expected)
        else:
            await set_rule(source, target, kind, value, key, author=author, expected=expected)
        await self._read(source.name)
        # While a source has an invalid rule or table, `combine` may keep the last valid version of the removed rule.
        if value is ... and rule in self._values and self.combined.origins.get(rule) == source.name:
            raise ConfigError(source.name, "", "the rule still applies; correct or remove it in this source")
        if was_missing and not self._is_missing(source.name):
            return f"this created the missing source {source.name}; check its name and its contents"
        origin = self.combined.origins.get(rule, source.name)
        return "" if origin == source.name else f"the rule in {origin} applies now"

    async def undo(self, name: str, id: int, author: str) -> RuleKey:
        """Undo a change and return its rule. Raises ConfigError if it is outdated or a later source overrides it."""
        rule = next((change.rule for change in self.histories.get(name, ()) if change.id == id), None)
        if rule is None:
            raise ConfigError(name[:200], "", f"there is no change {id}")
        later = [*self.sources][[*self.sources].index(name) + 1 :]
        await asyncio.gather(*map(self._read, later))
        if (origin := self.combined.origins.get(rule)) in later:
            raise ConfigError(
                name, "", f"not undone, because {origin} overrides this rule; edit the rule instead"
            )
        await undo_change(self.sources[name], id, author=author)
        await self._read(name)
        return rule

    def _is_missing(self, name: str) -> bool:
        """Return whether a store's key has been lost, or did not exist when it was last read."""
        source = self.sources[name]
        if not isinstance(source, StoreSource):
            return False
        if source._last:  # a source keeps its last value when the store loses the key
            return source._was_lost
        return source._was_read  # before the first read, there is no value even if the key exists

    def _apply(self, name: str, document: dict[str, Any]) -> None:
        if document != self._documents[name]:
            self._documents[name] = document
            # Pass the previously accepted documents, so that an invalid rule keeps its last valid version.
            self.combined = combine([*self._documents.items()], self.combined.documents)
            values = {
                (target, kind, key): value for target, kind, key, value in list_rules(self.combined.rules)
            }
            for rule in self._values | values:
                if name in self._past_first_read and self._values.get(rule) != values.get(rule):
                    self._recent_changes.append((time.monotonic(), rule, values.get(rule)))
            self._values = values
            accepted = zip(self.sources, self.combined.documents, strict=True)
            self._written = {source: split(source, valid) for source, valid in accepted}

    async def _read(self, name: str) -> None:
        try:
            # A file has no timeout, because reading deliberately waits while it may be half-written.
            is_file = isinstance(self.sources[name], DiskSource)
            async with asyncio.timeout(None if is_file else _TIMEOUT_S), self._locks[name]:
                self._apply(name, await self.sources[name].read())
                # The lengths can differ, because `documents` is empty until some source has had any content.
                accepted = dict(zip(self.sources, self.combined.documents, strict=False)).get(name)
                self._copies[name].save(checkpoint_of(self.sources[name]), accepted)
                self.histories[name] = await read_history(self.sources[name])
            self._problems.pop(name, None)
        except (ConfigError, TimeoutError) as error:
            self._problems[name] = str(error) or f"{name}: no response within {_TIMEOUT_S:g} s"
        self._past_first_read.add(name)
