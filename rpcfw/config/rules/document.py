"""Lists the rules of one document individually, so that two versions of it can be compared."""

import itertools
import re
from collections.abc import Iterator
from typing import Any

import msgspec

from rpcfw.config.keys import folded, leaves, select
from rpcfw.config.rules.matching import RuleKey
from rpcfw.config.rules.model import Rules, TargetRules
from rpcfw.config.snapshot import ConfigSnapshot
from rpcfw.config.source import ConfigError, Source, merged

KEYED = ("weight", "disabled", "route")
"""The kinds of rule that have a key: an instance's address, or a route's name."""
_COMPLETE: dict[str, dict[str, object]] = {
    "canary": {"percent": 0, "version": "1"},
    "route": {"version": "1"},
    "rate_limit": {"rate_per_s": 1},
}
"""A valid value for each kind of rule that has fields. It represents the earlier rule that an amendment changes."""

MISPLACED = "rpcfw.services: unknown table; did you mean rpcfw.rules.services?"
UNPREFIXED = "not read as traffic rules; did you mean rpcfw.rules.services?"
_TYPICAL_TARGET = re.compile(r"/?(\w+\.)*[A-Z]\w*([./]\w+)?")
"""Matches names such as `shop.Orders` and `shop.Orders/place`."""


def is_misplaced(document: dict[str, Any], name: str) -> bool:
    """Return whether a document has rules directly in the `rpcfw` table."""
    return any(folded(key).partition(".")[0] == "services" for key in select(document, ["rpcfw"], name))


def unprefixed_table(document: dict[str, Any]) -> str:
    """Return the name of a table that holds traffic rules outside `rpcfw.rules`, or an empty string.

    Other tables belong to the application, so both the name and the keys of a table must be typical of rules.
    """
    for path, table in _tables(document):
        parts = [*map(folded, path)]
        if parts[:2] in (["rpcfw", "rules"], ["rpcfw", "services"]):  # `is_misplaced` covers the second
            continue
        if table and {*map(folded, table)} <= TargetRules.model_fields.keys() and _is_target(path, table):
            return ".".join(f'"{part}"' if "." in part else part for part in path)
    return ""


def _tables(table: dict[str, Any], *path: str) -> Iterator[tuple[tuple[str, ...], dict[str, Any]]]:
    """Yield the path and the content of each nested table."""
    for key, value in table.items():
        if isinstance(value, dict):
            yield (*path, str(key)), value
            yield from _tables(value, *path, str(key))


def _is_target(path: tuple[str, ...], table: dict[str, Any]) -> bool:
    """Return whether a table's path is that of a service or method, after an incomplete prefix."""
    names = [*itertools.dropwhile(lambda name: folded(name) in ("rpcfw", "rules", "services"), path)]
    is_typical = bool(_TYPICAL_TARGET.fullmatch(".".join(names)))
    has_routing = "percent" in _child(table, "canary") or bool(_child(table, "disabled"))
    is_in_services = "services" in map(folded, path[: len(path) - len(names)])
    is_quoted = len(names) == 1 and "." in names[0]
    if is_in_services or is_quoted:
        return is_typical or has_routing
    # Names such as [Database] and [clients.Stock] are common in an application's settings.
    return is_typical and has_routing


def _child(table: dict[str, Any], name: str) -> dict[str, Any]:
    return next(
        (value for key, value in table.items() if folded(key) == name and isinstance(value, dict)), {}
    )


def has_settings(document: dict[str, Any]) -> bool:
    """Return whether a document holds anything besides traffic rules."""
    return any([*map(folded, key[:2])] != ["rpcfw", "rules"] for key, _ in leaves(document))


def described(rules: dict[RuleKey, Any]) -> list[str]:
    """Return a line of text for each rule."""
    return [
        f"{' '.join(filter(None, rule))} = {msgspec.json.encode(value).decode()}"
        for rule, value in rules.items()
    ]


def stored_rules(document: dict[str, Any], source: Source, target: str = "") -> dict[RuleKey, Any]:
    """Return each valid rule as `list_rules` shows it, and each invalid rule as it is written.

    With `target`, the rules of other targets may be omitted to save time.
    """
    try:
        return by_key(validated(document, source).model_dump(exclude_defaults=True).get("services", {}))
    except ConfigError:
        services = select(document, ["rpcfw", "rules", "services"], source.name)
    found: dict[RuleKey, Any] = {}
    for rule, value in by_key({target: services.get(target)} if target else services).items():
        try:
            found |= normalized(rule, value, source)
        except ConfigError:
            # Convert values such as TOML dates to JSON types, like those of valid rules.
            found[rule] = msgspec.json.decode(msgspec.json.encode(value, enc_hook=str))
    return found


def normalized(rule: RuleKey, value: Any, source: Source) -> dict[RuleKey, Any]:
    """Return one rule as `list_rules` shows it. Raises ConfigError if it is invalid."""
    services = _services_table(rule, value)
    rules = validated({"rpcfw": {"rules": {"services": services}}}, source)
    return by_key(rules.model_dump(exclude_defaults=True)["services"])


def by_key(services: dict[str, Any]) -> dict[RuleKey, Any]:
    """Return the rules of a `services` table by target, kind and key."""
    found: dict[RuleKey, Any] = {}
    for target, table in sorted(services.items()):
        if not isinstance(table, dict):
            continue
        for kind, value in table.items():
            values = sorted(value.items()) if kind in KEYED and isinstance(value, dict) else [(None, value)]
            found |= {(target, folded(kind), key): each for key, each in values}
    return found


def validated(document: dict[str, Any], source: Source) -> Rules:
    """Return the rules of a document. Raises ConfigError if any is invalid."""
    return ConfigSnapshot(Rules, "rpcfw.rules", [(source.name, document)], {}).value


def split_amendments(document: dict[str, Any], source: Source) -> tuple[dict[str, Any], list[RuleKey]]:
    """Return a `services` table with a document's complete rules, and the rules that only amend an earlier source.

    Raises ConfigError if the document has an error that no earlier source could correct.
    """
    complete: dict[str, Any] = {}
    earlier: dict[str, Any] = {}
    amendments: list[RuleKey] = []
    for rule, value in stored_rules(document, source).items():
        _, kind, _ = rule
        try:
            normalized(rule, value, source)
            complete = merged(complete, _services_table(rule, value))
        except ConfigError:
            if kind in _COMPLETE:
                amendments.append(rule)
                earlier = merged(earlier, _services_table(rule, _COMPLETE[kind]))
    layers = [(source.name, {"rpcfw": {"rules": {"services": earlier}}}), (source.name, document)]
    ConfigSnapshot(Rules, "rpcfw.rules", layers, {})  # raises the remaining errors
    return complete, amendments


def _services_table(rule: RuleKey, value: object) -> dict[str, Any]:
    target, kind, key = rule
    return {target: {kind: value if key is None else {key: value}}}
