"""The history of a source's traffic rules. It is a separate document, from which processes never take rules.

A writer announces its change here, writes the rule, and confirms the change. The announcement makes other writers wait,
and names the author after a crash. Any other difference from the last known rules is a change made by hand.

A source is *lost* if its file or key disappears, for example when Redis restarts without its data. Running processes
then *retain* the last rules that they read, and keep applying them. If the history is lost too, a writer would mistake
the source for a new one, so these processes record their retained rules here.
"""

import asyncio
import contextlib
import copy
import time
from collections.abc import AsyncIterator, Callable
from typing import Any

import msgspec

from rpcfw._core.text.logs import get_logger
from rpcfw.config.copies import Copy
from rpcfw.config.files import DiskSource
from rpcfw.config.rules.document import stored_rules
from rpcfw.config.rules.matching import RuleKey
from rpcfw.config.source import ConfigError, Source
from rpcfw.config.stores.store import StoreSource
from rpcfw.registry.remote import StoreUnavailable

log = get_logger("rpcfw.rules")

FORMAT = 1
BY_HAND = "(by hand)"
# The oldest changes are dropped beyond these limits. The whole history must fit in `MAX_BYTES` of `stores/store.py`.
MAX_CHANGES, MAX_BYTES = 200, 200_000
_LEASE_S = 2.0
"""How long other writers wait for an announced change."""
_TIMEOUT_S = 3.0

Edit = Callable[[dict[str, Any]], tuple[dict[str, Any], RuleKey]]
"""Returns a copy of a document with one rule changed, and that rule."""


class Change(msgspec.Struct):
    """One change of one rule, at a Unix time. `previous` or `value` is None if the rule was absent."""

    id: int
    time: float
    author: str
    target: str
    kind: str
    key: str | None
    previous: Any
    value: Any

    @property
    def rule(self) -> RuleKey:
        """The target, the kind and the key."""
        return self.target, self.kind, self.key


class Retained(msgspec.Struct):
    """The rules that a process keeps from a lost source.

    Attributes:
        document: The valid rules. Other settings are omitted, because they may be secret.
        read_at: The Unix time at which the process read them, or 0 if they come from a local copy.
        has_settings: Whether the source also held other settings.
    """

    document: dict[str, Any]
    read_at: float
    has_settings: bool

    @property
    def advice(self) -> str:
        """How an operator can get the source back."""
        if self.has_settings:
            return "write the source again, with its other settings and the rules that rpcfw rules show lists"
        return "run rpcfw rules restore to write them back, or add --empty to it to start again"


class _History(msgspec.Struct):
    """The stored history document."""

    format: int = FORMAT
    last_id: int = 0
    announced: Change | None = None  # the change that a writer is about to make
    changes: list[Change] = []  # newest first
    rules: list[tuple[RuleKey, Any]] | None = None  # the last known rules
    size: int = 0  # the size of the rules file after the last edit, to detect truncation; 0 if unknown
    retained: Retained | msgspec.UnsetType = msgspec.UNSET

    def record_differences(self, rules: dict[RuleKey, Any]) -> None:
        """Record the differences from the last known rules, and clear `retained`, because the source is intact."""
        # A new history starts from the current rules, without recording them as changes.
        known = rules if self.rules is None else dict(self.rules)
        for rule in known | rules:
            if known.get(rule) != rules.get(rule):
                change = Change(0, time.time(), BY_HAND, *rule, known.get(rule), rules.get(rule))
                # A writer announced this change and has not confirmed it, so it was not made by hand.
                announced = self.announced
                if announced and (announced.rule, announced.value) == (rule, change.value):
                    change.time, change.author = announced.time, announced.author
                    self.announced = None
                self._add(change)
        self.rules = [*rules.items()]
        self.retained = msgspec.UNSET

    def confirm(self, own: Change) -> None:
        """Record this writer's change, unless another process has already recorded it.

        Another process does so if it reads the source between the write and this confirmation. `own` has no ID of its
        own yet: `own.id` is the history's `last_id` at the announcement, so such an entry has a higher ID.
        """
        if self.announced and (self.announced.time, self.announced.author) == (own.time, own.author):
            self.announced = None
        for change in self.changes:
            is_same = change.id > own.id and (change.rule, change.value) == (own.rule, own.value)
            # The other process has copied the announcement's time, or assumed a change by hand if it saw none.
            if is_same and (change.author == BY_HAND or change.time == own.time):
                change.author = own.author
                return
        if own.previous != own.value:
            self._add(own)
            known = dict(self.rules or ()) | {own.rule: own.value}
            self.rules = [(rule, value) for rule, value in known.items() if value is not None]

    def _add(self, change: Change) -> None:
        self.last_id += 1
        self.changes = [msgspec.structs.replace(change, id=self.last_id), *self.changes[: MAX_CHANGES - 1]]
        while len(self.changes) > 1 and len(msgspec.json.encode(self.changes)) > MAX_BYTES:
            self.changes.pop()


