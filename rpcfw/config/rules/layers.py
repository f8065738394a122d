"""Combines the traffic rules of several sources. Each rule is validated, replaced and rejected on its own.

A typo in one rule must neither disable the others nor remove the rule that it was meant to change. Documents are
therefore split into single rules, identified by target, kind and key, and an invalid rule keeps its previous version. A
layer is the name and the document of one source.
"""

import contextlib
import difflib
import os
from collections import deque
from collections.abc import Collection, Sequence
from typing import Any, NamedTuple

from pydantic import BaseModel
from pydantic_settings import BaseSettings, SettingsConfigDict

from rpcfw.config.keys import folded, select, warn_once
from rpcfw.config.options import Options
from rpcfw.config.rules.document import KEYED, MISPLACED, UNPREFIXED, by_key, is_misplaced, unprefixed_table
from rpcfw.config.rules.matching import RuleKey
from rpcfw.config.rules.model import FORMAT, Rules, TargetRules, address_of
from rpcfw.config.snapshot import ConfigSnapshot, Layer, Setting
from rpcfw.config.source import ConfigError, Folder, Variable, merged
from rpcfw.config.values import CommentedOut


class Combined(NamedTuple):
    """The rules in effect, the source of each, the errors, and each source's document without its errors."""

    rules: Rules
    origins: dict[RuleKey, str]
    problems: list[str]
    documents: list[dict[str, Any]]


class _Accepted(dict[str, Any]):
    """A source's document without its errors. For a folder, `owners` has the file of each rule."""

    owners: dict[RuleKey, str | None]


class OtherOptions(Options):
    """rpcfw's options with unvalidated rules, so that an invalid rule does not affect the other options."""

    rules: Any = None


class _UncheckedRules(BaseModel, extra="allow"):
    format: Any = FORMAT
    services: dict[str, Any] = {}


class _Unchecked(BaseSettings):
    model_config = SettingsConfigDict(env_prefix="RPCFW_", env_nested_delimiter="__", extra="ignore")

    rules: _UncheckedRules = _UncheckedRules()

    @classmethod
    def settings_customise_sources(cls, settings_cls: Any, init_settings: Any, *_: Any, **__: Any) -> Any:
        return (init_settings,)  # the environment is a layer of its own


def environment() -> Layer:
    """Return the layer of the `RPCFW_RULES` variables, which overrides all sources."""
    names = sorted(name for name in os.environ if name.upper().partition("__")[0] == "RPCFW_RULES")
    # An empty variable counts as unset.
    return "environment", {name: Variable(os.environ[name]) for name in names if os.environ[name]}


def combine(layers: Sequence[Layer], previous: Sequence[dict[str, Any]] = ()) -> Combined:
    """Let later rules replace earlier ones. An invalid rule keeps its version in the layer's `previous` document."""
    combiner = _Combiner()
    documents: list[dict[str, Any]] = []
    for index, (name, document) in enumerate(layers):
        last_good = previous[index] if index < len(previous) else None
        documents.append(combiner.add_layer(name, document, last_good))
    return Combined(combiner.rules(), combiner.origins, combiner.problems, documents)


class _Rejected(NamedTuple):
    """The value of an invalid rule, and its error message. A later layer may supply its missing fields."""

    value: Any
    problem: str


