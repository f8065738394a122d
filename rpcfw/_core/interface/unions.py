"""Checks that a receiver can distinguish the members of a union.

An encoded value only has a msgpack type: nil, boolean, integer, float, string, array or map. Members with the same
msgpack type must be tagged msgspec Structs, pydantic models or dataclasses with a discriminator field, or dataclasses
that each have a required field of their own.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from rpcfw._core.interface.kinds import Schema
from rpcfw._core.interface.notation import spell

_FAMILIES = ("null", "bool", "int", "float", "text", "array", "map")
_FAMILY_OF = {
    "null": "null",
    "bool": "bool",
    "int": "int",
    "float": "float",
    "array": "array",
    "set": "array",
    "tuple": "array",
    "map": "map",
}
_PLURALS = {"text": "text", "array": "arrays", "map": "maps"}


def settle(union: dict[str, Any], definitions: Mapping[str, Schema], sorts: Mapping[str, str]) -> str:
    """Validate a union and sort its members, so that their order in the source does not matter.

    If the members are distinguished by a field's value, that field becomes the union's "discriminator". If they are
    distinguished by their required fields, the discriminator is an empty string.

    Args:
        union: The union's schema, which is modified in place.
        definitions: The complete definitions that the members refer to.
        sorts: The kind of class of each definition, such as "dataclass".

    Returns:
        A description of the problem and its fix, or an empty string if the union is valid.
    """
    members: list[Schema] = union["members"]
    by_family: dict[str, list[Schema]] = {}
    for member in members:
        for family in _families(member, definitions):
            by_family.setdefault(family, []).append(member)
    for family, rivals in by_family.items():
        if len(rivals) < 2:
            continue
        names = " and ".join(spell(rival, definitions) for rival in rivals)
        field = _discriminator(rivals, definitions, sorts)
        if field is None:
            arrive = _PLURALS.get(family, family)
            return (
                f"the union members {names} are ambiguous because they are all encoded as {arrive}; "
                f"{_fix(family, rivals, sorts)}"
            )
        union["discriminator"] = field
    structs = [member for member in members if member["kind"] == "ref" and sorts[member["name"]] == "struct"]
    if len({definitions[struct["name"]]["layout"] for struct in structs}) > 1:
        names = " and ".join(spell(struct, definitions) for struct in structs)
        return f"{names} are Structs, but only some are array_like; set array_like on all or none"
    members.sort(key=lambda member: member_key(member, union.get("discriminator"), definitions))
    return ""


def member_key(
    member: Schema, discriminator: str | None, definitions: Mapping[str, Schema]
) -> tuple[int, str]:
    """Return a key that identifies a union member by its msgpack type and its discriminator value, if any."""
    family = _FAMILIES.index(_families(member, definitions)[0])
    if discriminator is None or member["kind"] != "ref":
        return family, ""
    cls = definitions[member["name"]]
    return family, repr(_values_of(cls, discriminator) if discriminator else sorted(required_fields(cls)))


def required_fields(cls: Schema) -> set[str]:
    """Return the names of the fields of a class definition that have no default."""
    return {field["name"] for field in cls["fields"] if field["required"]}


def _families(member: Schema, definitions: Mapping[str, Schema]) -> list[str]:
    kind = member["kind"]
    if kind == "ref":
        return [definitions[member["name"]]["layout"]]
    if kind == "enum":
        types = {type(value) for value in member["values"]}
        return [family for family, cls in (("bool", bool), ("int", int), ("text", str)) if cls in types]
    return [_FAMILY_OF.get(kind, "text")]


def _discriminator(
    rivals: list[Schema], definitions: Mapping[str, Schema], sorts: Mapping[str, str]
) -> str | None:
    """Return the name of the discriminator field that distinguishes the given union members, or None."""
    if not all(rival["kind"] == "ref" for rival in rivals):
        return None
    classes = [definitions[rival["name"]] for rival in rivals]
    used = {sorts[rival["name"]] for rival in rivals}
    if all("tag" in cls for cls in classes):
        names = list(dict.fromkeys(cls["tag"]["field"] for cls in classes))
        candidates = names if len(names) == 1 else []
    else:
        has_literals = used in ({"model"}, {"dataclass"})
        candidates = [field["name"] for field in classes[0]["fields"]] if has_literals else []
    for name in candidates:
        values = [_values_of(cls, name) for cls in classes]
        if all(values) and _are_distinct(values):
            return str(name)
    return "" if used == {"dataclass"} and _have_own_fields(classes) else None


def _have_own_fields(classes: list[Schema]) -> bool:
    """Return whether each class has a required field that no other class declares. One class may have no fields."""
    # A weaker rule would let an old peer read a new member as an existing one whose fields it includes.
    names = [field["name"] for cls in classes for field in cls["fields"]]
    without = [cls for cls in classes if all(names.count(name) > 1 for name in required_fields(cls))]
    return not without or (len(without) == 1 and not without[0]["fields"])


def _values_of(cls: Schema, name: str) -> list[Any]:
    """Return the possible values of a tag or enum field, or an empty list for any other field."""
    if "tag" in cls and cls["tag"]["field"] == name:
        return [cls["tag"]["value"]]
    for field in cls["fields"]:
        if field["name"] == name and field["type"]["kind"] == "enum":
            return list(field["type"]["values"])
    return []


def _are_distinct(values: list[list[Any]]) -> bool:
    every = [value for some in values for value in some]
    return len({type(value) for value in every}) == 1 and len(set(every)) == len(every)


def _fix(family: str, rivals: list[Schema], sorts: Mapping[str, str]) -> str:
    if all(rival["kind"] == "ref" and sorts[rival["name"]] == "dataclass" for rival in rivals):
        return 'give each a field with its own Literal value, such as `kind: Literal["card"] = "card"`'
    if all(rival["kind"] == "ref" for rival in rivals):
        return "use tagged Structs (msgspec.Struct, tag=True) or pydantic models with a Literal discriminator field"
    if family in ("array", "map"):
        return "keep only one of them, or wrap each in a tagged msgspec.Struct"
    return "keep only one of them, or use a separate field for each"
