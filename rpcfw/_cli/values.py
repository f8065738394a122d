"""Parses command line values according to a schema, and converts replies to JSON.

``key=value`` is parsed by the parameter's type: numbers, true and false, unquoted strings, JSON for lists and messages,
and seconds or ISO 8601 for durations. Bytes are UTF-8 text or ``base64:...``. ``@FILE`` reads bytes or JSON from a
file. Bytes in replies are printed as ``base64:...``.

A value of an untagged union is sent with the name of its member if only one member matches it, or if the user has
written the name. Otherwise, pydantic selects the member on the server, which also knows the validators.
"""

import base64
import binascii
import contextlib
import datetime
import decimal
import math
import re
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

from rpcfw._cli.fit import BASE64, fit_of
from rpcfw._core.interface import Schema
from rpcfw._core.interface.notation import spell
from rpcfw._core.interface.unions import names_in, required_fields
from rpcfw._core.text.text_input import RepeatedNameError, TextError, json_of, text_of
from rpcfw._core.tree.unions import MEMBER_KEY, VALUE_KEY, named_member, without_names

_TRUE, _FALSE = ("true", "yes", "on", "1"), ("false", "no", "off", "0")
_SECONDS = re.compile(r"-?\d+(\.\d+)?")
_ANY: Schema = {"kind": "any"}
_COMPOUND_KINDS = ("array", "set", "tuple", "map", "ref", "message")
_AS_IN_SCHEMA = ("str", "enum", "decimal", "uuid", "date", "time", "datetime")
"""The types whose default values are encoded identically in a schema and in a request."""


class ValueProblem(ValueError):
    """Raised if a value does not match its declared type. The message includes the value's path and expected format."""


class _JsonFloat(float):
    """A JSON number with a fraction or an exponent. The original text is kept for exact `Decimal` conversion."""

    def __init__(self, text: str) -> None:
        self.text = text

    def __str__(self) -> str:
        return self.text


def parse_json(text: str) -> Any:
    """Parse JSON for `ValueReader.from_json` without rounding its numbers. Raises TextError."""
    return json_of(text, parse_float=_JsonFloat)


