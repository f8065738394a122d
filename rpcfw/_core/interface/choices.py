"""Schemas of types with a fixed set of values: enums and Literals."""

from __future__ import annotations

import enum
from typing import Any

from rpcfw._core.interface.kinds import Schema
from rpcfw.errors import InterfaceError


def describe_enum(cls: type[enum.Enum], where: str) -> Schema:
    """Return the schema of an enum. Raises InterfaceError with a message that starts with `where`."""
    values = [member.value for member in cls]
    if not values or not (all(type(v) is str for v in values) or all(type(v) is int for v in values)):
        raise InterfaceError(
            f"{where}{cls.__name__} cannot be serialized: the values of an enum must be all str or all int, "
            f"got {values!r}"
        )
    described: Schema = {"kind": "enum", "name": cls.__name__, "values": sorted(values)}
    return {**described, "flags": True} if issubclass(cls, enum.Flag) else described


def describe_literal(values: tuple[Any, ...], where: str) -> list[Schema]:
    """Convert a `Literal` to a list of schemas: an enum schema, plus a null schema if None is allowed.

    Raises InterfaceError if a value is an enum member or bytes.
    """
    for value in values:
        if isinstance(value, enum.Enum | bytes):
            raise InterfaceError(
                f"{where}Literal[{value!r}] cannot be serialized; use str, int, bool or None"
            )
    plain_values = sorted((value for value in values if value is not None), key=_by_type_and_value)
    described: list[Schema] = [{"kind": "enum", "values": plain_values}] if plain_values else []
    return [*described, {"kind": "null"}] if None in values else described


def with_one_literal(members: list[Schema]) -> list[Schema]:
    """Merge all Literals in a union into one, and drop the values that another union member already accepts."""
    rest: list[Schema] = []
    values: list[Any] = []
    for member in members:
        if member["kind"] == "enum" and "name" not in member:
            values += member["values"]
        else:
            rest.append(member)
    covered = {member["kind"] for member in rest}
    left = {(type(value), value): value for value in values if type(value).__name__ not in covered}
    unique = sorted(left.values(), key=_by_type_and_value)
    return [*rest, {"kind": "enum", "values": unique}] if unique else rest


def _by_type_and_value(value: Any) -> tuple[str, Any]:
    return type(value).__name__, value
