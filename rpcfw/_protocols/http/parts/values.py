"""Converts the values in a request to JSON, so that one decoder validates them wherever they were sent."""

import contextlib
import datetime
import functools
import math
import operator
import re
from collections.abc import Callable, Sequence
from typing import Any, Final

import msgspec

from rpcfw._core.codec import ArgumentsPlan, MessageError, plan_of_arguments
from rpcfw._core.codec.common.core_schemas import adapter_of
from rpcfw._core.codec.limits.json import check_json
from rpcfw._core.interface import REQUIRED, Parameter
from rpcfw._core.tree import Choice, node_of
from rpcfw._protocols.http.fastapi_parameters import marker_of
from rpcfw._protocols.http.json_types import (
    item_type,
    json_members,
    members_of,
    repeated_items,
    url_style,
    validates_input,
)

Texts = dict[str, list[Any]]
"""The values of each name in a query string or a form. They are strings, except for the files of a form."""
TextReader = Callable[[list[Any]], Any]
"""Converts the values of one name to a JSON value. Raises MessageError."""

# The length limit must exceed the 20 digits of a 64-bit integer. It exists because `int` rejects very long strings.
_INTEGER: Final = re.compile(r"[+-]?[0-9]{1,30}")
_NUMBER: Final = re.compile(r"[+-]?([0-9]+(\.[0-9]*)?|\.[0-9]+)([eE][+-]?[0-9]+)?")
_WITHOUT_SECONDS: Final = re.compile(r"([0-9]{4}-[0-9]{2}-[0-9]{2}T)?[0-9]{2}:[0-9]{2}")
"""The value of HTML's ``time`` and ``datetime-local`` inputs, if their seconds are zero."""
_TEMPORAL: Final = (datetime.datetime, datetime.date, datetime.time, datetime.timedelta)
_BOOLEANS: Final = {
    **dict.fromkeys(("true", "1", "yes", "on"), True),
    **dict.fromkeys(("false", "0", "no", "off"), False),
}


def arguments_plan(parameters: Sequence[Parameter], *, is_closed: bool = False) -> ArgumentsPlan:
    """Return the plan for an object that has the `identifier` of each parameter as a key."""
    fields = [(identifier(each), each.type, each.default) for each in parameters]
    return plan_of_arguments("arguments", fields, REQUIRED, is_closed=is_closed)


def identifier(parameter: Parameter) -> str:
    """Return a name for a parameter that is valid in a Struct, which ``page-size`` and ``book.name`` are not."""
    name = parameter.name
    return name if name.isidentifier() and not name.startswith("__") else f"x{name.encode().hex()}_"


@functools.cache
def raw_struct(keys: tuple[str, ...], *, is_closed: bool = False) -> type:
    """Return a Struct that finds the given members of an object without decoding their values."""
    fields = [(f"f{n}", msgspec.Raw, msgspec.field(default=None, name=key)) for n, key in enumerate(keys)]
    return msgspec.defstruct("Body", fields, forbid_unknown_fields=is_closed)


def checked_json(data: bytes, name: str) -> msgspec.Raw:
    """Check that data is exactly one JSON value, so that it is safe to embed in a larger document."""
    check_json(data)
    try:
        return msgspec.json.decode(data, type=msgspec.Raw)
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise MessageError(f"{name}: {error}") from None


def text_readers(parameters: Sequence[Parameter]) -> list[tuple[str, str, TextReader]]:
    """Return the name of each parameter in a request, its key in the `arguments_plan`, and its reader."""
    return [(each.name, identifier(each), text_reader(each)) for each in parameters]


