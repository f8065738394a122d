"""Builds the ordinary models that validate the columns of a SQLModel table, whose own constructor checks nothing.

Any column may be None or absent, because the database fills in some. A None is never converted to the column's type,
so a column that holds a `RootModel` of None arrives as a plain None.

A row in a request must meet the table's constraints and pass its validators. A row in a result or in stored data need
not, because the database may hold older values. Its constraints are only checked if the column's type also has one of
the program's validators.
"""

import contextlib
import copy
import decimal
from collections.abc import Sized
from typing import Annotated, Any

from rpcfw._core.codec.common.errors import PlacedError
from rpcfw._core.codec.common.functions import Convert
from rpcfw._core.codec.common.packing import encode_revealing
from rpcfw._core.hints.shape import REQUIRED
from rpcfw._core.tree import Entries, Items, Model, Node, Positions, Record, Scalar, Union, node_of, per_node
from rpcfw._core.tree.classes import decorators_of
from rpcfw._core.tree.reader import rewritten
from rpcfw._core.tree.traits import (
    constrained_class,
    has_input_validator_note,
    has_note,
    is_encoded,
    runs_validators,
)

_VALIDATION_SETTINGS = ("allow_inf_nan", "extra", "regex_engine", "strict", "str_")
"""The names, or their prefixes, of the settings in a table's `model_config` that apply to requests."""


@per_node
def result_columns(table: Model) -> Node:
    """Return a model that only converts the columns of a table to their types."""
    from pydantic_core import SchemaError

    types = {field.name: _unconstrained(field.node) for field in table.fields}
    try:
        return _columns_model(table, types, {}, {"allow_inf_nan": True})  # a stored Decimal can be NaN
    except SchemaError:  # pydantic cannot combine that with a `max_digits` that a column has kept
        return _columns_model(table, types, {}, {})


@per_node
def request_columns(table: Model) -> Node:
    """Return a model that also applies the constraints, validators and settings of a table."""
    from pydantic import field_validator, model_validator

    decorators = decorators_of(table.cls)
    # The functions are bound to the table's class, and `staticmethod` keeps them so.
    validators: dict[str, Any] = {}
    for name, each in decorators.field_validators.items():
        decorate: Convert = field_validator(*each.info.fields, mode=each.info.mode, check_fields=False)
        validators[name] = decorate(staticmethod(each.func))
    # pydantic runs the other model validators itself, around the table's constructor.
    for name, each in decorators.model_validators.items():
        if each.info.mode == "before":
            validators[name] = model_validator(mode="before")(staticmethod(each.func))
    config = table.cls.model_config
    settings = {name: value for name, value in config.items() if name.startswith(_VALIDATION_SETTINGS)}
    types = {field.name: _with_usable_constraints(field.node) for field in table.fields}
    has_validators = bool(validators) or _has_validated_types(table)
    # The table's constructor calls the factories too, so only call them here if a validator may read their values.
    return _columns_model(table, types, validators, settings, calls_factories=has_validators)


@per_node
def _has_validated_types(table: Model) -> bool:
    return any(field.node.holds(runs_validators) for field in table.fields)


def check_repeatable(table: Model, row: Any) -> None:
    """Raise PlacedError if the validators of a table would change a row again when a caller sends it back.

    Args:
        table: The table.
        row: An instance of its `request_columns`.
    """
    decorators = decorators_of(table.cls)
    if not (decorators.field_validators or decorators.model_validators or _has_validated_types(table)):
        return
    # A validator that reads raw input may only accept text, so try both forms in which a row can return.
    for mode in ("python", "json"):
        try:
            changed = _changed_columns(table, row, mode)
        except Exception:  # in this form, the row would be rejected instead of changed
            continue
        if changed:
            raise PlacedError(
                f"a validator of {table.cls.__name__} changes this column each time, so a row that is sent back "
                "would change; make it skip a value that it has already converted, set the value in the method, "
                "or exclude the column from results",
                path=f".{changed[0]}",
            )
        return


def _changed_columns(table: Model, row: Any, mode: str) -> list[str]:
    """Return the columns that the validators change after a caller has received the row and sent it back."""
    sent = _given_columns(row)
    names = [field.name for field in table.fields if field.name in sent and not field.is_excluded]
    first = _as_received(table, row)
    serialize = type(first).__pydantic_serializer__.to_python
    returned = serialize(first, mode=mode, include={*names}, by_alias=False, warnings=False)
    again = request_columns(table).cls.model_validate(sent | copy.deepcopy(returned), by_name=True)
    second = _as_received(table, again)

    def is_changed(name: str) -> bool:
        value = getattr(second, name)
        # If the column has the value that was sent back, only a serializer has changed it.
        if _is_same(value, getattr(first, name)) or _is_same(value, returned.get(name)):
            return False
        if _is_text(value):  # a mask can hide the change in the results
            return True
        # A round trip alone can change a nested value, such as its set fields or the type of a key.
        result = serialize(second, mode=mode, include={name}, by_alias=False, warnings=False)
        return not _is_same(result.get(name), returned.get(name))

    return [*filter(is_changed, names)]


