"""Converts a whole list of dicts or database rows to models with one call of pydantic, or to dataclasses with msgspec.

This is several times faster than `conform`, which prepares each row in Python. It is only an attempt: if a row is
invalid, or needs that preparation, `conform` goes through the list again, and reports the error. So an attempt must
leave the rows as they were. In particular, it must not consume a generator in a field.

A row is *unrelated* if it has none of the declared fields, such as ``{"price": 1}`` for a `User`. If all fields have
defaults, pydantic and msgspec accept an unrelated row, but rpcfw must reject it.
"""

import functools
from collections.abc import Iterable, Mapping, Sized

import msgspec

from rpcfw._core.codec.common.functions import Convert, on_first_use, same
from rpcfw._core.codec.limits.fail_fast import guarded_validator, python_validator
from rpcfw._core.codec.receive.targets import target_of
from rpcfw._core.codec.send.exact import (
    ATTRIBUTES,
    Builder,
    Expected,
    Policy,
    Rules,
    expectation,
    is_exact,
)
from rpcfw._core.codec.send.stand_ins import copy_unset, has_required_fields
from rpcfw._core.hints.shape import REQUIRED, class_kind_of
from rpcfw._core.tree import Items, Model, Node, Positions, PydanticClass, Record, node_of, per_node
from rpcfw._core.tree.built_ins import SCALARS
from rpcfw._core.tree.classes import decorators_of, has_own_model_validate, reads_input
from rpcfw._core.tree.traits import (
    has_encoding,
    has_input_validator_note,
    has_validator_note,
    holds_messages,
    is_table,
    is_unknown_to_pydantic,
    runs_validators,
)


@per_node
def rows_converter(node: Items) -> Convert:
    """Return a function that converts a list of rows to the item type if it can, and else returns its argument."""
    item = node.item
    if item.wrapped or not isinstance(item, Record):
        return same
    if not isinstance(item, PydanticClass) and not is_flat_dataclass(item):
        return same
    attempt_for = functools.lru_cache(maxsize=64)(functools.partial(_attempt, item))

    def convert_rows(rows: object) -> object:
        classes = set(map(type, rows)) if type(rows) is list else ()
        if len(classes) == 1 and (attempt := attempt_for(*classes)):
            try:
                return attempt(rows)
            except ValueError, TypeError, AttributeError:
                pass  # `conform` converts the rows one by one instead, and reports the error
        return rows

    return convert_rows


@per_node
def page_converter(node: Node) -> Convert:
    """Return a function that converts ``{"items": rows, "total": 1}`` to a model, or else returns its argument."""
    # A validator must receive the original rows, and must not run a second time if the attempt fails.
    if not isinstance(node, Model) or node.holds(_has_own_validators):
        return same
    lists = {
        field.name: (rows_converter(field.node), field.node.item.cls)
        for field in node.fields
        if isinstance(field.node, Items) and isinstance(field.node.item, Model)
    }
    if not lists or not _pydantic_can_read(node, dict):
        return same
    validate = on_first_use(lambda: functools.partial(python_validator(node), by_name=True))

    def convert_page(page: object) -> object:
        if type(page) is not dict:
            return page
        # Any other value may contain a generator, or need preparation.
        if not all(name in lists or type(part) in SCALARS for name, part in page.items()):
            return page
        fields = page.copy()
        for name, (convert, model) in lists.items():
            rows = fields[name] = convert(page.get(name))
            if type(rows) is not list or not all(issubclass(cls, model) for cls in set(map(type, rows))):
                return page
        try:
            return validate(fields)
        except ValueError, TypeError:
            return page  # `conform` reports the error

    return convert_page


def is_flat_dataclass(node: Node) -> bool:
    """Return whether msgspec can create a dataclass from a dict on its own, without running the program's code."""
    if (
        not isinstance(node, Record)
        or node.class_kind != "dataclass"
        or node.arguments
        or runs_validators(node)
    ):
        return False
    # Without a required field, msgspec would accept an unrelated dict, which `reject_unrelated` must report.
    if any(map(holds_messages, node.children)) or not has_required_fields(node):
        return False
    # For some classes, msgspec creates a private copy instead of the declared class; see `receive.targets`.
    return target_of(node).type is node.declared


def _attempt(item: Record, cls: type) -> Convert | None:
    """Return the function for a list of rows of one class, or None if its result could differ from `conform`'s."""
    rows = node_of(list[item.declared])  # type: ignore[name-defined]
    if not isinstance(item, PydanticClass):
        # `builtin_types` stops msgspec from decoding a `str` in a `bytes` field as base64.
        convert = functools.partial(msgspec.convert, type=rows.declared, builtin_types=(bytes, bytearray))
        return convert if cls is dict else None
    if not _pydantic_can_read(item, cls):
        return None
    validator = (
        guarded_validator(rows, _unless_iterator, reads_dicts=cls is dict)
        if item.holds(_may_iterate)
        else python_validator(rows)
    )
    if validator is None:
        return None
    validate = functools.partial(validator, from_attributes=cls is not dict, by_name=True)
    expected = expectation(rows, _RELATED)
    source = node_of(cls)
    # pydantic counts every attribute that it reads as set, even if the field is unset in the source model.
    has_unset = isinstance(source, Model) and not source.is_table and item.holds(_has_defaults)

    def attempt(values: list[object]) -> object:
        models = validate(values)
        # This test fails if a model without required fields has no field set, so its row may be unrelated.
        if not is_exact(expected, models):
            raise ValueError("a row may have none of the declared fields")
        if has_unset:
            for value, model in zip(values, models, strict=True):
                copy_unset(value, model)
        return models

    return attempt


