"""Builds the functions that convert all fields of a record, given the functions that convert each field.

A *record* is any type with fields. A *writer* converts it to the keyword arguments of a protobuf message, and a
*reader* converts a message back. These functions run for every message, so each builder prepares a list of `steps`,
one per field. They are plain tuples, because those are the fastest to unpack.
"""

import dataclasses
import datetime
import operator
from collections.abc import Callable, Sequence
from typing import Any, Final

from google.protobuf.descriptor import FieldDescriptor
from google.protobuf.message_factory import GetMessageClass

from rpcfw._core.codec.common.errors import exclusion_advice
from rpcfw._core.codec.common.packing import data_converter
from rpcfw._core.custom_types.messages import FieldError, check_oneofs, oneofs_of
from rpcfw._core.hints.shape import UNKNOWN
from rpcfw._protocols.protobuf.forms import Form, RecordField

Convert = Callable[[Any], Any]

ABSENT: Final = object()
"""The sentinel for a field that has no value. None is a value."""
as_data: Final = data_converter(datetime.datetime, reveal=True)
"""Converts a value to built-in data without masking secrets.

For example, a reader fills in a `SecretStr` default with it. A mask would become the value of that field.
"""
_SPARSE_FIELDS: Final = 4
"""With this many repeated or optional fields, it is faster to ask a message which of its fields are set."""
_UNCONVERTED: Final[dict[int, type]] = {
    FieldDescriptor.TYPE_BOOL: bool,
    FieldDescriptor.TYPE_INT64: int,
    FieldDescriptor.TYPE_DOUBLE: float,
    FieldDescriptor.TYPE_STRING: str,
}
"""The class whose instances need no conversion, for the most common types of field."""
MISSING: Final = "a required value is missing"


def missing() -> Any:
    """Raise the error for a required field that is absent."""
    raise ValueError(MISSING)


def not_none(value: Any) -> Any:
    """Return the value, or raise TypeError for None, which protobuf would silently treat as an unset field."""
    if value is None:
        raise TypeError("None is not allowed")
    return value


def default_data(member: RecordField, *, reveal: bool = False) -> Any:
    """Return a field's default as built-in data, or `ABSENT` if it has none or it varies.

    Secrets in the default are masked, unless `reveal` is true.
    """
    default = UNKNOWN if member.default is None else member.default()
    try:
        return ABSENT if default is UNKNOWN else data_converter(datetime.datetime, reveal=reveal)(default)
    except NotImplementedError, TypeError, ValueError:
        return ABSENT


def _getter(names: Sequence[str]) -> Convert:
    """Return a function that returns the named attributes of an object as a tuple."""
    if len(names) > 1:
        return operator.attrgetter(*names)
    if not names:
        return lambda _: ()
    (name,) = names
    return lambda value: (getattr(value, name),)


def fields_writer(fields: Sequence[Any], writers: list[Convert]) -> Convert:
    """Return a function that converts the values of a record's fields to the keyword arguments of a message."""
    steps = [(place, fields[place].name, write) for place, write in enumerate(writers)]
    oneofs = oneofs_of(fields)

    def write_fields(values: Sequence[Any]) -> dict[str, Any]:
        written = {}
        for place, name, write in steps:
            try:
                if values[place] is not ABSENT:
                    written[name] = write(values[place])
            except Exception as error:
                raise FieldError(name, error) from None
        if oneofs:
            check_oneofs(oneofs, written)
        return written

    return write_fields