def _is_text(value: object) -> bool:
    """Return whether a value is text, or a list or dict that only contains text."""
    if isinstance(value, dict):
        return all(map(_is_text, [*value, *value.values()]))
    if isinstance(value, list):
        return all(map(_is_text, value))
    return isinstance(value, str | bytes)


def _given_columns(row: Any) -> dict[str, object]:
    """Return a copy of the columns that are set, because a validator can modify its input."""
    return copy.deepcopy({name: value for name, value in vars(row).items() if name in row.model_fields_set})


def _as_received(table: Model, row: Any) -> Any:
    """Convert a row of `request_columns` to the table's class, if only that has some validators or serializers."""
    decorators = decorators_of(table.cls)
    has_later_validators = any(each.info.mode != "before" for each in decorators.model_validators.values())
    if has_later_validators or decorators.field_serializers or decorators.model_serializers:
        return table.cls.__pydantic_validator__.validate_python(_given_columns(row), by_name=True)
    return row


def _is_same(first: object, second: object) -> bool:
    with contextlib.suppress(ValueError):  # an array has no truth value
        if first == second:
            return True
    if isinstance(first, list) and isinstance(second, list):  # `list(set(tags))` has no stable order
        return sorted(map(encode_revealing, first)) == sorted(map(encode_revealing, second))
    return encode_revealing(first) == encode_revealing(second)  # for NaN, arrays and classes without `__eq__`


def _columns_model(
    table: Model,
    types: dict[str, object],
    validators: dict[str, Any],
    settings: dict[str, object],
    *,
    calls_factories: bool = False,
) -> Node:
    from pydantic import Field, create_model

    columns: dict[str, Any] = {}
    for field in table.fields:
        info = table.cls.model_fields[field.name]
        # A validator may read the default of an earlier column.
        if info.default_factory and calls_factories:
            column = Field(default_factory=info.default_factory, validation_alias=info.validation_alias)
        else:
            default = None if field.default is REQUIRED or field.factory else info.default
            column = Field(default, validation_alias=info.validation_alias)
        columns[field.name] = (types[field.name], column)
    # Accept whatever a table can have: a column of any class, names in place of aliases, and names that pydantic would
    # warn about, such as `model_dump_path`.
    config: Any = {
        "arbitrary_types_allowed": True,
        "validate_by_name": True,
        "protected_namespaces": (),
        **settings,
    }
    return node_of(create_model(table.cls.__name__, __config__=config, __validators__=validators, **columns))


def _with_usable_constraints(node: Node) -> object:
    """Return a column's type without the constraints that only describe its SQL type, such as the length of a UUID."""
    if not node.outer_notes or node.wrapped is None:
        return node.declared
    notes = [usable for note in node.outer_notes for usable in _usable_forms(note, node)]
    return node.wrapped.annotated(notes).declared


def _usable_forms(note: object, node: Node) -> list[object]:
    """Keep, replace or drop a note, because pydantic raises TypeError for a value that a constraint does not fit."""
    classes = [constrained_class(member) or member.cls for member in node.members]
    if any(getattr(note, name, None) is not None for name in ("min_length", "max_length")):
        are_sized = [cls is object or issubclass(cls, Sized) for cls in classes]
        if all(are_sized):
            return [note]
        return [_for_sized_values(note)] if any(are_sized) else []
    if any(getattr(note, name, None) is not None for name in ("max_digits", "decimal_places")):
        return [note] if all(cls is decimal.Decimal for cls in classes) else []
    return [note]


def _for_sized_values(constraint: object) -> object:
    """Return a validator that applies a length to the text in a union such as `str | int`, and not to the number."""
    from pydantic import AfterValidator, TypeAdapter

    adapter: TypeAdapter[Any] = TypeAdapter(Annotated[Any, constraint])

    def check(value: object) -> object:
        return adapter.validate_python(value) if isinstance(value, Sized) else value

    return AfterValidator(check)


def _unconstrained(node: Node) -> object:
    """Return the type of a column without its constraints, which the rows in a database need not meet."""
    if plain := constrained_class(node):
        return plain
    # Keep a type with a validator unchanged, because the validator may be needed to read a serializer's output. Keep a
    # type alias too, because rewriting a recursive alias would never end.
    has_validator = has_input_validator_note(node) or has_note(node, "AfterValidator")
    is_built_in = isinstance(node, Scalar | Union | Items | Positions | Entries) and not node.holds(Record)
    if has_validator or is_encoded(node) or node.is_alias or not is_built_in:
        return _with_usable_constraints(node)
    return rewritten(node.bare, _unconstrained)
