"""Lets pydantic write a pydantic dataclass in an `Any`, if that has serializers, or excluded fields in a reply.

msgspec writes any dataclass itself, without calling a hook, so it would send the fields that pydantic hides. The search
here runs on the data for an encoder, in which the dataclasses with declared types have already been serialized.
"""

import dataclasses
import functools
import sys
from collections.abc import Callable, Mapping
from typing import Any

from rpcfw._core.codec.common.dumping import dump
from rpcfw._core.codec.common.errors import MessageError
from rpcfw._core.codec.common.functions import Convert, same, then
from rpcfw._core.codec.common.marks import with_prefixes
from rpcfw._core.codec.send.exact import ATTRIBUTES, ITEMS, VALUES, AnyScalarRules, Rule, is_exact, never
from rpcfw._core.codec.send.msgpack import Reducer
from rpcfw._core.codec.send.stand_ins import is_revealing, revealing
from rpcfw._core.codec.send.undeclared import (
    collection_base,
    fill_on_first_use,
    is_collection,
    is_untyped,
    nesting_fields,
    with_fields,
)
from rpcfw._core.hints import UnresolvedAnnotation
from rpcfw._core.hints.shape import class_kind_of, is_pydantic_dataclass
from rpcfw._core.tree import Model, Node, node_of
from rpcfw._core.tree.classes import per_class
from rpcfw._core.tree.model_fields import model_serializer_mode, written_fields
from rpcfw._core.tree.traits import has_excluded_fields, has_serializers, runs_serializers, wire_types


class DataclassReplacer:
    """Replaces those dataclasses in a value with pydantic's output, and copies the objects around them.

    Args:
        selects: Returns whether the instances of a class are replaced.
        serialize: Returns the output for one dataclass.
        enters_models: Whether the fields of models are searched. For JSON, pydantic writes them itself.
    """

    def __init__(self, selects: Callable[[type], bool], serialize: Convert, *, enters_models: bool) -> None:
        self._selects = selects
        self._serialize = serialize
        self._enters_models = enters_models
        self._rules = AnyScalarRules()
        fill_on_first_use(self._rules, self._rule_of)

    def of(self, *nodes: Node) -> Convert:
        """Return `replace` if one of some types has untyped parts, and else `same`."""
        types = [each for node in nodes for each in (node, *wire_types(node))]
        return self.replace if any(each.holds(is_untyped) for each in types) else same

    def finds(self, value: object) -> bool:
        """Return whether a value contains such a dataclass. Most programs define none, and so skip the search."""
        return "pydantic.dataclasses" in sys.modules and not is_exact(self._rules, value)

    def replace(self, value: Any) -> Any:
        """Return a value without such dataclasses. If it has none, that is the value itself."""
        if not self.finds(value):
            return value
        cls: type = type(value)
        if self._selects(cls):
            return self.replace(self._serialize(value))  # pydantic leaves a Struct as it is
        if isinstance(value, Mapping):
            return {key: self.replace(part) for key, part in value.items()}
        if is_collection(cls):
            return [*map(self.replace, value)]
        names = [name for name in self._searched_fields(cls) if hasattr(value, name)]
        return with_fields(value, {name: self.replace(getattr(value, name)) for name in names})

    def _rule_of(self, cls: type) -> Rule:
        if self._selects(cls):
            return never
        if base := collection_base(cls):
            return (VALUES if base is dict else ITEMS), self._rules
        if issubclass(cls, Mapping):
            return lambda value: is_exact(self._rules, [*value.values()])
        if is_collection(cls):
            return ITEMS, self._rules
        attributes = [(sys.intern(name), self._rules) for name in self._searched_fields(cls)]
        return (ATTRIBUTES, attributes) if attributes else None

    def _searched_fields(self, cls: type) -> frozenset[str]:
        if class_kind_of(cls) != "model":
            return nesting_fields(cls)
        if not self._enters_models:
            return frozenset()
        model = node_of(cls)
        assert isinstance(model, Model)
        # pydantic serializes the written fields, and expects to find the dataclasses there.
        return (
            frozenset()
            if model_serializer_mode(model)
            else nesting_fields(cls).difference(written_fields(model))
        )


