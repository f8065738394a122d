"""Converts between the values of a union and a message with a `oneof`, which has a field for each member.

The built-in data of an untagged union usually names its member. If the data has no name, or several members share the
name, the writer selects the best match.
"""

import datetime
from collections.abc import Iterable, Sequence
from typing import Any, Final, NamedTuple

import msgspec

from rpcfw._core.codec.common.marks import PREFIX
from rpcfw._core.tree.unions import MEMBER_KEY, VALUE_KEY, named_member
from rpcfw._protocols.protobuf.forms import Form
from rpcfw._protocols.protobuf.records import Convert

_CLASSES: Final[dict[str, tuple[type, ...]]] = {
    "bool": (bool,),
    "int": (int,),
    "number": (int,),
    "float": (float,),
    "bytes": (bytes, bytearray),
    "list": (list, tuple),
    "map": (dict,),
}
"""The classes of the built-in data for each kind of form.

The data of any other kind is text, or an instance of the form's own class.
"""
_PARSED: Final = {"datetime": datetime.datetime, "timedelta": datetime.timedelta}

# The scores of `_fit`.
_MISMATCH: Final = 0
_CONVERTIBLE: Final = 1
_SAME_TYPE: Final = 2
_IDENTIFIED: Final = 3


class Option(NamedTuple):
    """A member of a union, other than None.

    Attributes:
        field: The name of its field in the `oneof`.
        name: Its name in built-in data. It is empty unless the union is untagged.
    """

    field: str
    name: str
    form: Form
    write: Convert
    read: Convert


def writer(options: Sequence[Option], *, is_nullable: bool) -> Convert:
    """Return the function that converts a union's value to the fields of its message."""
    by_name: dict[str, list[Option]] = {}
    for option in options:
        if option.name:
            by_name.setdefault(option.name, []).append(option)
    # Members of an untagged union may differ only in their content, as in `list[int] | list[str]`. If no name
    # identifies the member, the content must be compared too.
    fit = _deep_fit if by_name else _fit

    def write(value: object) -> dict[str, object]:
        if value is None and is_nullable:
            return {}
        candidates = options
        if by_name and (named := named_member(value)):
            name, value = named
            if name not in by_name:
                raise ValueError(f"{name!r:.100} is not a member of the union")
            candidates = by_name[name]
        best = candidates[0]
        if len(candidates) > 1:
            best = max(candidates, key=lambda option: fit(option.form, value))
        return {best.field: best.write(value)}

    return write


def reader(options: Sequence[Option], *, is_nullable: bool) -> Convert:
    """Return the function that converts a union's message to its value."""
    by_field = {option.field: option for option in options}

    def read(message: Any) -> object:
        field = message.WhichOneof("kind")
        if field is None:
            # None is an empty message. If it has content, the sender has used a member that is unknown here.
            if not is_nullable or message.ByteSize():
                raise ValueError("the value is missing, or its type is not a member of the union")
            return None
        option = by_field[field]
        value = option.read(getattr(message, field))
        return {MEMBER_KEY: option.name, VALUE_KEY: value} if option.name else value

    return read


def _fit(form: Form, value: Any) -> float:
    """Return a score for how well built-in data matches a member of a union. The best match has the highest score."""
    if form.kind == "enum":
        is_choice = any(type(value) is type(each) and value == each for each in form.choices.values())
        return _IDENTIFIED if is_choice else _MISMATCH
    if form.kind == "record":
        return _record_fit(form, value)
    if form.kind == "union":
        return _union_fit(form, value)
    if type(value) in _CLASSES.get(form.kind, (str, form.cls)):
        return _SAME_TYPE
    return _CONVERTIBLE if form.kind == "float" and type(value) is int else _MISMATCH


def _record_fit(form: Form, value: Any) -> float:
    if type(value) not in ((list, tuple) if form.shape.layout == "array" else (dict,)):
        return _MISMATCH
    if tag := form.shape.tag:
        tag_field, expected = tag
        found = value.get(tag_field) if type(value) is dict else next(iter(value), None)
        return _IDENTIFIED if found == expected else _MISMATCH
    if not isinstance(value, dict):
        return _SAME_TYPE
    data = _unmarked(value)
    # A Literal or enum field, such as `kind: Literal["cat"]`, can identify a class that has no msgspec tag.
    tags = [member for member in form.members if member.form.kind == "enum" and not member.is_nullable]
    has_tags = all(_fit(member.form, data.get(member.name)) != _MISMATCH for member in tags)
    score = _SAME_TYPE if has_tags else _CONVERTIBLE
    # The share of known fields distinguishes dataclasses without a tag. It is always less than 1.
    if not data:
        return score if form.members else score + 0.5  # empty data best matches a class without fields
    known = sum(member.name in data for member in form.members)
    return score + known / (len(data) + 1)


def _deep_fit(form: Form, value: Any) -> float:
    """Return `_fit` for a member of an untagged union, whose members may differ only in their content."""
    if form.kind == "any":
        return _CONVERTIBLE
    score = _fit(form, value)
    if score == _MISMATCH:
        return score
    match form.kind:
        case "list":
            return _content_fit(form.parts[0], value)
        case "map":
            return _content_fit(form.parts[1], value.values())
        case "record":
            return score if _has_valid_fields(form, value) else _MISMATCH
        case "text" | "datetime" | "timedelta" if type(value) is str:
            # Like pydantic, prefer `str` to a type that the text must be converted to.
            return _CONVERTIBLE if _is_text_of(_PARSED.get(form.kind, form.cls), value) else _MISMATCH
    return score


def _union_fit(form: Form, value: object) -> float:
    if value is None:
        return _SAME_TYPE if form.accepts_none else _MISMATCH
    if named := named_member(value):
        return _SAME_TYPE if named[0] in form.part_names else _MISMATCH
    return max(_deep_fit(part, value) for part in form.parts)


def _content_fit(item: Form, values: Iterable[object]) -> float:
    """Return the score of a collection, which is that of its worst item, but no more than `_SAME_TYPE`."""
    return min([_SAME_TYPE, *(_deep_fit(item, value) for value in values)])


def _has_valid_fields(record: Form, value: Any) -> bool:
    """Return whether data has all required fields of a record, and each field matches its type."""
    if isinstance(value, dict):
        data = _unmarked(value)
    else:
        items = value[1:] if record.shape.tag else value
        if len(items) > len(record.members):
            return False
        data = {member.name: item for member, item in zip(record.members, items, strict=False)}
    for member in record.members:
        if member.name not in data:
            if member.is_required:
                return False
            continue
        item = data[member.name]
        is_valid_none = item is None and member.is_nullable
        if not is_valid_none and _deep_fit(member.form, item) == _MISMATCH:
            return False
    return True


def _is_text_of(cls: Any, text: str) -> bool:
    try:
        msgspec.convert(text, cls or str)
    except msgspec.ValidationError:
        return False
    return True


def _unmarked(data: dict[object, object]) -> dict[str, object]:
    return {str(key).removeprefix(PREFIX): value for key, value in data.items()}