def _pydantic_can_read(item: PydanticClass, cls: type) -> bool:
    """Return whether rows of some class can be passed to the validator of the declared class as they are."""
    # An instance of the declared class is copied, and must not be validated again.
    if issubclass(cls, item.cls) or item.shape.is_wrapper or item.holds(_needs_preparation):
        return False
    # If all fields have defaults, the attempt rejects a row that sets none of them, although it may be valid. `conform`
    # would then run the validators a second time.
    if item.holds(_accepts_unrelated) and item.holds(runs_validators):
        return False
    # A validator that receives the raw input may modify or consume it.
    if item.holds(reads_its_input):
        return False
    if cls is dict:
        return True
    if issubclass(cls, Mapping) or class_kind_of(cls) == "named tuple" or has_own_model_validate(item.cls):
        return False
    # An ORM row, or another object without declared fields.
    if not class_kind_of(cls):
        return item.shape.reads_attributes
    # The row is an instance of another message class. Its fields are already decoded, and its defaults were never
    # validated, so they do not suit validators, encodings or aliases, which expect raw input.
    return not any(map(item.holds, (_has_own_validators, has_encoding, has_aliases)))


def _has_own_validators(node: Node) -> bool:
    """Return whether a type runs validators, apart from SQLModel's `__init__`, which changes no value."""
    if not isinstance(node, Model) or not node.cls.__init__.__module__.startswith("sqlmodel."):
        return runs_validators(node)
    found = decorators_of(node.cls)
    methods = (found.model_validators, found.root_validators, found.field_validators, found.validators)
    return any(methods) or bool(node.cls.__pydantic_post_init__) or has_validator_note(node)


def _may_iterate(node: Node) -> bool:
    """Return whether pydantic may iterate over the input for a type, which would consume a generator."""
    if isinstance(node, Record):
        # Extra fields may be declared as lists, and a named tuple is read like a tuple.
        return node.class_kind == "named tuple" or node.shape.allows_extra
    return isinstance(node, Items | Positions)


def _unless_iterator(value: object) -> object:
    """End the attempt if a value may only be iterable once. Unlike ValueError, TypeError is not caught by a union."""
    if type(value) is list:  # the usual case, which avoids the slower tests for abstract classes
        return value
    if isinstance(value, Iterable) and not isinstance(value, Sized):
        raise TypeError("the row has an iterator")
    return value


def _needs_preparation(node: Node) -> bool:
    if is_unknown_to_pydantic(node) or is_table(node):
        return True
    if not isinstance(node, Record):
        return False
    names = {field.name for field in node.fields}
    # An alias is crossed if it is the name of another field. pydantic would then fill both fields from one key.
    has_crossed_aliases = any(
        alias in names - {field.name} for field in node.fields for alias in field.aliases
    )
    # `_Related` detects an unrelated row by `model_fields_set`, which only models have.
    return has_crossed_aliases or (_accepts_unrelated(node) and not isinstance(node, Model))


def reads_its_input(node: Node) -> bool:
    """Return whether a type, or one of its fields, has a validator that receives the raw input."""
    if isinstance(node, PydanticClass):
        return any(reads_input(node.cls, field.name) for field in node.fields)
    return has_input_validator_note(node)


def has_aliases(node: Node) -> bool:
    """Return whether a pydantic class has a field with a validation alias."""
    infos = node.cls.__pydantic_fields__.values() if isinstance(node, PydanticClass) else ()
    return any(info.validation_alias for info in infos)


def _has_defaults(node: Node) -> bool:
    return isinstance(node, Model) and any(field.default is not REQUIRED for field in node.fields)


def _accepts_unrelated(node: Node) -> bool:
    """Return whether pydantic would create a class from any object, because all of its fields have defaults."""
    return (
        isinstance(node, Record)
        and bool(node.fields)
        and all(field.default is not REQUIRED for field in node.fields)
    )


class _Related(Policy):
    """Expects that each model without required fields has at least one field set."""

    def is_open(self, node: Node) -> bool:
        return not node.holds(_accepts_unrelated)

    def fill(self, rules: Rules, node: Node, builder: Builder) -> None:
        if isinstance(node, Model) and _accepts_unrelated(node):
            # This rule accepts a set for which `len` is not zero.
            is_not_empty: Rules = {set: len}
            attributes: list[tuple[str, Expected]] = [("__pydantic_fields_set__", is_not_empty)]
            rules[node.cls] = (ATTRIBUTES, attributes)
            # The same rule also checks the models that are nested in the fields.
            attributes += [(field.name, builder.of(field.node, self)) for field in node.fields]
        else:
            super().fill(rules, node, builder)


_RELATED = _Related()
