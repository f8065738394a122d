"""Combines the traffic rules of several sources. Each rule is validated, replaced and rejected on its own."""

from __future__ import annotations

import contextlib
import difflib
import os
from collections.abc import Sequence
from typing import Any, NamedTuple

from pydantic import BaseModel
from pydantic_settings import BaseSettings, SettingsConfigDict

from rpcfw.config.keys import folded, select, warn_once
from rpcfw.config.options import Options
from rpcfw.config.rules.document import KEYED, MISPLACED, UNPREFIXED, by_key, is_misplaced, is_unprefixed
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
    return "environment", {name: Variable(os.environ[name]) for name in names if os.environ[name]}


def combine(layers: Sequence[Layer], previous: Sequence[dict[str, Any]] = ()) -> Combined:
    """Let later rules replace earlier ones. An invalid rule keeps its version in the layer's `previous` document."""
    values: dict[RuleKey, Any] = {}
    incomplete: dict[RuleKey, tuple[Any, str]] = {}  # a later source may complete these
    result = Combined(Rules(), {}, [], [])
    for index, (name, document) in enumerate(layers):
        before = split(name, previous[index]) if index < len(previous) else {}
        owners, files = getattr(previous[index], "owners", {}) if before else {}, _valid_files(document)
        try:
            written = split(name, document, unknown := list[str]())
            result.problems.extend(unknown)
            if unknown:  # a rule may have moved to a misspelled table
                stray, is_folder = _stray_text(document), isinstance(document, Folder)
                written = {
                    rule: value
                    for rule, value in before.items()
                    if all(part in stray for part in rule[0].split("."))
                    or (is_folder and owners.get(rule) not in files)
                } | written
        except ConfigError as error:
            result.problems.append(str(error))
            written = before
        pending, accepted = list(written.items()), {}
        for rule, value in pending:
            try:
                earlier, problem = (values[rule], "") if rule in values else incomplete.get(rule, (None, ""))
                half = incomplete.get(rule, (None, ""))
                if (
                    isinstance(half[0], dict)
                    and isinstance(value, dict)
                    and not _is_valid(name, rule, value)
                    and _is_valid(name, rule, merged(half[0], value))
                ):
                    earlier, problem = incomplete.pop(rule)
                values[rule] = _checked(name, rule, value, earlier)
                if problem and not _is_valid(name, rule, value):
                    result.problems.remove(problem)
                    value = values[rule]
                accepted[rule], result.origins[rule] = value, name
            except ConfigError as error:
                result.problems.append(str(error))
                incomplete[rule] = value, str(error)
                kept = [old for old in before if old == rule or (old not in written and _means(rule, old))]
                pending += [(old, before.pop(old)) for old in kept]
        result.documents.append(good := _Accepted(_document(accepted)))
        good.owners = {rule: owners.get(rule) for rule in accepted}
        good.owners.update((rule, file) for file, rules in files.items() for rule in rules)
    return result._replace(
        rules=Rules.model_validate(_document(values)["rpcfw"]["rules"]) if values else Rules()
    )


def explain(layers: Sequence[Layer]) -> list[Setting]:
    """Return the values of the rules in effect, with their sources. Raises ConfigError if any rule is invalid."""
    combined = combine([*layers, environment()])
    if combined.problems:
        raise ConfigError("", "", "; ".join(combined.problems))
    values = by_key(combined.rules.model_dump(exclude_unset=True).get("services", {}))
    single = [(name, _document({rule: values[rule]})) for rule, name in combined.origins.items()]
    return ConfigSnapshot(Rules, "rpcfw.rules", single, {}).explain()


def split(name: str, document: dict[str, Any], problems: list[str] | None = None) -> dict[RuleKey, Any]:
    """Return a document's rules without validating them. Raises ConfigError if the table itself is invalid."""
    if isinstance(document, Folder):
        return _split_folder(document, problems)
    if is_unprefixed(document):
        warn_once(name, "", UNPREFIXED)
    select(document, ["rpcfw", "rules"], name)  # reports a misspelled table
    if problems is not None and is_misplaced(document, name):
        problems.append(f"{name}: {MISPLACED}")
    section = ConfigSnapshot(_Unchecked, "rpcfw", [(name, _without_comments(document))], {}).value.rules
    ConfigSnapshot(Rules, "rpcfw.rules", [(name, {"rpcfw": {"rules": {"format": section.format}}})], {})
    try:
        ConfigSnapshot(Rules, "rpcfw.rules", [(name, {"rpcfw": {"rules": section.model_extra}})], {})
    except ConfigError as error:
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
            is_table = isinstance(found.get(rule), dict) and isinstance(value, dict)
            found[rule] = (
                merged(found[rule], value) if is_table and not _is_valid(file, rule, value) else value
            )
    return found


def _split_services(services: dict[str, Any]) -> dict[RuleKey, Any]:
    found: dict[RuleKey, Any] = {}
    for target, table in services.items():
        for written, value in table.items() if isinstance(table, dict) else [("", table)]:
            kind = folded(written) if folded(written) in TargetRules.model_fields else written
            if value is None and kind in ("", *KEYED):
                continue  # a YAML table whose entries are all commented out
            for key, each in value.items() if kind in KEYED and isinstance(value, dict) else [(None, value)]:
                found[target, kind, _address(key) if key and kind != "route" else key] = each
    return found


def _valid_files(document: dict[str, Any]) -> dict[str, dict[RuleKey, Any]]:
    """Return the rules of each file of a folder whose tables can be read."""
    found: dict[str, dict[RuleKey, Any]] = {}
    for file, part in document.files.items() if isinstance(document, Folder) else ():
        with contextlib.suppress(ConfigError):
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


def _checked(name: str, rule: RuleKey, value: Any, earlier: Any) -> Any:
    with contextlib.suppress(ValueError, KeyError):  # a ConfigSnapshot of each rule would be ten times slower
        return by_key(
            Rules(**_document({rule: value})["rpcfw"]["rules"]).model_dump(exclude_unset=True)["services"]
        )[rule]
    try:
        rules = ConfigSnapshot(Rules, "rpcfw.rules", [(name, _document({rule: value}))], {}).value
    except ConfigError:
        if not (isinstance(earlier, dict) and isinstance(value, dict)):
            raise
        # An incomplete rule, such as only a canary's percentage, amends the earlier one.
        return _checked(name, rule, merged(earlier, value), None)
    found = by_key(rules.model_dump(exclude_unset=True)["services"])
    if rule not in found:
        raise ConfigError(name, " ".join(filter(None, rule)), "write this rule as a table")
    return found[rule]


def _is_valid(name: str, rule: RuleKey, value: Any) -> bool:
    with contextlib.suppress(ConfigError):
        _checked(name, rule, value, None)
        return True
    return False


def _means(invalid: RuleKey, old: RuleKey) -> bool:
    """Return whether an invalid entry is a misspelling of a rule, or takes the place of its table."""
    target, kind, key = invalid
    if target != old[0] and (target.strip().partition("/")[0], kind, key) == old:
        return True
    if target != old[0]:
        return f"{old[0]}.".startswith(f"{target}.{kind}.")  # a name without its quotes
    return key is None and (not kind or bool(difflib.get_close_matches(kind, [old[1]])))


def _document(rules: dict[RuleKey, Any]) -> dict[str, Any]:
    services: dict[str, Any] = {}
    for (target, kind, key), value in rules.items():
        table = {kind: value if key is None else {key: value}}
        services[target] = merged(services.get(target, {}), table) if kind else value
    return {"rpcfw": {"rules": {"services": services}}} if services else {}