class ValueReader:
    """Converts command line text and JSON into call arguments, using the types in a service's schema.

    Args:
        definitions: The type definitions from the service's schema.
    """

    def __init__(self, definitions: Mapping[str, Schema]) -> None:
        self._definitions = definitions

    def from_text(self, text: str, schema: Schema, path: str) -> Any:
        """Parse the value of a ``path=text`` argument, reading ``@FILE`` values from disk.

        Raises ValueProblem if the value is invalid.
        """
        kind = schema["kind"]
        if text.startswith("@") and _is_compound(schema):
            return self.from_json(self._parsed_file(text, path), schema, path)
        if kind == "int":
            return self._number(int, text, schema, path)
        if kind == "float":
            self._number(float, text, schema, path)  # raises if it is not a number
            return _float(text, path)
        if kind == "bool":
            return self._bool(text, path)
        if kind == "timedelta" and _SECONDS.fullmatch(text):
            return _duration(text, path)
        if kind == "bytes":
            return content_of(text, path) if text.startswith("@") else self._bytes(text, path)
        if kind == "union":
            return self._union_from_text(text, schema, path)
        if kind in ("any", "message") or (kind == "enum" and text not in schema["values"]):
            return self.from_json(_json_or_text(text, path), schema, path)
        # A field mask can be written without JSON, as comma-separated paths.
        is_mask = schema.get("name") == "google.protobuf.FieldMask" and text.lstrip()[:1] not in ("{", '"')
        if (kind in _COMPOUND_KINDS and not is_mask) or kind == "null":
            return self.from_json(self._parsed(text, schema, path), schema, path)
        return self.from_json(text, schema, path)

    def from_json(self, value: Any, schema: Schema, path: str) -> Any:
        """Convert a parsed JSON value into the value to send for a schema type. The server does most of the validation.

        Raises ValueProblem for errors that the server would ignore or could not explain, such as unknown fields and
        invalid base64.
        """
        kind = schema["kind"]
        if kind == "message":
            return _encoded_message(value, schema["codec"], path)
        if kind == "bytes" and isinstance(value, str):
            return self._bytes(value, path)
        if kind in _FROM_NUMBER and _is_number(value):
            return _FROM_NUMBER[kind](str(value), path)
        if kind in ("array", "set") and isinstance(value, list):
            return [self.from_json(item, schema["items"], f"{path}[{i}]") for i, item in enumerate(value)]
        if kind == "tuple" and isinstance(value, list):
            return self._tuple(value, schema["items"], path)
        if kind == "map" and isinstance(value, dict):
            return self._map(value, schema, path)
        if schema.get("untagged") and value is not None:
            return self._untagged(value, schema, path)
        if kind == "union" and (member := self._member(value, schema)) is not None:
            return self.from_json(value, member, path)
        if kind == "ref" and not _is_packed_any(value, schema):
            return self._object(value, self._definitions[schema["name"]], path)
        return _untyped(value, path)

    def model_example(self, parameter: Schema) -> str:
        """Return an argument such as ``book='{"id": ...}'`` for a model parameter, or else an empty string."""
        if parameter["type"]["kind"] != "ref":
            return ""
        return f"{parameter['name']}='{self._sample(parameter['type'])}'"

    def is_part_of(self, name: str, parameter: Schema) -> bool:
        """Return whether a name such as ``id`` or ``book.id`` refers to a field of a model parameter."""
        if parameter["type"]["kind"] != "ref":
            return False
        return name.removeprefix(f"{parameter['name']}.") in self._field_names(parameter["type"])

    def shown(self, value: Any, schema: Schema) -> Any:
        """Return a received value with its protobuf messages as JSON. A message that has no JSON remains bytes."""
        kind = schema["kind"]
        if kind == "message":
            with contextlib.suppress(ValueError):
                return schema["codec"].to_json(schema["codec"].decode(value))
        if kind == "union" and (member := self._member(value, schema)):
            return self.shown(value, member)
        cls = self._definitions[schema["name"]] if kind == "ref" else {}
        fields = {field["name"]: field["type"] for field in cls.get("fields", ())}
        if isinstance(value, dict):
            return {k: self.shown(v, fields.get(k) or schema.get("values", _ANY)) for k, v in value.items()}
        if isinstance(value, list):
            # A class that is serialized as an array starts with its tag, if it has one.
            tag = [_ANY] if "tag" in cls else []
            items = schema.get("items", [*tag, *fields.values()])
            if not isinstance(items, list):  # a list or a set, whose items all have one type
                return [self.shown(item, items) for item in value]
            # A tuple or a class has one type per position. Without the padding, `map` would drop surplus items.
            types = items + [_ANY] * len(value)
            return [*map(self.shown, value, types, strict=False)]
        return value

    def _tuple(self, values: list[Any], types: Sequence[Schema], path: str) -> list[Any]:
        """Convert the items of a tuple. Surplus items are kept, for the server to check."""
        surplus = _untyped(values[len(types) :], path)
        pairs = enumerate(zip(values, types, strict=False))
        return [*(self.from_json(item, part, f"{path}[{i}]") for i, (item, part) in pairs), *surplus]

    def _map(self, value: dict[str, Any], schema: Schema, path: str) -> dict[Any, Any]:
        keys, read = schema["keys"], dict[Any, Any]()
        for text, item in value.items():
            key = text if keys["kind"] == "any" else self.from_text(text, keys, f"a key of {path}")
            if key in read:
                raise ValueProblem(
                    f"{path}: duplicate key {text!r} (parsed as {key!r}); remove one of the entries"
                )
            read[key] = self.from_json(item, schema["values"], f"{path}.{text}")
        return read

    def _object(self, value: Any, definition: Schema, path: str) -> Any:
        fields = {field["name"]: field["type"] for field in definition["fields"]}
        tag = definition.get("tag")
        if isinstance(value, dict):
            value = with_field_names(value, definition["fields"])
            unknown = [name for name in value if name not in fields and (tag is None or name != tag["field"])]
            if unknown:
                known = ", ".join(fields) or "none"
                raise ValueProblem(
                    f"{path}: {definition['name']} has no field {unknown[0]!r}; its fields are {known}"
                )
            read = {
                name: self.from_json(part, fields.get(name, _ANY), f"{path}.{name}")
                for name, part in value.items()
            }
            if definition["layout"] == "map":
                return {tag["field"]: tag["value"], **read} if tag else read
            in_order = self._in_order(read, definition, path)
            return [read.get(tag["field"], tag["value"]), *in_order] if tag else in_order
        if isinstance(value, list) and definition["layout"] == "array":
            types = [_ANY, *fields.values()] if tag else list(fields.values())
            if len(value) > len(types):
                raise ValueProblem(
                    f"{path} has {len(value)} items, but {definition['name']} takes at most {len(types)}; "
                    f"its fields are {', '.join(fields) or 'none'}"
                )
            return self.from_json(value, {"kind": "tuple", "items": types}, path)
        return _untyped(value, path)

    def _in_order(self, read: Mapping[str, Any], definition: Schema, path: str) -> list[Any]:
        """Convert a dict of field values to a list, for a class that is serialized as an array.

        Missing fields are filled in with their defaults. Missing optional fields at the end are omitted.
        """
        fields = [*definition["fields"]]
        while fields and fields[-1]["name"] not in read and not fields[-1]["required"]:
            fields.pop()
        values = []
        for field in fields:
            name = field["name"]
            if name in read:
                values.append(read[name])
            elif field["required"]:
                raise ValueProblem(f"{path}: the field {name!r} of {definition['name']} is missing")
            elif "default" in field and _can_send_default(field["default"], field["type"]):
                values.append(self.from_json(field["default"], field["type"], f"{path}.{name}"))
            else:
                raise ValueProblem(
                    f"{path}: the field {name!r} must be specified; {definition['name']} is serialized as an array, "
                    "so a field can only be omitted if the schema provides its default value"
                )
        return values

    def _untagged(self, value: object, union: Schema, path: str) -> object:
        """Convert a value of an untagged union. The module docstring explains when its member's name is added."""
        if named := named_member(value):
            return self._named(*named, union, path)
        member = self._member(value, union)
        if member is None:
            return _untyped(value, path)
        names = names_in([union], self._definitions)
        # The user may have named the member of a nested union. The server only reads a nested member's name if the
        # outer member is named too.
        has_inner_names = without_names(value, names) != value
        if self._candidates(value, union) == [member] or has_inner_names:
            return self._named(union["names"][union["members"].index(member)], value, union, path)
        # The server selects the outer member, so remove the member names that `from_json` adds to nested unions.
        return without_names(self.from_json(value, member, path), names)

    def _candidates(self, value: object, union: Schema) -> list[Schema]:
        """Return the members of an untagged union that the user may mean."""
        matching = [member for member in union["members"] if fit_of(value, member, self._definitions)]
        if matching or not isinstance(value, dict):
            return matching
        # No member fits, for example because a field is invalid. pydantic could hide the error by selecting a class
        # that ignores the field. Return the classes that have all the given fields: if there is only one, `_untagged`
        # sends its name, and the server validates the value as that class.
        return [member for member in union["members"] if value.keys() <= self._field_names(member)]

    def _field_names(self, schema: Schema) -> set[str]:
        fields = self._definitions[schema["name"]]["fields"] if schema["kind"] == "ref" else []
        return {field["name"] for field in fields}

    def _named(self, name: str, value: object, union: Schema, path: str) -> dict[str, object]:
        if name not in union["names"]:
            # In an optional union, the name of the null member is None.
            known = ", ".join(filter(None, union["names"]))
            raise ValueProblem(f"{path}: the union has no member {name!r}; its members are {known}")
        member = union["members"][union["names"].index(name)]
        return {MEMBER_KEY: name, VALUE_KEY: self.from_json(value, member, path)}

    def _union_from_text(self, text: str, schema: Schema, path: str) -> Any:
        members = [member for member in schema["members"] if member["kind"] != "null"]
        if text == "null" and len(members) < len(schema["members"]):
            return None
        if len(members) == 1:
            return self.from_text(text, members[0], path)
        value = _json_or_text(text, path)
        is_untagged = schema.get("untagged", False)
        if is_untagged and named_member(value):
            return self.from_json(value, schema, path)
        if not isinstance(value, str) and self._member(value, schema) is not None:
            return self.from_json(value, schema, path)
        # Treat the argument as a string. For example, `123` is the text "123" if no member takes a number.
        textual = self._member(text, schema)
        if textual is None:
            raise self._problem(text, schema, path)
        if is_untagged:
            # Pass the whole union, so that `_untagged` can decide whether to add the member's name.
            return self.from_json(text, schema, path)
        return self.from_text(text, textual, path)

    def _member(self, value: Any, union: Schema) -> Schema | None:
        """Return the member of a union type that matches a JSON value, or None if no member matches."""
        members = [member for member in union["members"] if self._takes(member, value)]
        # Use a `Decimal` member if no other member takes the number, or if a float would lose digits.
        if _is_number(value) and (not members or _is_rounded(value)):
            members = [member for member in union["members"] if member["kind"] == "decimal"] or members
        if len(members) > 1 and "discriminator" in union:
            members = [m for m in members if self._is_selected(m, value, union["discriminator"])]
        if union.get("untagged"):
            return max(members, key=lambda member: self._rank(member, value), default=None)
        # Match an object to an array-like class only if no other member accepts it.
        if isinstance(value, dict):
            members.sort(
                key=lambda m: m["kind"] == "ref" and self._definitions[m["name"]]["layout"] == "array"
            )
        return members[0] if members else None

    def _rank(self, member: Schema, value: object) -> tuple[int, int]:
        """Rank a member of an untagged union. If none fits, errors refer to the class that has most of the fields."""
        known = self._field_names(member).intersection(value if isinstance(value, dict) else ())
        return fit_of(value, member, self._definitions), len(known)

    def _is_selected(self, member: Schema, value: Any, discriminator: str) -> bool:
        """Return whether a value's tag matches a member of a tagged union. A member without a tag matches any value."""
        # An empty `discriminator` means that the classes have no tag, and are recognized by their required fields.
        if not discriminator and member["kind"] == "ref" and isinstance(value, dict):
            required = required_fields(self._definitions[member["name"]])
            if not required:  # such a class would match every object, so it is only selected for {}
                return not value
            return required <= value.keys()
        tags = self._tags_of(member, discriminator) if member["kind"] == "ref" else []
        if not tags:
            return True
        # A class that is serialized as an array has its tag in the first item.
        return (value.get(discriminator) if isinstance(value, dict) else next(iter(value), None)) in tags

    def _takes(self, member: Schema, value: Any) -> bool:
        """Return whether a union member accepts this kind of JSON value, without checking its contents."""
        kind = member["kind"]
        if kind == "ref":
            return isinstance(
                value, dict if self._definitions[member["name"]]["layout"] == "map" else dict | list
            )
        if kind == "union":
            return self._member(value, member) is not None
        if kind == "enum":
            return any(type(value) is type(known) for known in member["values"])
        if kind in ("int", "float"):
            return _is_number(value) and (kind == "float" or isinstance(value, int))
        classes: dict[str, Any] = {
            "null": type(None),
            # In protobuf's JSON, well-known types such as `Duration` are not objects. `shown` passes encoded bytes.
            "message": dict | list | str | bytes | int | float,
            "bool": bool,
            "map": dict,
            "array": list,
            "set": list,
            "tuple": list,
        }
        # The remaining kinds, such as UUIDs and dates, are written as strings.
        return isinstance(value, classes.get(kind, str)) or (kind == "timedelta" and _is_number(value))

    def _tags_of(self, member: Schema, field: str) -> list[Any]:
        """Return the values of the discriminator `field` that select a member of a tagged union."""
        definition = self._definitions[member["name"]]
        tag = definition.get("tag")
        if tag is not None and tag["field"] == field:
            return [tag["value"]]
        return next((f["type"].get("values", []) for f in definition["fields"] if f["name"] == field), [])

    def _number(self, make: type[int] | type[float], text: str, schema: Schema, path: str) -> Any:
        try:
            return make(text)
        except ValueError:
            raise self._problem(text, schema, path) from None

    def _bool(self, text: str, path: str) -> bool:
        if text.lower() in (*_TRUE, *_FALSE):
            return text.lower() in _TRUE
        raise ValueProblem(f"invalid boolean {path}={text!r}; use {path}=true or {path}=false")

    def _bytes(self, text: str, path: str) -> bytes:
        if not text.startswith(BASE64):
            try:
                return text.encode()
            except UnicodeEncodeError:
                raise ValueProblem(
                    f"{path}: {text[:40]!r} is not valid Unicode; use {BASE64}DATA for binary data"
                ) from None
        try:
            return base64.b64decode(text.removeprefix(BASE64), validate=True)
        except (binascii.Error, ValueError) as error:
            raise ValueProblem(
                f"{path}: {text[:40]!r} is not valid base64 ({error}); omit the {BASE64!r} prefix to send "
                "plain text"
            ) from None

    def _parsed_file(self, text: str, path: str) -> Any:
        try:
            return parse_json(text_of(content_of(text, path)))
        except TextError as error:
            raise ValueProblem(f"{path}={text}: the file is not valid JSON: {error}") from None

    def _parsed(self, text: str, schema: Schema, path: str) -> Any:
        try:
            return parse_json(text)
        except TextError as error:
            raise ValueProblem(f"{self._problem(text, schema, path)} ({error.reason})") from None

    def _problem(self, text: str, schema: Schema, path: str) -> ValueProblem:
        wanted = spell(schema, self._definitions)
        if schema["kind"] in _COMPOUND_KINDS:
            return ValueProblem(
                f"{path}={text!r} is not valid JSON; expected {wanted}, such as "
                f"{path}='{self._sample(schema)}'"
            )
        return ValueProblem(f"invalid value {path}={text!r}; expected {wanted}")

    def _sample(self, schema: Schema) -> str:
        if schema["kind"] == "ref":
            names = [field["name"] for field in self._definitions[schema["name"]]["fields"]]
            return "{" + ", ".join(f'"{name}": ...' for name in names) + "}"
        return '{"key": ...}' if schema["kind"] == "map" else "[...]"