class _Abort(Exception):
    """Ends an update without writing."""


async def read_history(source: Source) -> list[Change]:
    """Return the changes, newest first. Folders and custom sources have none. Raises ConfigError."""
    return (await reconcile_history(source)).changes


async def reconcile_history(source: Source) -> _History:
    """Bring the stored history up to date with the source, and return it. Raises ConfigError.

    This records the changes that were made by hand, and removes the retained rules of a source that is back.
    """
    if (history_source := _history_source(source)) is None:
        return _History()
    stored = await peek(history_source)
    history = _parse(stored, history_source)
    if stored:  # reading never creates a history
        with contextlib.suppress(ConfigError):  # the source may be broken, or this user may only read
            document = await source.read()
            if not await _describe_damage(source, history_source, document):
                history.record_differences(stored_rules(document, source))
            # `record_differences` has cleared `retained` if a lost source is intact again.
            is_back = "retained" in stored and not history.retained
            has_changed = is_back or history.last_id != stored.get("last_id")
            if has_changed and not await _compare_and_swap(history_source, stored, history):
                history = _parse(await peek(history_source), history_source)
    return history


async def update_recorded(source: Source, edit: Edit, author: str) -> None:
    """Apply an edit and record it. If only the history fails, log a warning."""
    # The history entry for this edit. The rule and its values depend on the document, so `apply_edit` fills them in
    # each time it runs. The ID and the time are set when the change is announced below.
    own = Change(id=0, time=0, author=author, target="", kind="", key=None, previous=None, value=None)

    def apply_edit(document: dict[str, Any]) -> dict[str, Any]:
        """Return the edited document, and describe the edit in `own`."""
        changed, (own.target, own.kind, own.key) = edit(document)
        own.previous = stored_rules(document, source, own.target).get(own.rule)
        own.value = stored_rules(changed, source, own.target).get(own.rule)
        return changed

    if (history_source := _history_source(source)) is None:
        return await source.update(apply_edit)

    def confirm(stored: dict[str, Any]) -> dict[str, Any]:
        history = _parse(stored, history_source)
        history.confirm(own)
        history.size = source._size_of_lines() if isinstance(source, DiskSource) else 0
        return _dump(history)

    document = await peek(source)
    retained = None if document else await read_retained(source)
    # Skip an edit that changes nothing. For a lost source, continue, so that the loss is reported below.
    if apply_edit(document) == document and not retained:
        return None
    if damage := await _describe_damage(source, history_source, document):
        if retained:
            # `damage` has the form "problem; advice". Recorded rules can be restored, so give that advice instead.
            damage = f"{damage.partition(';')[0]}; {retained.advice}"
        raise ConfigError(source.name, "", f"processes keep its rules, because the {damage}")
    is_announced = False
    async with _best_effort(history_source, source):
        while not is_announced:
            stored = await peek(history_source)
            history = _parse(stored, history_source)
            # With `abs`, an announcement from a clock that is far ahead does not block other writers.
            if history.announced and abs(time.time() - history.announced.time) < _LEASE_S:
                await asyncio.sleep(0.02)
                continue
            document = await peek(source)
            apply_edit(document)  # a dry run, which updates `own` for the announcement
            history.record_differences(stored_rules(document, source))
            own.id = history.last_id
            own.time = time.time()
            history.announced = own
            is_announced = await _compare_and_swap(history_source, stored, history)
    await source.update(apply_edit)
    if is_announced:
        async with _best_effort(history_source, source):
            await history_source.update(confirm)
    return None


async def record_retained(source: Source, retained: Retained) -> None:
    """Record the rules of a lost source, unless another process has read them later. Raises ConfigError."""
    if (history_source := _history_source(source)) is None:
        return

    def record(stored: dict[str, Any]) -> dict[str, Any]:
        history = _parse(stored, history_source)
        if history.retained and history.retained.read_at >= retained.read_at:
            raise _Abort
        history.retained = retained
        # The history may have been lost too, and a file only counts as damaged if the history lists its rules.
        history.rules = history.rules or [*stored_rules(retained.document, source).items()]
        return _dump(history)

    with contextlib.suppress(_Abort):
        await history_source.update(record)