def fields_reader(
    fields: Sequence[Any], readers: list[tuple[Convert | None, Callable[[], Any] | None]]
) -> Convert:
    """Return a function that returns the values of a message's fields.

    For each field, `readers` has a function that converts its value, and one that returns the value to use if it is
    absent. Either is None if it is not needed.
    """
    names = [field.name for field in fields]
    get = _getter(names)
    converted = [(place, names[place], *each) for place, each in enumerate(readers) if any(each)]
    if not converted:
        return get
    if sum(field.is_repeated or field.has_presence for field in fields) >= _SPARSE_FIELDS:
        return _sparse_reader(fields, converted)
    # Take the method from the class, because a field named "HasField" would hide it on an instance.
    has_field = GetMessageClass(fields[0].containing_type).HasField

    def read_fields(message: Any) -> list[Any]:
        values = [*get(message)]
        for place, name, read, absent in converted:
            try:
                if absent is not None and not has_field(message, name):
                    values[place] = absent()
                elif read is not None:
                    values[place] = read(values[place])
            except Exception as error:
                raise FieldError(name, error) from None
        return values

    return read_fields


def _unset_value(field: Any) -> Any:
    """Return the value of a field that a message does not list, or None if the field counts as absent."""
    if field.is_repeated:
        return []
    return None if field.has_presence else field.default_value


def _sparse_reader(fields: Sequence[Any], converted: list[tuple[int, str, Any, Any]]) -> Convert:
    """Return a reader that only fetches the fields that are set, because protobuf creates objects for the others."""
    list_fields = GetMessageClass(fields[0].containing_type).ListFields
    places = {field: place for place, field in enumerate(fields)}
    unset = [_unset_value(field) for field in fields]
    # If an absent field becomes None, its `absent` function is `type(None)`, because `type(None)()` returns None.
    # `unset` already has None for that field, so the field only needs a step if it has a `read` function.
    steps = [
        (place, name, read, absent)
        for place, name, read, absent in converted
        if read or absent is not type(None)
    ]

    def read_fields(message: Any) -> list[Any]:
        values = unset.copy()
        for field, value in list_fields(message):
            # Skip the fields that the record lacks, such as the lists that `protobuf/model_fields.py` adds.
            if field in places:
                values[places[field]] = value
        for place, name, read, absent in steps:
            try:
                if (value := values[place]) is None:
                    values[place] = absent()
                elif read is not None:
                    values[place] = read(value)
            except Exception as error:
                raise FieldError(name, error) from None
        return values

    return read_fields


def dataclass_writer(form: Form, fields: Sequence[Any], writers: list[Convert | None]) -> Convert:
    """Return the writer of a dataclass. Its errors have no path, because the caller then retries with plain data."""
    cls = form.cls
    oneofs = oneofs_of(fields)
    steps = [
        (
            member.name,
            field.name,
            write,
            member.is_nullable,
            # The class of a collection. The form of a map has no `cls`.
            (member.form.cls or dict) if field.is_repeated else None,
        )
        for member, field, write in zip(form.members, fields, writers, strict=True)
    ]

    def write_dataclass(record: Any) -> dict[str, Any]:
        if not isinstance(record, cls):
            raise TypeError(f"expected {cls.__name__}, got {type(record).__name__}")
        written = {}
        for attribute, name, write, is_nullable, container in steps:
            value = getattr(record, attribute)
            if value is None:
                if not is_nullable:
                    # The field's writer may still accept None, as that of `Any` does.
                    written[name] = (write or not_none)(value)
            elif write is None:
                written[name] = value
            elif type(value) is not container or value:  # an empty list or map need not be written
                written[name] = write(value)
        if oneofs:
            check_oneofs(oneofs, written)
        return written

    return write_dataclass


def dataclass_reader(form: Form, read: Convert) -> Convert:
    cls = form.cls
    attributes = [member.name for member in form.members]
    if any(field.kw_only for field in dataclasses.fields(cls)):
        return lambda message: cls(**dict(zip(attributes, read(message))))  # noqa: B905  # `strict` is slow
    return lambda message: cls(*read(message))


def has_empty_default(member: RecordField) -> bool:
    """Return whether a field is a list or map for which protobuf cannot distinguish empty from absent."""
    return member.default is not None and not member.needs_presence and member.form.kind in ("list", "map")


