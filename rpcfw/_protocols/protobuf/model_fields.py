"""Carries `model_fields_set` and the extra fields of pydantic models, which a message's own fields cannot express.

A present field counts as set, and an absent field as unset. Additional fields hold the exceptions. They are not part of
.proto files or of reflection, so other programs ignore them as unknown fields.

In a model's built-in data, the name of an unset field starts with `PREFIX`. Such a name is called *marked*.

If the peers have different versions of a model:

- A field that only the sender declares is dropped, even if the receiver has `extra="allow"`.
- An extra field that the receiver declares is dropped unless the receiver has `extra="allow"`. It is rejected if its
  type contains a class with fields.
- An unset field may arrive with the receiver's default instead of the sender's.
"""

from collections.abc import Callable, Sequence
from typing import Any, Final, NamedTuple

from google.protobuf.unknown_fields import UnknownFieldSet

from rpcfw._core.codec.common.marks import PREFIX
from rpcfw._core.codec.limits.protobuf import ZERO_LIST
from rpcfw._protocols.protobuf.well_known import read_value

Convert = Callable[[Any], Any]
Pair = tuple[Convert, Convert]
"""A writer and a reader."""


class HiddenField(NamedTuple):
    """A field that rpcfw adds to the message of a model."""

    name: str
    number: int


HEADER: Final = "rpcfw-model-fields"
"""The request header that asks a server to send these fields. A client always sends them."""
SET: Final = HiddenField("rpcfw_set", 18_001)
"""The numbers of the fields that are set although they are absent, because they are None or empty."""
UNSET: Final = HiddenField("rpcfw_unset", 18_002)
"""The numbers of the unset fields in a request that the receiver could misread.

A present field would count as set. An omitted field with a non-zero default could be read as zero.
"""
REPLY_UNSET: Final = HiddenField("rpcfw_reply_unset", 18_004)
"""`UNSET` for replies.

A server may modify and return a request's message, including its outdated `UNSET`. Replies use another number, so that
the client ignores that list.
"""
EXTRA: Final = HiddenField("rpcfw_extra", 18_003)
"""A Struct with the extra fields of a model that has ``extra="allow"``."""
ZERO: Final = HiddenField(ZERO_LIST, 18_005)
"""The numbers of the required scalars that are zero, which a proxy may drop. The receiver may have a default."""
FLOAT: Final = 18_006
"""The number of the field that flags a whole float in a Value."""
NULL_COLUMNS: Final = HiddenField("rpcfw_null", 18_007)
"""The numbers of a table's columns that are absent because they are None, although their type does not allow it."""
ABSENT_COLUMNS: Final = HiddenField("rpcfw_absent", 18_008)
"""The numbers of a table's required columns that have no value."""


class ModelField(NamedTuple):
    """A field of a model.

    Attributes:
        default: The default as built-in data. If there is no constant default, this is `records.ABSENT`.
        is_omitted: Whether the field is absent if it is unset and has its default.
        received: Returns the default as it is read from a message.
        empty: Returns the value that is sent as an absent field, such as `[]`. None if the field has no such value.
        wraps_none: Whether None is sent as an empty message. A client that only has descriptors and no model class
            (`grpc/client/dynamic.py`) omits the field instead, and lists its number in `SET`.
        zero: Returns protobuf's zero value as it is read from a message. It is None unless the field is a scalar.
        has_presence: Whether protobuf distinguishes an absent field from its zero value.
    """

    name: str
    number: int
    default: Any
    is_omitted: bool
    received: Callable[[], Any]
    empty: Callable[[], Any] | None
    wraps_none: bool
    zero: Callable[[], Any] | None
    has_presence: bool


def writer(write: Convert, fields: Sequence[ModelField], unset_list: str, *, is_described: bool) -> Convert:
    """Wrap the writer of a model's data, in which the names of unset fields start with `PREFIX`.

    Args:
        write: Converts data with ordinary names to the fields of the message.
        fields: The fields of the model. Even a required field can be unset, as in a SQLModel row.
        unset_list: The name of the hidden field that lists the unset fields: that of `UNSET` or `REPLY_UNSET`.
        is_described: Whether to add the lists of set and unset fields.
    """
    steps: list[tuple[Any, ...]] = [
        (PREFIX + field.name, field.name, field.number, field.default, field.is_omitted, field.empty)
        for field in fields
    ]
    scalars = [(field.name, field.number) for field in fields if field.zero and not field.has_presence]

    def write_model(data: Any) -> Any:
        hidden_fields: dict[str, list[int]] = {}
        for marked, name, number, default, is_omitted, empty in steps:
            if marked in data:
                value = data.pop(marked)
                if is_omitted and type(value) is type(default) and value == default:
                    if value:  # a receiver without the default must not read zero
                        hidden_fields.setdefault(unset_list, []).append(number)
                    continue
                data[name] = value
                # Only one empty value is sent as an absent field: None if that is the default, or else the empty
                # collection. For `tags: list[str] | None = None`, None is absent but `[]` is present.
                is_absent = empty is not None and not value and (value is None) == (default is None)
                if not is_absent:  # the receiver would count it as set
                    hidden_fields.setdefault(unset_list, []).append(number)
            elif (
                empty is not None
                and name in data
                and not data[name]
                and (data[name] is None) == (default is None)
            ):
                # The field was explicitly set to the value that is sent as an absent field, such as `tags=None` above.
                hidden_fields.setdefault(SET.name, []).append(number)
        written = write(data)
        if not is_described:
            return written
        for name, number in scalars:
            if name in written and not written[name]:
                hidden_fields.setdefault(ZERO.name, []).append(number)
        return written | hidden_fields if hidden_fields else written

    return write_model