def with_field_names(values: Mapping[str, Any], fields: Sequence[Schema]) -> dict[str, Any]:
    """Replace protobuf's JSON names with the declared names. Raises ValueProblem if a field is given under both."""
    # Map both spellings to the declared name. Declared names come last, so they win over another field's JSON name.
    names = {field[key]: field["name"] for key in ("json_name", "name") for field in fields if key in field}
    for name in values:
        if names.get(name, name) != name and names[name] in values:
            raise ValueProblem(f"{name!r} and {names[name]!r} are the same field; remove one of them")
    return {names.get(name, name): value for name, value in values.items()}


def jsonable(value: Any) -> Any:
    """Make a reply JSON-compatible. Bytes become ``base64:...``, times become ISO 8601, and keys become strings."""
    if isinstance(value, dict):
        named = {key if isinstance(key, str) else str(jsonable(key)): item for key, item in value.items()}
        if len(named) < len(value):  # keys such as 1 and "1" would overwrite each other
            return jsonable([*value.items()])
        return {key: jsonable(item) for key, item in named.items()}
    if isinstance(value, list | tuple | set | frozenset):
        return [jsonable(item) for item in value]
    if isinstance(value, bytes | bytearray | memoryview):
        return BASE64 + base64.b64encode(value).decode()
    if isinstance(value, float):
        return value if math.isfinite(value) else str(value)
    if isinstance(value, datetime.datetime):
        return value.isoformat()
    return value if value is None or isinstance(value, str | int) else str(value)