@per_class
def hides_fields(cls: type) -> bool:
    """Return whether a class is a pydantic dataclass with serializers or excluded fields, or inherits from one."""
    if not dataclasses.is_dataclass(cls):
        return False
    try:
        nodes = _pydantic_bases(cls)
        return any(node.holds(runs_serializers) or node.holds(has_excluded_fields) for node in nodes)
    except TypeError, UnresolvedAnnotation:  # such as one with `exclude`, which cannot be a declared type
        return True


@per_class
def _has_serializers(cls: type) -> bool:
    """Return whether a class is a pydantic dataclass with serializers, or inherits from one."""
    try:
        return hides_fields(cls) and any(node.holds(has_serializers) for node in _pydantic_bases(cls))
    except TypeError, UnresolvedAnnotation:  # pydantic's output could lack an excluded field
        return False


def _pydantic_bases(cls: type) -> list[Node]:
    return [node_of(base) for base in cls.__mro__ if is_pydantic_dataclass(base)]


def _dump_dataclass(value: Any) -> object:
    """Return the fields of a pydantic dataclass for msgpack, as if its class were declared."""
    return _dumper_of(pydantic_class_of(type(value)), is_request=is_revealing())(value)


@per_class
def pydantic_class_of(cls: type) -> Any:
    """Return the pydantic class that writes the instances of a class. Raises MessageError if it lacks a field."""
    if not hides_fields(cls):
        return cls
    base: Any = next(filter(is_pydantic_dataclass, cls.__mro__))
    written = base.__dataclass_fields__
    if lost := [field.name for field in dataclasses.fields(cls) if field.name not in written]:
        raise MessageError(
            f"pydantic would write {cls.__name__} as {base.__name__}, without {', '.join(lost)}; "
            f"decorate {cls.__name__} with pydantic.dataclasses.dataclass"
        )
    return base


@per_class
def _dumper_of(cls: Any, *, is_request: bool) -> Convert:
    try:
        return Reducer(names_members=False, is_request=is_request).always(node_of(cls))
    except TypeError, UnresolvedAnnotation:  # the class cannot be a declared type
        mode = "json" if _has_json_serializer(cls.__pydantic_core_schema__) else "python"
        return functools.partial(dump, cls.__pydantic_serializer__, mode=mode)


def _has_json_serializer(schema: object) -> bool:
    """Return whether a core schema has a serializer that only runs for JSON."""
    if isinstance(schema, dict):
        if schema.get("when_used") in ("json", "json-unless-none"):
            return True
        schema = [part for key, part in schema.items() if key != "default"]
    return isinstance(schema, list | tuple) and any(map(_has_json_serializer, schema))


@per_class
def _has_json_serializers(cls: type) -> bool:
    """Return whether a class is a pydantic dataclass with a serializer for JSON, or inherits from one."""
    return hides_fields(cls) and _has_json_serializer(getattr(cls, "__pydantic_core_schema__", None))


has_json_mask = DataclassReplacer(_has_json_serializers, same, enters_models=True).finds
"""Return whether a value contains a pydantic dataclass with a serializer for JSON."""
_dump_data = then(_dump_dataclass, with_prefixes)
FOR_MSGPACK = DataclassReplacer(hides_fields, _dump_dataclass, enters_models=True)
FOR_DATA = DataclassReplacer(hides_fields, _dump_data, enters_models=True)
FOR_REQUESTS = DataclassReplacer(_has_serializers, revealing(_dump_dataclass), enters_models=True)
FOR_REQUEST_DATA = DataclassReplacer(_has_serializers, revealing(_dump_data), enters_models=True)