def text_reader(
    parameter: Parameter, *, is_field: bool = False, is_raw: bool = False, in_model: bool = False
) -> TextReader:
    """Return a function that converts the occurrences of a parameter in a URL or a form to a JSON value.

    Args:
        parameter: The parameter.
        is_field: Whether it is a field of a message whose fields are sent separately.
        is_raw: Whether a validator of that message expects the unconverted text.
        in_model: Whether that message is a pydantic class, which parses dates according to its own configuration.
    """
    name = parameter.name
    declared = parameter.type
    style = url_style(declared)
    # A validator that reads the raw list must receive its items as text.
    if style == "list" and not validates_input(declared):
        convert = _converter(item_type(declared), is_raw, in_model)
    else:
        convert = _converter(declared, is_raw, in_model)
    is_binary = members_of(declared) == [bytes]
    has_items = bool(item_type(declared))
    is_marked = is_field or marker_of(parameter)[0] in ("Query", "Form")
    # A type such as tuple[int, str] is normally sent as JSON. With a marker, it can also be a repeated name, as in
    # FastAPI. There is one converter for each position of a tuple, or one for all items of a list.
    item_converters = [_converter(each, is_raw, in_model) for each in repeated_items(declared) if is_marked]
    choices = [value for choice in _choices(declared) for value in choice.values]

    def read(texts: list[Any]) -> Any:
        if not isinstance(texts[0], str):  # the files of a form
            if has_items:
                return texts
            if len(texts) == 1:
                return texts[0]
        if item_converters and not _is_one_json_value(texts):
            # In a union such as `int | list[int]`, a lone number or literal stays a single value.
            single = convert(texts[0])
            if len(texts) == 1 and (not isinstance(single, str) or single in choices):
                return single
            # A list has only one converter, which the modulo selects for every text.
            return [item_converters[index % len(item_converters)](text) for index, text in enumerate(texts)]
        if style == "list":
            return list(map(convert, texts))
        if len(texts) > 1:
            raise MessageError(f"{name}: expected one value, got {len(texts)}")
        if style == "value" or is_binary:
            return convert(texts[0])
        return checked_json(texts[0].encode(), name)

    return read


def _is_one_json_value(texts: list[str]) -> bool:
    return len(texts) == 1 and (texts[0].startswith(("[", "{", '"')) or texts[0] == "null")


def _choices(declared: object) -> list[Choice]:
    """Return the enums and Literals among the members of a type."""
    return [member for member in json_members(node_of(declared)) if isinstance(member, Choice)]


def _converter(declared: object, is_raw: bool, in_model: bool) -> Callable[[str], Any]:
    """Return a function that converts text to the JSON value that a type expects, such as a number or a boolean."""
    members = members_of(declared)
    choices = [value for choice in _choices(declared) for value in choice.values]
    # A validator that expects raw input gets the text. Literals are converted even so, because pydantic would not
    # accept "1" for Literal[1].
    is_literal = any(choice.is_literal for choice in _choices(declared))
    if (is_raw and not is_literal) or validates_input(declared):
        return str
    classes = {*members, *map(type, choices)}
    has_time = datetime.time in classes or datetime.datetime in classes
    # In a union with another type that is written as text, such as Decimal, the text may be meant for that type.
    temporal = [member for member in members if member in _TEMPORAL]
    is_temporal = temporal and all(member in (*_TEMPORAL, int, float, bool) for member in members)

    def convert(text: str) -> Any:
        if str in members or text in choices:
            return text
        if int in classes and _INTEGER.fullmatch(text):
            return int(text)
        if float in classes and _NUMBER.fullmatch(text):
            # "1e999" overflows to infinity, which JSON would write as null, so the decoder gets the text instead.
            return float(text) if math.isfinite(float(text)) else text
        if bool in classes and text.lower() in _BOOLEANS:
            return _BOOLEANS[text.lower()]
        if has_time and _WITHOUT_SECONDS.fullmatch(text):
            return f"{text}:00"
        if is_temporal and not in_model:
            return _temporal_value(text, temporal)
        return text

    return convert


def _temporal_value(text: str, classes: Sequence[type]) -> object:
    """Parse a date, time or duration that only pydantic reads, such as a timestamp. Return other text as it is."""
    for cls in classes:
        with contextlib.suppress(msgspec.ValidationError):
            msgspec.convert(text, cls)
            return text
    union = functools.reduce(operator.or_, classes)
    try:
        return adapter_of(node_of(union)).validate_python(text)
    except ValueError, OverflowError:
        return text  # the decoder reports the error