def reader(
    read: Convert, fields: Sequence[ModelField], unset_list: str, mark: Callable[[str], str]
) -> Convert:
    """Wrap the reader of a model's message. `mark` returns the key for an unset field that must keep its value."""
    by_number = {field.number: field for field in fields}
    has_empty = any(field.empty or field.wraps_none for field in fields)
    # The sender may declare `count: int`, which has no presence, so protobuf may omit 0. If the receiver's version is
    # `count: int = 5`, which has presence, the absent field would become 5. The `ZERO` list restores the 0.
    zeros = {field.number: field.zero for field in fields if field.zero and field.has_presence}

    def read_model(message: Any) -> Any:
        data = read(message)
        # Slicing is the fastest way to read a repeated field.
        if zeros:
            for number in message.rpcfw_zero[:]:
                if number in zeros:
                    data.setdefault(by_number[number].name, zeros[number]())
        if has_empty:
            for number in message.rpcfw_set[:]:
                if (field := by_number.get(number)) and (field.empty or field.wraps_none):
                    data.setdefault(field.name, field.empty() if field.empty else None)
        for number in getattr(message, unset_list)[:]:
            if (field := by_number.get(number)) and field.name in data:
                value = data.pop(field.name)
                # If the sender has omitted its default and the receiver has none, protobuf reads a zero that was
                # never sent.
                is_absent = value is not None and not value and field.zero and not field.has_presence
                if is_absent and number not in message.rpcfw_zero:
                    raise ValueError(f"{field.name}: a required value is missing")
                # Validation restores the receiver's own default. Any other value must be kept, but stay unset.
                if value != field.received():
                    data[mark(field.name)] = value
        return data

    return read_model


def with_extra(pair: Pair, extra: Pair, has_classes: dict[str, bool], *, is_described: bool) -> Pair:
    """Wrap the writer and reader of a model that keeps unknown fields.

    Args:
        pair: Converts the declared fields.
        extra: Converts the Struct that holds the extra fields.
        has_classes: Whether the type of each declared field contains a message class, by name.
        is_described: Whether to send the extra fields.
    """
    (write, read), (write_extra, read_extra) = pair, extra
    known = {*has_classes, *(PREFIX + name for name in has_classes)}

    def write_model(data: Any) -> Any:
        others = {name: value for name, value in data.items() if name not in known}
        return write(data) | write_extra(others) if others and is_described else write(data)

    def read_model(message: Any) -> Any:
        data = read(message)
        for name, value in read_extra(message).items():
            # The receiver may declare a field that is extra for the sender. A value in the declared field wins.
            if data.get(name) or PREFIX + name in data:
                continue
            # The memory limit was checked for untyped data, and instances of a class could need far more.
            if value and has_classes.get(name):
                raise ValueError(
                    f"{name}: an extra field cannot be read as a message class; declare the field in the sender's model"
                )
            data[name] = value
        return data

    return write_model, read_model


def with_flags(write: Convert, unset_flag: int, mark: Callable[[str], str], *, is_described: bool) -> Pair:
    """Return the writer and reader of a Value that holds an extra field, or the inner levels of a recursive alias.

    A Value has an unknown field with the number `FLOAT` if it is a whole float, and with the number `unset_flag` if it
    belongs to an unset field. `write` converts data to a Value without these flags.
    """

    def add_flags(message: Any, value: Any) -> Any:
        if isinstance(value, float) and value.is_integer():
            add_unknown(message, FLOAT, 1)
        elif isinstance(value, list | tuple):
            for inner, part in zip(message.list_value.values, value, strict=True):
                add_flags(inner, part)
        elif isinstance(value, dict):
            for key, part in value.items():
                inner = add_flags(message.struct_value.fields[key.removeprefix(PREFIX)], part)
                if key.startswith(PREFIX):
                    add_unknown(inner, unset_flag, 1)
        return message

    def has_flag(message: Any, number: int) -> bool:
        unknown: Any = UnknownFieldSet(message)
        return any(field.field_number == number for field in unknown)

    def read(message: Any) -> Any:
        kind = message.WhichOneof("kind")
        if kind == "list_value":
            return list(map(read, message.list_value.values))
        if kind == "struct_value":
            entries = message.struct_value.fields.items()
            return {mark(key) if has_flag(inner, unset_flag) else key: read(inner) for key, inner in entries}
        return (
            message.number_value
            if kind == "number_value" and has_flag(message, FLOAT)
            else read_value(message)
        )

    def write_with_flags(value: Any) -> Any:
        return add_flags(write(value), value)

    return (write_with_flags if is_described else write), read


def add_unknown(message: Any, number: int, value: int) -> None:
    """Add an integer field that its descriptor does not declare to a message."""
    message.MergeFromString(varint(number << 3) + varint(value))


def varint(number: int) -> bytes:
    """Encode a non-negative integer as a protobuf varint."""
    groups = [number >> shift & 0x7F for shift in range(0, max(number.bit_length(), 1), 7)]
    return bytes([*(group | 0x80 for group in groups[:-1]), groups[-1]])
