"""Carries the rows of SQLModel tables, in which any column may be None or have no value until the row is saved.

A table has the same message as any other model, so most of its fields cannot express that. The message therefore lists
these blank columns in two additional fields, `rpcfw_null` and `rpcfw_absent`, which `model_fields.py` defines.
"""

from collections.abc import Callable, Sequence
from typing import Any

from rpcfw._core.custom_types.messages import FieldError
from rpcfw._protocols.protobuf.forms import Form
from rpcfw._protocols.protobuf.model_fields import ABSENT_COLUMNS, NULL_COLUMNS, Convert, Pair
from rpcfw._protocols.protobuf.records import ABSENT, MISSING, missing

FieldReader = tuple[Convert | None, Callable[[], object] | None]
"""The reader of a field that is present, and a function that returns its value if it is absent."""


def column_reader(field: Any, reader: FieldReader) -> FieldReader:
    """Return a reader that returns `ABSENT` instead of rejecting a missing value, which may be a blank column."""
    read, absent = reader
    # For a required field, the fallback is the function `missing`, which raises an error. Return the sentinel `ABSENT`
    # instead. `read_row` raises the error later, unless the message lists the column as blank.
    if absent is missing:
        return read, lambda: ABSENT
    if read is not None and field.enum_type and not (field.has_presence or field.is_repeated):
        # An omitted enum field reads as zero (UNSPECIFIED).
        return (lambda number: read(number) if number else ABSENT), None
    return reader


def with_blanks(pair: Pair, table: Form, fields: Sequence[Any], *, is_described: bool) -> Pair:
    """Wrap the writer and reader of a table's data. The reader must use `column_reader` for each field.

    `is_described` says whether the receiver understands the additional fields.
    """
    write, read = pair
    return _writer(write, table, fields, is_described=is_described), _reader(read, table, fields)


def _writer(write: Convert, table: Form, fields: Sequence[Any], *, is_described: bool) -> Convert:
    columns = [
        (member, field)
        for member, field in zip(table.members, fields, strict=True)
        if not (member.is_nullable or member.form.accepts_none)
    ]

    def write_row(data: dict[str, object]) -> Any:
        blanks: dict[str, list[int]] = {}
        for member, field in columns:
            value = data.get(member.name, ABSENT)
            is_blank = value is None or (value is ABSENT and member.is_required)
            if not is_blank:
                continue
            if not is_described and not field.has_presence:  # the receiver would read zero
                raise FieldError(member.name, ValueError("None is not allowed" if value is None else MISSING))
            listing = NULL_COLUMNS if value is None else ABSENT_COLUMNS
            blanks.setdefault(listing.name, []).append(field.number)
            data.pop(member.name, None)
        return write(data) | blanks if is_described else write(data)

    return write_row


def _reader(read: Convert, table: Form, fields: Sequence[Any]) -> Convert:
    names = {field.number: member.name for member, field in zip(table.members, fields, strict=True)}

    def read_row(message: Any) -> dict[str, object]:
        data: dict[str, object] = read(message)
        for number in names.keys() & message.rpcfw_absent[:]:
            data.pop(names[number], None)
        for number in names.keys() & message.rpcfw_null[:]:
            data[names[number]] = None
        for name, value in data.items():
            if value is ABSENT:
                raise FieldError(name, ValueError(MISSING))
        return data

    return read_row
