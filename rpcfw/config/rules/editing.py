"""Reads, sets and removes single traffic rules in a configuration source. Each change is atomic."""

from __future__ import annotations

import contextlib
import copy
import difflib
import re
from collections.abc import Iterable, Sequence
from typing import Any, NamedTuple

from rpcfw._core.text.addresses import as_url
from rpcfw._core.text.method_names import snake_case, spellings
from rpcfw.config.keys import select
from rpcfw.config.rules.model import FORMAT, Rules, TargetRules, address_of
from rpcfw.config.snapshot import Snapshot
from rpcfw.config.source import ConfigError, Source

KINDS = tuple(TargetRules.model_fields)
KEYED = ("weight", "disabled", "route")
"""The kinds of rule that have a key: an instance's address, or a route's name."""
_SECTION = ("rpcfw", "rules")


class Rule(NamedTuple):
    """One rule. `target` is a service or method, and `value` consists of JSON types."""

    target: str
    kind: str
    key: str | None
    value: Any


async def read_rules(source: Source) -> Rules:
    """Return the rules that a source holds. Raises ConfigError if it is unavailable or the rules are invalid."""
    return _validated(await source.read(), source)


def list_rules(rules: Rules) -> list[Rule]:
    """Return the rules as a flat list, sorted by target."""
    found: list[Rule] = []
    for target, table in sorted(rules.services.items()):
        for kind, value in table.model_dump(exclude_defaults=True).items():
            values = sorted(value.items()) if kind in KEYED else [(None, value)]
            found += [Rule(target, kind, key, each) for key, each in values]
    return found


async def set_rule(source: Source, target: str, kind: str, value: Any, key: str | None = None) -> None:
    """Add or replace one rule. Raises ConfigError, and changes nothing, if the resulting rules are invalid."""
    _check_kind(kind, key, source)
    if value is None:
        raise ConfigError(source.name, kind, "the value is missing; use unset to remove a rule")
    key = as_url(key) if key and kind != "route" else key
    services = {target: {kind: value if key is None else {key: value}}}
    _validated({"rpcfw": {"rules": {"services": services}}}, source)

    def change(document: dict[str, Any]) -> dict[str, Any]:
        select(document, list(_SECTION), source.name)  # reports a misspelled table
        document = copy.deepcopy(document)
        section = _table(document, _SECTION, source)
        section.setdefault("format", FORMAT)
        stored = _stored_target(_table(section, ["services"], source), target)
        table = _table(section, ("services", stored) if key is None else ("services", stored, kind), source)
        table[kind if key is None else _stored_key(table, kind, key)] = value
        _validated(document, source)
        return document

    await source.update(change)


async def unset_rule(source: Source, target: str, kind: str, key: str | None = None) -> bool:
    """Remove one rule, even an invalid one, and return whether it existed. Raises ConfigError."""
    existed = False

    def change(document: dict[str, Any]) -> dict[str, Any]:
        nonlocal existed
        changed = copy.deepcopy(document)
        section = _table(changed, _SECTION, source)
        _validated({"rpcfw": {"rules": {"format": section.get("format", FORMAT)}}}, source)
        stored = _stored_target(_table(section, ["services"], source), target)
        path = ["services", stored] if key is None else ["services", stored, kind]
        table = _table(section, path, source)
        name = kind if key is None else _stored_key(table, kind, key)
        existed = name in table
        if not existed or (key is None and kind in KEYED and isinstance(table[name], dict)):
            _check_kind(kind, key, source)
            return document
        del table[name]
        while path and not _table(section, path, source):
            del _table(section, path[:-1], source)[path[-1]]
            path.pop()
        return changed

    await source.update(change)
    return existed


def _check_kind(kind: str, key: str | None, source: Source) -> None:
    if kind not in KINDS:
        near = difflib.get_close_matches(kind, KINDS, n=1)
        fix = f"did you mean {near[0]}?" if near else f"use one of {', '.join(KINDS)}"
        raise ConfigError(source.name, kind, f"unknown rule; {fix}")
    if key is None and kind in KEYED:
        what = "a name" if kind == "route" else "an instance's address, such as tcp://10.0.0.1:7000"
        raise ConfigError(source.name, kind, f"this rule requires {what}")
    if key is not None and kind not in KEYED:
        raise ConfigError(source.name, kind, f"this rule takes no name or address, got {key!r}")


def _stored_target(targets: dict[str, Any], target: str) -> str:
    """Return the existing key for the same method as `target`, because a method has several spellings."""

    def others(name: str) -> set[str]:
        found = re.fullmatch(r"/?((?:.*\.)?[A-Z]\w*)[/.](\w+)", name)
        return spellings(found[1], found[2]) | spellings(found[1], snake_case(found[2])) if found else set()

    same = (stored for stored in targets if stored in others(target) or target in others(stored))
    return (
        target if target in targets else next(same, target.removeprefix("/"))
    )  # older readers reject the slash


def _stored_key(keys: Iterable[str], kind: str, key: str) -> str:
    """Return the existing key for the same instance as `key`, because an address has several spellings."""

    def normalized(text: str) -> str:
        with contextlib.suppress(ValueError):
            return text if kind == "route" else address_of(as_url(text))
        return text

    return next((stored for stored in keys if normalized(stored) == normalized(key)), normalized(key))


def _table(document: dict[str, Any], path: Sequence[str], source: Source) -> dict[str, Any]:
    """Return the table at `path`, creating it if necessary."""
    for name in path:
        if document.get(name) is None:
            document[name] = {}
        if not isinstance(document[name], dict):
            raise ConfigError(source.name, name, "expected a table")
        document = document[name]
    return document


def _validated(document: dict[str, Any], source: Source) -> Rules:
    return Snapshot(Rules, ".".join(_SECTION), [(source.name, document)], {}).value