class _Combiner:
    """Collects the rules in effect, from the lowest layer to the highest."""

    def __init__(self) -> None:
        self.origins: dict[RuleKey, str] = {}
        self.problems: list[str] = []
        self._values: dict[RuleKey, Any] = {}
        self._rejected: dict[RuleKey, _Rejected] = {}

    def rules(self) -> Rules:
        """Return the combined rules of the layers so far."""
        return Rules.model_validate(_document(self._values)["rpcfw"]["rules"]) if self._values else Rules()

    def add_layer(self, name: str, document: dict[str, Any], last_good: dict[str, Any] | None) -> _Accepted:
        """Apply a layer, and return its accepted rules, which are the `last_good` of its next version."""
        # `before` has the rules of the source's last good version, and `written` has its new, unvalidated rules.
        # `accepted` has the valid new rules, and the previous versions of the invalid ones.
        before = {} if last_good is None else split(name, last_good)
        # `owners` maps each rule to its file in a folder. If `last_good` was restored from a copy on disk, it is a
        # plain dict without owners.
        owners = getattr(last_good, "owners", {}) if before else {}
        files = _valid_files(document)
        try:
            table_problems: list[str] = []
            written = split(name, document, table_problems)
            self.problems.extend(table_problems)
            if table_problems:
                written = _possibly_misplaced(before, document, owners, files) | written
        except ConfigError as error:
            self.problems.append(str(error))
            written = before
        accepted = self._add_rules(name, written, before)
        good = _Accepted(_document(accepted))
        good.owners = {rule: owners.get(rule) for rule in accepted}
        good.owners.update((rule, file) for file, rules in files.items() for rule in rules)
        return good

    def _add_rules(
        self, name: str, written: dict[RuleKey, Any], before: dict[RuleKey, Any]
    ) -> dict[RuleKey, Any]:
        """Apply and return the valid rules. For an invalid one, take its previous version out of `before`."""
        accepted: dict[RuleKey, Any] = {}
        pending = deque(written.items())
        while pending:
            rule, value = pending.popleft()
            try:
                accepted[rule] = self._add_rule(name, rule, value)
            except ConfigError as error:
                self.problems.append(str(error))
                self._rejected[rule] = _Rejected(value, str(error))
                # Keep the previous version of this rule, and any rule that has disappeared because of this typo, such
                # as `retries` after it was changed to `retires`.
                kept = [
                    old for old in before if old == rule or (old not in written and _is_typo_of(rule, old))
                ]
                pending.extend((old, before.pop(old)) for old in kept)
        return accepted

    def _add_rule(self, name: str, rule: RuleKey, value: Any) -> Any:
        """Apply one rule, and return the value to remember for its layer. Raises ConfigError if it is invalid."""
        # An incomplete value amends an earlier layer's value. Use the rejected value if the two form a valid rule, and
        # otherwise prefer the rule in effect.
        rejected = self._rejected.get(rule)
        if rejected and _completes(name, rule, value, rejected.value):
            del self._rejected[rule]
        elif rule in self._values:
            rejected = None
        earlier = rejected.value if rejected else self._values.get(rule)

        self._values[rule] = _validated(name, rule, value, earlier)
        self.origins[rule] = name
        if rejected and not _is_valid(name, rule, value):
            # Two incomplete values have formed a valid rule, so the first is no longer an error. Remember the merged
            # rule, because the rejected half is missing from the accepted rules of the earlier layer.
            self.problems.remove(rejected.problem)
            return self._values[rule]
        # Remember the value as written. An amendment, such as only a canary's percentage, then applies to the earlier
        # layer's current rule whenever it is reused.
        return value


def _completes(name: str, rule: RuleKey, value: Any, earlier: Any) -> bool:
    """Return whether a value is invalid alone, but valid when it is merged into an earlier one."""
    if not (isinstance(earlier, dict) and isinstance(value, dict)):
        return False
    return not _is_valid(name, rule, value) and _is_valid(name, rule, merged(earlier, value))


def _possibly_misplaced(
    before: dict[RuleKey, Any],
    document: dict[str, Any],
    owners: dict[RuleKey, str | None],
    valid_files: Collection[str],
) -> dict[RuleKey, Any]:
    """Return the previous rules that may now be in a misspelled table or an invalid file, rather than deleted."""
    stray = _stray_text(document)
    kept: dict[RuleKey, Any] = {}
    for rule, value in before.items():
        target, _, _ = rule
        # A misplaced table has no known structure, so search its text. For example, a rule for shop.Orders is kept if
        # both "shop" and "Orders" appear.
        is_mentioned = all(part in stray for part in target.split("."))
        file_is_unusable = isinstance(document, Folder) and owners.get(rule) not in valid_files
        if is_mentioned or file_is_unusable:
            kept[rule] = value
    return kept


def explain(layers: Sequence[Layer]) -> list[Setting]:
    """Return the values of the rules in effect, with their sources. Raises ConfigError if any rule is invalid."""
    combined = combine([*layers, environment()])
    if combined.problems:
        raise ConfigError("", "", "; ".join(combined.problems))
    values = by_key(combined.rules.model_dump(exclude_unset=True).get("services", {}))
    single = [(name, _document({rule: values[rule]})) for rule, name in combined.origins.items()]
    return ConfigSnapshot(Rules, "rpcfw.rules", single, {}).explain()


def split(name: str, document: dict[str, Any], problems: list[str] | None = None) -> dict[RuleKey, Any]:
    """Return a document's rules without validating them. Raises ConfigError if the table itself is invalid.

    If you pass `problems`, errors that leave other rules usable are appended to it, such as one invalid file in a
    folder.
    """
    if isinstance(document, Folder):
        return _split_folder(document, problems)
    if table := unprefixed_table(document):
        warn_once(name, table, UNPREFIXED)
    select(document, ["rpcfw", "rules"], name)  # reports a misspelled table
    if problems is not None and is_misplaced(document, name):
        problems.append(f"{name}: {MISPLACED}")
    section = ConfigSnapshot(_Unchecked, "rpcfw", [(name, _without_comments(document))], {}).value.rules
    # These two snapshots are only created for their errors: an unsupported format, and unknown keys.
    ConfigSnapshot(Rules, "rpcfw.rules", [(name, {"rpcfw": {"rules": {"format": section.format}}})], {})
    try:
        ConfigSnapshot(Rules, "rpcfw.rules", [(name, {"rpcfw": {"rules": section.model_extra}})], {})
    except ConfigError as error:
        # Without any services, the unknown key may be a misspelling of `services`. Raising keeps the previous rules.
        if not section.services:
            raise
        if problems is not None:
            problems.append(str(error))
    return _split_services(section.services)