async def read_retained(source: Source) -> Retained | None:
    """Return the recorded rules of a source that is still lost. Raises ConfigError if the store is unavailable."""
    if (history_source := _history_source(source)) and await _is_missing(source):
        with contextlib.suppress(ConfigError):
            return _parse(await peek(history_source), history_source).retained or None
    return None


async def _is_missing(source: Source) -> bool:
    try:
        if isinstance(source, StoreSource):
            return await source._get() is None
        return isinstance(source, DiskSource) and bool(source._absence())
    except (StoreUnavailable, OSError) as error:
        raise ConfigError(source.name, "", str(error)) from error


async def peek(source: Source) -> dict[str, Any]:
    """Return the document that an update would start from. Unlike `read`, this accepts a missing file or key."""
    found: dict[str, Any] = {}

    def abort(document: dict[str, Any]) -> dict[str, Any]:
        found.update(document)
        raise _Abort

    with contextlib.suppress(_Abort):
        await source.update(abort)
    return found


async def _describe_damage(source: Source, history_source: Source, document: dict[str, Any]) -> str:
    """Return "problem; advice" if a source is known to be lost, emptied or truncated, or else "".

    Running processes ignore a damaged source and keep their rules, so it must not be edited or recorded as a change.

    `document` is the result of `peek` or `read`. If this process read a file before it was deleted or emptied, `peek`
    still returns the earlier contents. That does not count as damage, because an edit writes those contents back.
    """
    if isinstance(source, StoreSource):
        if not document and await _is_retained(source, history_source):
            return "key has disappeared; write it again, or set it to an empty string"
    elif isinstance(source, DiskSource):
        with contextlib.suppress(ConfigError):
            history = _parse(await peek(history_source), history_source)
            if state := source._absence():
                # An edit is safe if the file had no rules, or if `document` still has its earlier contents.
                fix = "restore it, or clear it with a comment or {}"
                return f"file is {state}; {fix}" if history.rules and not document else ""
            if source._is_shorter(history.size):
                return "file looks truncated; restore it, or end it with a line break"
    return ""


async def _is_retained(source: StoreSource, history_source: Source) -> bool:
    """Return whether a key is missing, and its history or a local copy shows that readers keep its rules."""
    with contextlib.suppress(ConfigError, StoreUnavailable):
        if await source._get() is not None:
            return False
        # Only check whether a local copy exists. `restore` also loads it into the source that it receives, so pass a
        # throwaway clone. Otherwise, a later edit would start from the stale copy.
        if Copy(source, "rules").restore(copy.copy(source)):
            return True
        history = _parse(await peek(history_source), history_source)
        # Redis can evict the key and keep its history, and readers then retain the rules. Other stores cannot lose a
        # single key, so a surviving history suggests a deliberate deletion, after which readers drop the rules.
        return bool(history.retained or (source._can_evict and history.rules))
    return False


async def _compare_and_swap(history_source: Source, expected: dict[str, Any], history: _History) -> bool:
    def replace(stored: dict[str, Any]) -> dict[str, Any]:
        if stored != expected:
            raise _Abort
        return _dump(history)

    with contextlib.suppress(_Abort):
        await history_source.update(replace)
        return True
    return False


@contextlib.asynccontextmanager
async def _best_effort(history_source: Source, source: Source) -> AsyncIterator[None]:
    """Log a timeout or an error of the history instead of raising it. Errors of `source` itself are raised."""
    try:
        async with asyncio.timeout(_TIMEOUT_S):
            yield
    except (ConfigError, TimeoutError) as error:
        if isinstance(error, ConfigError) and error.source == source.name:
            raise
        log.warning(
            "cannot record the change in the history: %s", str(error) or f"{history_source.name}: timed out"
        )


def _history_source(source: Source) -> Source | None:
    return source.sibling("history") if isinstance(source, DiskSource | StoreSource) else None


def _parse(stored: dict[str, Any], history_source: Source) -> _History:
    if stored and stored.get("format") != FORMAT:
        raise ConfigError(history_source.name, "", f"unknown format {stored.get('format')}; upgrade rpcfw")
    try:
        return msgspec.convert(stored, _History)
    except msgspec.ValidationError as error:
        raise ConfigError(history_source.name, "", f"{error}; delete it to start a new history") from None


def _dump(history: _History) -> dict[str, Any]:
    return msgspec.json.decode(msgspec.json.encode(history), type=dict[str, Any])
