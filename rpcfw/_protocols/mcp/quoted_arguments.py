"""Reads arguments that a client has sent as JSON text, such as "100" for a number.

Several clients drop `anyOf` from a tool's schema, and then quote every optional argument. A model cannot correct that.
"""

import contextlib

import msgspec

from rpcfw._core.codec import MessageError
from rpcfw._protocols.http.parts.body import object_members
from rpcfw._protocols.http.parts.values import checked_json
from rpcfw._protocols.http.schemas.json_schema import Json


def unquoted(data: bytes, input_schema: Json) -> bytes | None:
    """Return the arguments with JSON text parsed for each parameter that takes no string, or None if there is none."""
    arguments = object_members(data, is_msgpack=False) or {}
    parsed = {}
    for name, schema in input_schema.get("properties", {}).items():
        if name in arguments and not _takes_string(schema, input_schema.get("$defs", {})):
            with contextlib.suppress(msgspec.DecodeError, UnicodeError, MessageError):
                text = msgspec.json.decode(arguments[name], type=str)
                parsed[name] = checked_json(text.encode(), name)
    return msgspec.json.encode(arguments | parsed) if parsed else None


def _takes_string(schema: Json, definitions: Json) -> bool:
    if "$ref" in schema:
        return _takes_string(definitions[schema["$ref"].rpartition("/")[2]], definitions)
    if members := schema.get("anyOf") or schema.get("oneOf"):
        return any(_takes_string(member, definitions) for member in members)
    if "enum" in schema:
        return any(isinstance(value, str) for value in schema["enum"])
    return "string" in schema.get("type", "string")  # the type is a name or a list of names