def _encoded_message(value: Any, codec: Any, path: str) -> Any:
    """Serialize a protobuf message that is given in protobuf's JSON mapping."""
    try:
        return codec.encode(codec.from_json(_untyped(value, path), ignores_unknown=False))
    except ValueError as error:
        raise ValueProblem(f"{path}: {error}") from None


def _is_packed_any(value: object, schema: Schema) -> bool:
    """Return whether a value is a protobuf `Any` that is written with the fields of the message inside it."""
    return schema.get("name") == "google.protobuf.Any" and isinstance(value, dict) and "@type" in value


def _float(text: str, path: str) -> float:
    """Parse a float. Raises ValueProblem if the number overflows to infinity or underflows to zero."""
    number = float(text)
    digits = text.lower().partition("e")[0]
    # A nonzero digit before the exponent distinguishes "1e999" and "1e-999" from an intended "inf" or "0e5".
    if (math.isinf(number) or number == 0) and re.search("[1-9]", digits):
        raise ValueProblem(f"{path}: {text[:40]} is outside the range of a float")
    return number


def _is_rounded(number: float) -> bool:
    """Return whether converting a JSON number to a float loses digits."""
    if not isinstance(number, _JsonFloat):
        return False
    try:
        return decimal.Decimal(number.text) != decimal.Decimal(repr(float(number)))
    except decimal.InvalidOperation:  # the exponent is too large
        return True


