"""Lets SQLAlchemy save a received SQLModel row whose columns only accept built-in data.

A received row has its declared types, such as a model in a JSON column or a URL in a text column. SQLAlchemy cannot
write those, so the row holds their built-in data for the duration of each flush.

This module imports SQLAlchemy, so it is only imported once a table is received.
"""

import datetime
import json
from typing import Any, Final

import msgspec
import sqlalchemy
from sqlalchemy import event, orm

from rpcfw._core.codec.common.marks import without_marks
from rpcfw._core.codec.common.packing import data_converter, packer_of
from rpcfw._core.tree import Model, Node, node_of, per_node

_KNOWN_TO_DRIVERS: Final = (str, int, float, bytes, datetime.date)
_REPLACED: Final = "rpcfw_replaced"
"""The key in `Session.info` for the values that the current flush has replaced."""


@per_node
def convert_when_saved(table: Model) -> None:
    """Arrange for the values in a table's rows to be written as built-in data if their columns require it."""
    columns = orm.class_mapper(table.cls, configure=False).columns
    fields = [field for field in table.fields if field.name in columns and not _is_json_scalar(field.node)]

    def replace_values(_: object, connection: sqlalchemy.Connection, row: object) -> None:
        for field in fields:
            if _needs_data(columns[field.name].type, connection.dialect, vars(row).get(field.name)):
                _replace(row, field.name)

    if fields:
        for statement in ("insert", "update", "delete"):
            event.listen(table.cls, f"before_{statement}", replace_values)


def _is_json_scalar(node: Node) -> bool:
    return all(member.cls in (str, int, float, bool) for member in node.members)


def _needs_data(column_type: Any, dialect: sqlalchemy.Dialect, value: object) -> bool:
    """Return whether a value must be converted, because neither its column's type nor the engine does that."""
    if value is None:
        return False
    column_type = column_type.dialect_impl(dialect)
    while isinstance(column_type, sqlalchemy.TypeDecorator):
        if _converts_values(type(column_type)):
            return False
        column_type = column_type.impl
    match column_type:
        case sqlalchemy.JSON():
            return not _is_serializable(dialect, value)
        case sqlalchemy.ARRAY() if isinstance(value, list | tuple | set | frozenset):
            return any(_needs_data(column_type.item_type, dialect, item) for item in value)
        case sqlalchemy.String() | sqlalchemy.Integer() if not isinstance(value, _KNOWN_TO_DRIVERS):
            return column_type.bind_processor(dialect) is None  # a subclass such as `Enum` has one
    return False


def _converts_values(decorator: type) -> bool:
    """Return whether a `TypeDecorator` has its own conversion, unlike SQLModel's `AutoString`."""
    methods = ("process_bind_param", "bind_processor")
    return any(getattr(decorator, name) is not getattr(sqlalchemy.TypeDecorator, name) for name in methods)


def _is_serializable(dialect: sqlalchemy.Dialect, value: object) -> bool:
    # SQLAlchemy has no public way to read the `json_serializer` of an engine.
    serialize = getattr(dialect, "_json_serializer", None) or json.dumps
    try:
        serialize(value)
    except TypeError:
        return False
    return True


def _pack(value: Any) -> object:
    """Convert an object that msgspec does not know. Secrets and excluded fields keep their values."""
    model = node_of(type(value))
    if not isinstance(model, Model):
        return without_marks(data_converter(reveal=True)(value))
    packed = packer_of(model)(value)
    if not isinstance(packed, dict):  # from a `RootModel` or a model serializer
        return packed
    excluded = {name for name, info in model.cls.model_fields.items() if info.exclude}
    return packed | {name: getattr(value, name) for name in sorted(excluded & value.model_fields_set)}


def _replace(row: object, name: str) -> None:
    """Replace a value with its data until the flush ends. SQLAlchemy does not track changes to `__dict__`."""
    value = vars(row)[name]
    try:
        data = msgspec.to_builtins(value, builtin_types=(bytes,), enc_hook=_pack)
    except TypeError, NotImplementedError:  # it may be an SQL expression
        return
    session = orm.object_session(row)
    assert session is not None
    if _REPLACED not in session.info:
        session.info[_REPLACED] = []
        event.listen(session, "after_flush_postexec", _restore)
        event.listen(session, "after_soft_rollback", _restore)
    session.info[_REPLACED].append((row, name, value, data))
    vars(row)[name] = data


def _restore(session: orm.Session, _: object) -> None:
    replaced = session.info.get(_REPLACED)
    while replaced:
        row, name, value, data = replaced.pop()
        if name in vars(row) and vars(row)[name] is data:  # it may have been expired or changed since
            vars(row)[name] = value