def data_writer(form: Form, fields: Sequence[Any], writers: list[Convert], *, reveal: bool) -> Convert:
    """Return the writer of a record whose data is a dict."""
    oneofs = oneofs_of(fields)
    is_dataclass = form.shape.class_kind == "dataclass"
    steps = []
    for member, field, write in zip(form.members, fields, writers, strict=True):
        if member.is_excluded and not reveal:
            continue
        is_scalar = member.form.kind in ("bool", "int", "float", "str", "text")
        unconverted_class = _UNCONVERTED.get(field.type) if is_scalar else None
        # msgspec omits a default that a dataclass stores in its class, but other programs do not know it.
        default = default_data(member, reveal=reveal) if is_dataclass else ABSENT
        # A model's serializer may drop a required field that is None. `tables.py` checks the columns of a table.
        may_be_missing = (member.is_nullable and form.shape.class_kind == "model") or form.is_table
        is_required = member.is_required and not may_be_missing
        steps.append((member.name, field.name, unconverted_class, write, default, is_required))

    def write_data(data: Any) -> Any:
        if type(data) is not dict:
            raise TypeError(f"expected {form.name or 'a message'}, got {type(data).__name__}")
        written = {}
        for key, name, unconverted_class, write, default, is_required in steps:
            value = data[key] if key in data else default
            try:
                if type(value) is unconverted_class:
                    written[name] = value
                elif value is not ABSENT:
                    written[name] = write(value)
                elif is_required:
                    missing()
            except Exception as error:
                raise FieldError(name, error) from None
        if oneofs:
            check_oneofs(oneofs, written)
        return written

    return write_data


def data_reader(form: Form, read: Convert) -> Convert:
    """Return the reader of a record whose data is a dict."""
    names = [*enumerate(member.name for member in form.members)]
    tag = form.shape.tag
    optional = [(each.name, has_empty_default(each)) for each in form.members if each.default is not None]

    def read_data(message: Any) -> Any:
        data = {}
        values = read(message)
        for place, name in names:  # faster than `dict(zip(...))` for a few fields
            data[name] = values[place]
        for name, may_be_empty in optional:
            if data[name] is ABSENT or (may_be_empty and not data[name]):
                del data[name]
        if tag:
            data[tag[0]] = tag[1]
        return data

    return read_data


def requiring_excluded(form: Form, fields: Sequence[Any], read: Convert) -> Convert:
    """Wrap the reader of a reply to reject an absent, excluded field without a default, instead of reading zero."""
    required = {
        field: member.name
        for member, field in zip(form.members, fields, strict=True)
        if member.is_excluded and member.default is None
    }
    if not required or form.is_table:  # any column may be absent
        return read
    list_fields = GetMessageClass(fields[0].containing_type).ListFields

    def read_if_complete(message: Any) -> Any:
        present = dict(list_fields(message))
        for field, name in required.items():
            if field not in present:
                raise FieldError(field.name, ValueError(f"{MISSING}; {exclusion_advice(form.name, name)}"))
        return read(message)

    return read_if_complete


def plain_array(form: Form, write: Convert, read: Convert) -> tuple[Convert, Convert]:
    """Return the writer and reader of a record whose data is a list."""
    members = form.members
    tag = [form.shape.tag[1]] if form.shape.tag else []

    min_length = len(tag) + sum(member.is_required for member in members)

    def write_array(data: Any) -> Any:
        if type(data) not in (list, tuple):
            raise TypeError(f"expected {form.name or 'a tuple'}, got {type(data).__name__}")
        if not min_length <= len(data) <= len(tag) + len(members):
            raise TypeError(
                f"expected {form.name or 'a tuple'} with {len(members)} values, got {len(data) - len(tag)}"
            )
        # Trailing fields that have defaults may be missing, so pad the values.
        return write([*data[len(tag) :], *[ABSENT] * len(members)])

    def read_array(message: Any) -> Any:
        values = list(read(message))
        # Validation fills in the defaults at the end. A gap before another value must be filled here.
        while values and values[-1] is ABSENT:
            values.pop()
        return tag + [
            as_data((each.default or missing)()) if value is ABSENT else value
            for each, value in zip(members, values, strict=False)
        ]

    return write_array, read_array
