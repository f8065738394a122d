"""Builds the schemas of unions, and identifies their members in a stored schema, which has no Python types.

An encoded value only shows its "family", such as text, an array or a map. `tree.unions` decides how a receiver finds
the member of a union from that. The schema records the result:

- If classes share a family, "discriminator" is the field whose value identifies them. If the receiver instead
  recognizes each class by its required fields, "discriminator" is an empty string.
- If the sender adds the member's name to each value, "untagged" is true, and "names" lists the names in the order of
  "members". The value None is sent without a name, so its entry in "names" is None.

Members are sorted, so that their order in the source does not matter.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any

from rpcfw._core.interface.kinds import Definitions, Schema
from rpcfw._core.tree.unions import LITERAL_NAME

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
_FAMILY_OF_VALUE = {bool: "bool", int: "int", str: "text", float: "float"}
_DETAILS = ("rules", "enum_members")
"""The entries that do not affect the wire format."""


def literal_of(values: Iterable[Any]) -> Schema:
    """Return the schema of a Literal, whose values are unique and sorted."""
    # The name of the type keeps 1 and True apart, and makes values of different types sortable.
    unique = {(type(value).__name__, value) for value in values}
    return {"kind": "enum", "values": [value for _, value in sorted(unique)]}


def flattened(members: Sequence[Schema]) -> list[Schema]:
    """Return the members of a union without nested unions, and with all Literals merged into one.

    A value of a Literal is dropped if another member accepts it. If a member is `Any`, only that member is returned.
    """
    others: list[Schema] = []
    nulls: list[Schema] = []
    literals: list[Schema] = []
    for part in (part for member in members for part in member.get("members", [member])):
        if part["kind"] == "any":
            return [part]
        if part["kind"] == "null":
            nulls = [part]
        elif part["kind"] == "enum" and "name" not in part:
            literals.append(part)
        else:
            others.append(part)
    others = [_with_exemptions(part, literals) for part in others]
    kinds = {part["kind"] for part in others}
    values = [value for part in literals for value in part["values"] if type(value).__name__ not in kinds]
    return [*others, *nulls, _merged_literal(values, literals)] if values else [*others, *nulls]


def _with_exemptions(member: Schema, literals: Sequence[Schema]) -> Schema:
    """Return a member with the values that its union accepts despite its rules, as in ``PositiveInt | Literal[-1]``."""
    if "rules" not in member:
        return member
    values = [
        value for part in literals for value in part["values"] if type(value).__name__ == member["kind"]
    ]
    return {**member, "rules": [*member["rules"], *(["also", value] for value in values)]}


def _merged_literal(values: Iterable[Any], parts: Sequence[Schema]) -> Schema:
    """Return the schema of a Literal with the details of the Literals that it replaces."""
    merged = {**literal_of(values)}
    for key in _DETAILS:
        if entries := [entry for part in parts for entry in part.get(key, ())]:
            merged[key] = entries
    return merged


def _either(first: Schema, second: Schema) -> Schema:
    """Return one schema for two members of a union that have the same type, but different constraints."""
    merged = {**second}
    if _without_details(first) != _without_details(second):
        merged.pop("constraints", None)
    if first.get("rules") != second.get("rules"):
        merged["rules"] = [["any_of", sorted((each.get("rules", []) for each in (first, second)), key=repr)]]
    return merged


def _without_details(schema: Schema) -> Schema:
    return {key: entry for key, entry in schema.items() if key not in _DETAILS}


def untagged_union(members: Iterable[tuple[str, Schema]], *, is_nullable: bool) -> Schema:
    """Return the schema of an untagged union, given the name and the schema of each member other than None.

    A member can itself be a union, if it is a root model.
    """
    by_name: dict[str, Schema] = {}
    literals: list[Schema] = []
    for name, member in members:
        # All Literals share one name, so their values are merged into one member. A class that happens to be called
        # `literal` has that name too, but its kind is "ref", and it has no values to merge.
        if name == LITERAL_NAME and member["kind"] != "ref":
            literals += flattened([member])
        elif by_name.setdefault(name, member) != member:
            by_name[name] = _either(by_name[name], member)
    if values := [value for part in literals for value in part.get("values", ())]:
        by_name[LITERAL_NAME] = _merged_literal(values, literals)
    names = sorted(by_name)
    union = {"kind": "union", "members": [by_name[name] for name in names], "untagged": True, "names": names}
    return with_none(union) if is_nullable else union


def with_none(untagged: Schema) -> Schema:
    """Return the schema of an untagged union that also allows None."""
    if None in untagged["names"]:
        return untagged
    members = [{"kind": "null"}, *untagged["members"]]
    return {**untagged, "members": members, "names": [None, *untagged["names"]]}


def schemas_in(types: Iterable[Schema], definitions: Mapping[str, Schema]) -> Iterator[Schema]:
    """Yield some types and all types inside them, except dict keys. The fields of each class are visited once."""
    pending = list(types)
    seen = set[str]()
    while pending:
        part = pending.pop()
        yield part
        kind = part["kind"]
        if kind == "ref" and part["name"] not in seen:
            seen.add(part["name"])
            pending += [field["type"] for field in definitions[part["name"]]["fields"]]
        elif kind in ("array", "set", "map"):
            pending.append(part["values" if kind == "map" else "items"])
        elif kind in ("tuple", "union"):
            pending += part["items" if kind == "tuple" else "members"]


def names_in(types: Iterable[Schema], definitions: Mapping[str, Schema]) -> frozenset[str | None]:
    """Return the member names of all untagged unions in some types."""
    return frozenset(name for part in schemas_in(types, definitions) for name in part.get("names", ()))


def sort_members(union: Schema, definitions: Definitions) -> None:
    """Sort the members of a union in place. The definitions of its classes must be complete."""
    if union.get("untagged"):  # its members are in the order of their names, but may be unions themselves
        for member in union["members"]:
            if member["kind"] == "union":
                sort_members(member, definitions)
    else:
        union["members"].sort(key=lambda member: member_key(member, union.get("discriminator"), definitions))


def member_key(member: Schema, discriminator: str | None, definitions: Definitions) -> tuple[int, str]:
    """Return a key that identifies a union member by its family and its discriminator value, if any."""
    family = _FAMILIES.index(families_of(member, definitions)[0])
    if discriminator is None or member["kind"] != "ref":
        return family, ""
    cls = definitions[member["name"]]
    return family, repr(_values_of(cls, discriminator) if discriminator else sorted(required_fields(cls)))


def required_fields(cls: Schema) -> set[str]:
    """Return the names of the fields of a class definition that have no default."""
    return {field["name"] for field in cls["fields"] if field["required"]}


def families_of(member: Schema, definitions: Definitions) -> list[str]:
    """Return the families of the encoded values of a type, such as "text". Only a Literal can have more than one."""
    kind = member["kind"]
    if kind == "ref":
        return [definitions[member["name"]]["layout"]]
    if kind == "enum":
        classes = {type(value) for value in member["values"]}
        # Callers read the first family, so the list must not be empty.
        return [family for cls, family in _FAMILY_OF_VALUE.items() if cls in classes] or ["text"]
    return [_FAMILY_OF.get(kind, "text")]


def _values_of(cls: Schema, name: str) -> list[Any]:
    """Return the possible values of a tag or enum field, or an empty list for any other field."""
    if "tag" in cls and cls["tag"]["field"] == name:
        return [cls["tag"]["value"]]
    for field in cls["fields"]:
        if field["name"] == name and field["type"]["kind"] == "enum":
            return list(field["type"]["values"])
    return []
