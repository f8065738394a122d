"""Makes the fields that a route with `exclude_unset` or `exclude_none` can omit optional in the OpenAPI document.

A class keeps one schema for all responses, as in FastAPI, so that generated clients have one class for it.
"""

from collections import defaultdict
from collections.abc import Iterator

from rpcfw._core.tree import Node
from rpcfw._protocols.http.parts.exclusion import Exclusion
from rpcfw._protocols.http.schemas.json_schema import Json, Mode, Schemas


class DocumentSchemas(Schemas):
    """The schemas of an OpenAPI document, whose routes may omit fields."""

    def allow_omissions(self, result: object, exclusion: Exclusion) -> None:
        """Stop requiring the fields that may be omitted from a result. Call this after describing all operations."""
        omitted = _Omissions(exclusion).fields_in(result)
        for definition in self._definitions.values():
            schema = definition.schema
            if definition.mode == "serialization" and "required" in schema:
                names = omitted[_class_key(definition.name, schema)]
                schema["required"] = [name for name in schema["required"] if name not in names]
                if not schema["required"]:
                    del schema["required"]


class _Omissions(Schemas):
    """Describes a single result, so that its definitions are those that an exclusion affects."""

    def __init__(self, exclusion: Exclusion) -> None:
        super().__init__()
        self._exclusion = exclusion
        self._omitted = defaultdict[tuple[str, ...], set[str]](set)

    def fields_in(self, result: object) -> defaultdict[tuple[str, ...], set[str]]:
        """Return the names of the fields that may be omitted, by `_class_key`."""
        self.of(result, "serialization")
        if self._exclusion.none:
            for each in self._definitions.values():
                self._omitted[_class_key(each.name, each.schema)].update(self._nullable_fields(each.schema))
        return self._omitted

    def _from_pydantic(self, node: Node, mode: Mode) -> Json:
        from rpcfw._protocols.http.schemas.pydantic_schema import definitions_with_omissions

        for name, schema in definitions_with_omissions(node, self._exclusion).items():
            optional = schema.get("properties", {}).keys() - schema.get("required", ())
            self._omitted[_class_key(name, schema)].update(optional)
        return super()._from_pydantic(node, mode)

    def _nullable_fields(self, schema: Json) -> Iterator[str]:
        return (name for name, field in schema.get("properties", {}).items() if self._may_be_null(field))

    def _may_be_null(self, schema: Json) -> bool:
        if schema.get("default", ...) is None:
            return True
        if definition := self._definitions.get(schema.get("$ref", "")):
            return self._may_be_null(definition.schema)
        if members := schema.get("anyOf") or schema.get("oneOf"):
            return any(map(self._may_be_null, members))
        return "null" in schema.get("type", "null")


def _class_key(name: str, schema: Json) -> tuple[str, ...]:
    """Return a key for the class of a definition. Its fields distinguish it from other classes of the same name."""
    return (name, *sorted(schema.get("properties", ())))
