"""Writes JSON without unset or null fields, for a route with `exclude_unset` or `exclude_none`.

As in FastAPI, only the fields of classes are omitted. None stays in a list, and as the value of a dict.
"""

import collections
import dataclasses

import msgspec

from rpcfw._core.codec.common.functions import Convert, on_first_use, same, then
from rpcfw._core.codec.common.walker import Walker
from rpcfw._core.codec.send.json import (
    FOR_JSON,
    JSON_WRITER,
    JsonWriter,
    encode_finite,
    gated,
    with_options,
    writer_with_options,
)
from rpcfw._core.codec.send.rows import rows_converter
from rpcfw._core.codec.send.untyped_dataclasses import pydantic_class_of
from rpcfw._core.tree import Anything, Items, Node, Record
from rpcfw._core.tree.built_ins import SCALARS
from rpcfw._core.tree.traits import is_encoded, is_pydantic_class_or_list, serializers_of


@dataclasses.dataclass(frozen=True)
class Exclusion:
    """The fields that a route omits from its results.

    Attributes:
        unset: Whether to omit the fields of a pydantic model that are not in its `model_fields_set`.
        none: Whether to omit the fields whose value is None.
    """

    unset: bool
    none: bool

    def encoder(self, node: Node) -> Convert:
        """Return a function that encodes a value as JSON without these fields."""
        writer = _ExcludingWriter(self)
        return on_first_use(lambda: gated(node, then(writer.always(node), encode_finite)))


@dataclasses.dataclass(frozen=True)
class _ExcludingWriter(JsonWriter):
    """Converts every value that may have fields, even if the ordinary writer would pass it to msgspec as it is."""

    exclusion: Exclusion

    def of(self, node: Node) -> Convert:
        if node.holds(Record) or node.holds(Anything):
            return on_first_use(lambda: self.always(node))
        return JSON_WRITER.of(node)

    def always(self, node: Node) -> Convert:
        if is_encoded(node) or serializers_of(node):
            return super().always(node)
        if is_pydantic_class_or_list(node):
            return then(writer_with_options(node.bare, **self._options), msgspec.Raw)
        convert = super().always(node)
        return self._untyped if convert is same else convert

    def items(self, node: Items) -> Convert:
        return then(rows_converter(node), Walker.items(self, node))

    def record(self, node: Record) -> Convert:
        convert = super().record(node)
        # In an array, a missing field would move the later ones.
        if self.exclusion.none and node.shape.layout == "map":
            return then(convert, _without_none)
        return convert

    @property
    def _options(self) -> dict[str, bool]:
        return {"exclude_unset": self.exclusion.unset, "exclude_none": self.exclusion.none}

    def _untyped(self, value: object) -> object:
        """Omit the fields of the models in a value that is declared as `Any`."""
        cls = type(value)
        if cls in SCALARS:
            return value
        if isinstance(value, dict):
            return {key: self._untyped(part) for key, part in value.items()}
        if isinstance(value, list | tuple | set | frozenset | collections.deque):
            return [*map(self._untyped, value)]
        if hasattr(cls, "__pydantic_serializer__"):
            serializer = pydantic_class_of(cls).__pydantic_serializer__
            return msgspec.Raw(with_options(serializer.to_json, **self._options)(value))
        if dataclasses.is_dataclass(value):  # as in FastAPI, it keeps its own fields
            names = [each.name for each in dataclasses.fields(value)]
            fields = {name: getattr(value, name, msgspec.UNSET) for name in names}
            return {name: self._untyped(part) for name, part in fields.items() if part is not msgspec.UNSET}
        return FOR_JSON.replace(value)


def _without_none(fields: dict[str, object]) -> dict[str, object]:
    return {name: value for name, value in fields.items() if value is not None}
