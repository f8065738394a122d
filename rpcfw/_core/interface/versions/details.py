"""Compares details for `rpcfw check`: the names of enum members, and the rules from `rules`."""

import functools
import operator
from collections.abc import Iterator
from typing import Any, Final

from rpcfw._core.interface.constraints import changed_constraints, inclusive_bounds, is_met
from rpcfw._core.interface.kinds import Schema
from rpcfw._core.interface.rules import CONVERSIONS, ENCODINGS, Rule
from rpcfw._core.interface.versions.drift import Drift

_PERMISSIONS: Final = ("also", "coerce_numbers_to_str", "extra_fields", "skip_validation", "unknown_values")
"""The rules that make a receiver accept more values. See `interface.rules` for their meanings."""
_UNCERTAIN: Final = (*CONVERSIONS, "forbid_extra", "function", "secret")
"""The rules whose effect on existing callers a schema cannot show."""
_EXACT: Final = (*ENCODINGS, "content")
"""The rules that must be the same in both versions."""


def rule_drifts(old: Schema, new: Schema, path: str) -> Iterator[Drift]:
    """Yield the differences between the rules of two types of the same kind."""
    was, now = _spell(_named(old, _EXACT)), _spell(_named(new, _EXACT))
    if was != now:
        text = f"the encoding was {was} and is now {now}: values are rejected or misread; add a new field instead"
        yield Drift(path, "encoding changed", text, at_least="breaking")
    was, now = _spell(_named(old, _UNCERTAIN)), _spell(_named(new, _UNCERTAIN))
    if was != now:
        text = (
            f"the validation was {was} and is now {now}: values may be rejected or changed; check old callers"
        )
        yield Drift(path, "validation changed", text, at_least="warning")
    tightened, loosened = _may_reject(reader=new, writer=old), _may_reject(reader=old, writer=new)
    if tightened or loosened:
        was, now = (_spell(_limits(each) + _named(each, _PERMISSIONS)) for each in (old, new))
        yield changed_constraints(path, was, now, tightened=tightened, loosened=loosened)


def _named(schema: Schema, names: tuple[str, ...]) -> list[Rule]:
    rules = [(name, value) for name, value in schema.get("rules", ()) if name in names]
    return sorted(rules, key=operator.itemgetter(0))


def _limits(schema: Schema) -> list[Rule]:
    """Return the rules that make a receiver accept fewer values."""
    others = (*_PERMISSIONS, *_UNCERTAIN, *_EXACT)
    return [(name, value) for name, value in schema.get("rules", ()) if name not in others]


def _may_reject(*, reader: Schema, writer: Schema) -> bool:
    """Return whether the rules of one version may reject a value that those of the other allow."""
    for name, value in _named(writer, _PERMISSIONS):
        # "also" exempts one value from the limits, so a reader without limits does not need it.
        is_needed = name != "also" or _limits(reader)
        if is_needed and (name, value) not in _named(reader, _PERMISSIONS):
            return True
    guaranteed = [inclusive_bounds(writer["kind"], dict([rule])) for rule in _limits(writer)]
    for rule in _limits(reader):
        name, value = inclusive_bounds(reader["kind"], dict([rule])).popitem()
        if not any(is_met(name, value, each) for each in guaranteed):
            return True
    return False


def _spell(rules: list[Rule]) -> str:
    return ", ".join(f"{name}={value!r}" for name, value in rules) or "none"


def enum_drifts(old: Schema, new: Schema, path: str) -> Iterator[Drift]:
    """Yield the changes to the meaning of an enum's values."""
    where = new.get("name", path)
    if old.get("flags") != new.get("flags"):
        text = (
            "only one version is a Flag: the other rejects combinations of members; add a new field instead"
        )
        yield Drift(where, "type changed", text, at_least="breaking" if old.get("flags") else "warning")
    # A Literal of plain values and an older schema have no names.
    if "enum_members" not in old or "enum_members" not in new:
        return
    if old.get("flags") and new.get("flags"):
        yield from _mask_drifts(old, new, where)
    moved = [*_moved_members(old, new, where)]
    yield from moved or _renamed_members(old, new, where)


def _moved_members(old: Schema, new: Schema, where: str) -> Iterator[Drift]:
    for name, was in old["enum_members"]:
        # A Literal can list members of several enums, whose names may be equal.
        values = [value for other, value in new["enum_members"] if other == name]
        if not values or was in values:
            continue
        text = f"{name} was {was!r} and is now {values[0]!r}"
        if _is_combination(old, was) and _is_combination(new, values[0]):
            text += ": each version reads it as the flags that the sender combined"
            yield Drift(where, "enum member changed", text, at_least="warning")
        else:
            text += (
                ": it arrives as another member or is rejected; keep its value, and add members at the end"
            )
            yield Drift(where, "enum member changed", text, at_least="breaking")


def _renamed_members(old: Schema, new: Schema, where: str) -> Iterator[Drift]:
    before, after = _names_by_value(old), _names_by_value(new)
    for value, was in before.items():
        now = after.get(value, was)
        if {*was}.isdisjoint(now):
            text = f"the value {value!r} was {was[0]} and is now {now[0]}: this is only safe if both mean the same"
            yield Drift(where, "enum member renamed", text, at_least="warning")


def _names_by_value(schema: Schema) -> dict[Any, list[str]]:
    names: dict[Any, list[str]] = {}
    for name, value in schema["enum_members"]:
        names.setdefault(value, []).append(name)
    return names


def _mask_drifts(old: Schema, new: Schema, where: str) -> Iterator[Drift]:
    """Compare the bits that only occur in members with several bits. A flag's "values" do not include them."""
    before, after = (_bits([*_names_by_value(each)]) for each in (old, new))
    if lost := before & ~after & ~_bits(old["values"]):
        text = (
            f"the bits {lost:#b} were removed: the new version cannot read them from the old one; keep them"
        )
        yield Drift(where, "enum value removed", text, at_least="breaking")
    if gained := after & ~before & ~_bits(new["values"]):
        text = (
            f"the bits {gained:#b} were added: the old version rejects them; send them once all sides are new"
        )
        yield Drift(where, "enum value added", text, at_least="warning")


def _is_combination(schema: Schema, value: int) -> bool:
    """Return whether a value only combines other members of a flag, as ``ALL = READ | WRITE`` does."""
    return "flags" in schema and value not in schema["values"] and not value & ~_bits(schema["values"])


def _bits(values: list[int]) -> int:
    return functools.reduce(operator.or_, values, 0)