def _split_folder(folder: Folder, problems: list[str] | None) -> dict[RuleKey, Any]:
    found: dict[RuleKey, Any] = {}
    for file, part in folder.files.items():
        try:
            rules = split(file, part, problems)
        except ConfigError as error:
            if problems is None:
                raise
            problems.append(str(error))
            continue
        for rule, value in rules.items():
            # A complete rule replaces that of an earlier file, whereas an incomplete one amends it.
            is_table = isinstance(found.get(rule), dict) and isinstance(value, dict)
            is_amendment = is_table and not _is_valid(file, rule, value)
            found[rule] = merged(found[rule], value) if is_amendment else value
    return found


def _split_services(services: dict[str, Any]) -> dict[RuleKey, Any]:
    found: dict[RuleKey, Any] = {}
    for target, table in services.items():
        # A target that is not a table gets the kind "", so that it is reported like any other invalid rule.
        entries = table if isinstance(table, dict) else {"": table}
        for written, value in entries.items():
            kind = folded(written) if folded(written) in TargetRules.model_fields else written
            if value is None and kind in ("", *KEYED):
                continue  # a YAML table whose entries are all commented out
            if kind in KEYED and isinstance(value, dict):
                for key, each in value.items():
                    # The key of a route is its name. Other keys are addresses, which have several spellings.
                    is_address = key and kind != "route"
                    found[target, kind, _address(key) if is_address else key] = each
            else:
                found[target, kind, None] = value
    return found


def _valid_files(document: dict[str, Any]) -> dict[str, dict[RuleKey, Any]]:
    """Return the rules of each file of a folder whose tables can be read."""
    found: dict[str, dict[RuleKey, Any]] = {}
    if not isinstance(document, Folder):
        return found
    for file, part in document.files.items():
        with contextlib.suppress(ConfigError):
            # The list discards the errors that leave other rules usable. `add_layer` reports those.
            found[file] = split(file, part, [])
    return found


def _stray_text(document: dict[str, Any]) -> str:
    """Return the text of the tables that may hold rules by mistake."""
    with contextlib.suppress(ConfigError):
        own, rules = (select(document, path, "") for path in (["rpcfw"], ["rpcfw", "rules"]))
        misplaced = [item for item in own.items() if folded(item[0]).startswith("services")]
        return str(misplaced + [item for item in rules.items() if folded(item[0]) != "services"])
    return ""


def _without_comments(table: dict[str, Any]) -> dict[str, Any]:
    """Remove the tables whose entries are all commented out, since they must not cancel an earlier rule."""
    return {
        key: _without_comments(value) if isinstance(value, dict) else value
        for key, value in table.items()
        if not isinstance(value, CommentedOut)
    }


def _address(key: str) -> str:
    with contextlib.suppress(ValueError):
        return address_of(key)
    return key


def _validated(name: str, rule: RuleKey, value: Any, earlier: Any) -> Any:
    """Return the validated value of one rule from the source `name`. Raises ConfigError if it is invalid."""
    # Try pydantic alone first. `ConfigSnapshot` accepts more spellings and explains errors, but is ten times slower.
    with contextlib.suppress(ValueError, KeyError):
        rules = Rules(**_document({rule: value})["rpcfw"]["rules"])
        return by_key(rules.model_dump(exclude_unset=True)["services"])[rule]
    try:
        rules = ConfigSnapshot(Rules, "rpcfw.rules", [(name, _document({rule: value}))], {}).value
    except ConfigError:
        if not (isinstance(earlier, dict) and isinstance(value, dict)):
            raise
        # An incomplete rule, such as only a canary's percentage, amends the earlier one.
        return _validated(name, rule, merged(earlier, value), None)
    found = by_key(rules.model_dump(exclude_unset=True)["services"])
    if rule not in found:
        raise ConfigError(name, " ".join(filter(None, rule)), "write this rule as a table")
    return found[rule]


def _is_valid(name: str, rule: RuleKey, value: Any) -> bool:
    with contextlib.suppress(ConfigError):
        _validated(name, rule, value, None)
        return True
    return False


def _is_typo_of(invalid: RuleKey, old: RuleKey) -> bool:
    """Return whether an invalid entry is a misspelling of a rule, or takes the place of its table."""
    target, kind, key = invalid
    old_target, old_kind, _ = old
    if target == old_target:
        replaces_table = not kind  # see `_split_services`
        return key is None and (replaces_table or bool(difflib.get_close_matches(kind, [old_kind])))
    # The rule was moved from a service to one of its methods, or the target has stray whitespace.
    service = target.strip().partition("/")[0]
    if (service, kind, key) == old:
        return True
    # Without quotes, TOML reads shop.Orders as the target shop and the kind Orders.
    return f"{old_target}.".startswith(f"{target}.{kind}.")


def _document(rules: dict[RuleKey, Any]) -> dict[str, Any]:
    """Build a document from single rules. This is the inverse of `split`."""
    services: dict[str, Any] = {}
    for (target, kind, key), value in rules.items():
        table = {kind: value if key is None else {key: value}}
        services[target] = merged(services.get(target, {}), table) if kind else value
    return {"rpcfw": {"rules": {"services": services}}} if services else {}