def _duration(text: str, path: str) -> str:
    """Convert a number of seconds to an ISO 8601 duration, with a leading sign and no exponent."""
    # `_float` checks the range. Any zero becomes a plain 0, because "0e-999" would otherwise expand to 999 digits.
    seconds = decimal.Decimal(text if _float(text, path) else 0)
    return f"{'-' if seconds.is_signed() else ''}PT{seconds.copy_abs():f}S"


_FROM_NUMBER: Mapping[str, Callable[[str, str], Any]] = {
    "float": _float,
    "timedelta": _duration,
    "decimal": lambda text, path: text,
}


def _untyped(value: Any, path: str) -> Any:
    """Recursively convert the decimal numbers in a value returned by `parse_json` to built-in floats."""
    if isinstance(value, dict):
        return {key: _untyped(item, f"{path}.{key}") for key, item in value.items()}
    if isinstance(value, list):
        return [_untyped(item, f"{path}[{i}]") for i, item in enumerate(value)]
    return _float(value.text, path) if isinstance(value, _JsonFloat) else value


def _can_send_default(default: Any, schema: Schema) -> bool:
    """Return whether a field's default value can be copied from the schema into a request without conversion.

    This is not the case for bytes and durations, which schemas encode differently from requests.
    """
    kind = schema["kind"]
    if not isinstance(default, str | list | dict) or default in ([], {}):
        return True
    if kind == "union":
        return all(
            _can_send_default(default, member) for member in schema["members"] if member["kind"] != "null"
        )
    if kind in ("array", "set"):
        return all(_can_send_default(item, schema["items"]) for item in default)
    # Empty bytes are an empty string in both encodings.
    return default == "" or kind in _AS_IN_SCHEMA


def _json_or_text(text: str, path: str) -> Any:
    try:
        return parse_json(text)
    except RepeatedNameError as error:
        raise ValueProblem(f"{path}: {error.reason}") from None
    except TextError:
        return text


def _is_compound(schema: Schema) -> bool:
    """Return whether a type is a compound type, such as a list, that must be given as JSON on the command line."""
    if schema["kind"] == "union":
        members = [member for member in schema["members"] if member["kind"] != "null"]
        return all(map(_is_compound, members))
    return schema["kind"] in _COMPOUND_KINDS


def content_of(text: str, path: str) -> bytes:
    """Return the contents of the file given in an ``@FILE`` argument."""
    try:
        return Path(text[1:]).expanduser().read_bytes()
    except OSError as error:
        raise ValueProblem(f"{path}={text}: {error.strerror}; '@' must be followed by a file path") from None


def _is_number(value: Any) -> bool:
    return isinstance(value, int | float) and not isinstance(value, bool)
