"""Formats type schemas as Python annotations, such as `dict[str, Order | None]`.

This is used in messages about types that exist only as a schema.
"""

from collections.abc import Callable, Mapping

from rpcfw._core.interface.kinds import Schema


def spell(schema: Schema, definitions: Mapping[str, Schema], *, constraints: bool = False) -> str:
    """Format a type as source code. With `constraints`, include them as in ``Annotated[int, Meta(ge=1)]``."""
    spelled = _spell(schema, lambda part: spell(part, definitions, constraints=constraints), definitions)
    if constraints and schema.get("constraints"):
        rules = ", ".join(f"{name}={value!r}" for name, value in schema["constraints"].items())
        return f"Annotated[{spelled}, Meta({rules})]"
    return spelled


def _spell(schema: Schema, part: Callable[[Schema], str], definitions: Mapping[str, Schema]) -> str:
    kind = schema["kind"]
    if "custom" in schema:
        return str(schema["custom"])
    # "reference" marks a remote object. The unrelated kind "ref" points to a named type in `definitions`.
    if "reference" in schema:
        return f"Ref[{schema['reference']}]"
    if kind == "ref":
        return str(definitions[schema["name"]]["name"])
    if kind == "union":
        return " | ".join(map(part, schema["members"]))
    if kind == "enum":
        return str(schema.get("name") or f"Literal[{', '.join(map(repr, schema['values']))}]")
    if kind == "map":
        return f"dict[{part(schema['keys'])}, {part(schema['values'])}]"
    if kind == "tuple":
        return f"tuple[{', '.join(map(part, schema['items']))}]"
    if kind in ("array", "set"):
        return f"{'list' if kind == 'array' else 'set'}[{part(schema['items'])}]"
    return _NAMES.get(kind, str(kind))


_NAMES = {"null": "None", "any": "Any", "decimal": "Decimal", "uuid": "UUID"}
